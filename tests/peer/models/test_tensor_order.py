"""Peers whose models contain the same modules in another order exchange updates."""

import unicodedata
from pathlib import Path

import msgspec
import pytest
import torch
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, PeerConfig
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.store import save_genesis


def model(names: str) -> nn.Module:
    return nn.ModuleDict({name: nn.Linear(4, 4) for name in names})


@pytest.mark.thorough
async def test_models_with_another_order_end_with_equal_weights(tmp_path: Path) -> None:
    addresses: list[str] = []
    models = {number: model("ab" if number == 1 else "ba") for number in (1, 2)}

    def config(number: int, rounds: int) -> PeerConfig:
        return PeerConfig.from_mapping(
            {
                "federate": {
                    "mode": "swarm",
                    "client_num": 2,
                    "total_round_num": rounds,
                    "join_timeout": 60.0,
                },
                "network": {"bootstrap": addresses[:1] if number == 2 else []},
                "storage": {"state_dir": str(tmp_path / str(number))},
            }
        )

    async def take_part(number: int) -> None:
        peer = AsyncPeer(config(number, 2), models[number], on_address=addresses.append)
        async with peer:
            async for _ in peer.rounds():
                report = await peer.exchange(num_samples=number)
                assert report.closed_by == "complete"

    async with trio.open_nursery() as nursery:
        nursery.start_soon(take_part, 1)
        while not addresses:
            await trio.lowlevel.checkpoint()
        nursery.start_soon(take_part, 2)
    for name, tensor in models[1].state_dict().items():
        assert torch.equal(tensor, models[2].state_dict()[name])

    reordered = AsyncPeer(config(1, 2), model("ba"))  # the program was changed in the meantime
    async with reordered:
        assert reordered.statistics().round == 3


async def test_a_swarm_name_in_another_unicode_form_is_recognised(tmp_path: Path) -> None:
    """Older versions stored names from macOS in decomposed Unicode."""
    alone = {"federate": {"client_num": 1}, "bittorrent": {"enable": False}}
    storage = {"state_dir": str(tmp_path)}
    config = PeerConfig.from_mapping({**alone, "storage": storage, "swarm": {"name": "Süd"}})
    identity_of(tmp_path)
    peer = AsyncPeer(config, model("a"))
    assert peer._runner._search is not None
    terms = peer._runner._search.setup.terms
    written = msgspec.structs.replace(terms, name=unicodedata.normalize("NFD", terms.name))
    genesis = Genesis(written, "run", "creator", "0" * 64)
    save_genesis(tmp_path, genesis)
    async with peer:
        assert peer.statistics().swarm == genesis.swarm_id.hex()
