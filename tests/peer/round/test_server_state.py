"""The state of a server optimizer survives a missed round and a restart."""

from pathlib import Path

import numpy as np
import pytest
import torch
import trio
from torch import nn
from trio.testing import MockClock

from p2pfl_torrent import AsyncPeer, PeerConfig
from p2pfl_torrent.core.lifecycle import hand_in
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.tensors import model_hash
from p2pfl_torrent.core.routes.swarm import SwarmRoute
from p2pfl_torrent.learning.state import describe, to_arrays
from p2pfl_torrent.peer.peer_runner import PeerRunner
from tests.peer.round.test_straggler import is_over
from tests.peer.swarms import Member, all_done, swarm, until


@pytest.mark.thorough
async def test_a_downloaded_state_contains_the_optimizer_state(
    skipping_clock, tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr(hand_in, "MAX_FIRST_ROUNDS", 0)  # as after a hang, so it hands nothing in
    monkeypatch.setattr(SwarmRoute, "on_training_ended", lambda route, now: False)
    others_are_ahead = trio.Event()
    ahead = 0

    async def before_exchange(member: Member, round: int) -> None:
        nonlocal ahead
        if member.number == 1 and round == 1:
            await others_are_ahead.wait()
            await until(lambda: is_over(member))
        elif member.number > 1 and round == 2:
            ahead += 1
            if ahead == 2:
                others_are_ahead.set()

    async with swarm(
        3,
        before_exchange=before_exchange,
        state_dirs=tmp_path,
        federate={"aggregator": "fedadam"},
        bittorrent={"timeout": 1.0},
    ) as members:
        await all_done(members)
    assert members[0].reports[0].closed_by == "late"
    downloaded, computed = (tmp_path / k / "checkpoints" / "round-1.safetensors" for k in "12")
    assert downloaded.read_bytes() == computed.read_bytes()


def config(state_dir: Path | None, bootstrap: list[str]) -> PeerConfig:
    return PeerConfig.from_mapping(
        {
            "federate": {
                "mode": "swarm",
                "client_num": 2,
                "total_round_num": 2,
                "aggregator": "fedyogi",
                "join_timeout": 120,
            },
            "network": {"bootstrap": bootstrap},
            "storage": {"state_dir": "" if state_dir is None else str(state_dir)},
        }
    )


@pytest.mark.thorough
async def test_a_restarted_peer_continues_with_its_optimizer_state(
    tmp_path: Path, clock: MockClock
) -> None:
    models = [nn.Linear(64, 64), nn.Linear(64, 64)]
    founder = AsyncPeer(config(tmp_path, []), models[0])
    hashes: set[str] = set()

    async def take_part(peer: AsyncPeer, trained: nn.Linear) -> None:
        async with peer:
            with torch.no_grad():
                trained.weight.add_(1.0)
            hashes.add((await peer.exchange(num_samples=1)).model_hash)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(take_part, founder, models[0])
        while not founder.addrs:
            await trio.lowlevel.checkpoint()
        other = AsyncPeer(config(None, [founder.addrs[0]]), models[1])
        nursery.start_soon(take_part, other, models[1])

    clock.rate = 1000.0  # without the other member, it waits for it first
    model = nn.Linear(64, 64)
    spec = describe(model)
    async with PeerRunner(config(tmp_path, []), spec, to_arrays(model, spec)).run() as member:
        assert member.round == 2
        state = member.stored.checkpoints.load(1)
        assert member.start_weights().keys() == {"weight", "bias"}
        assert np.abs(state["weight:v"].astype(np.float64)).max() > 0
        assert {model_hash(make_aggregator("fedyogi").state_spec(spec), state).hex()} == hashes
