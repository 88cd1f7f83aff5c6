"""A killed peer restarts with its state directory."""

from pathlib import Path
from unittest import mock

import pytest
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.model.chunking import encode_plain_chunk
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import decode_genesis
from p2pfl_torrent.core.transfer.manifest import (
    Manifest,
    block_hashes,
    decode_manifest,
    make_manifest,
)
from p2pfl_torrent.learning.state import describe, to_arrays
from p2pfl_torrent.overlay.identity import Identity, verify
from p2pfl_torrent.peer.node.swarm_discovery import SwarmInfo
from p2pfl_torrent.peer.peer_runner import PeerRunner
from p2pfl_torrent.store import Store, StoreError
from tests.peer.disks import overwrite


def config(bootstrap: list[str], state_dir: str = "") -> PeerConfig:
    return PeerConfig.from_mapping(
        {
            "federate": {
                "mode": "swarm",
                "client_num": 2,
                "total_round_num": 2,
                "join_timeout": 60.0,
            },
            "network": {"bootstrap": bootstrap},
            "storage": {"state_dir": state_dir},
        }
    )


async def one_round(state_dir: Path) -> None:
    """Let two peers finish round 1 of 2. The first one keeps its state directory."""
    founder = AsyncPeer(config([], str(state_dir)), nn.Linear(64, 64))

    async def take_part(peer: AsyncPeer) -> None:
        async with peer:
            await peer.exchange(num_samples=1)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(take_part, founder)
        while not founder.addrs:
            await trio.lowlevel.checkpoint()
        nursery.start_soon(take_part, AsyncPeer(config([founder.addrs[0]]), nn.Linear(64, 64)))


class Impatient(PeerRunner):
    """A node that does not wait for other members after a restart."""

    async def _join(self, nursery: trio.Nursery, swarm: SwarmInfo) -> SwarmInfo | None:
        gatherer = Lifecycle.gatherer
        with mock.patch.object(Lifecycle, "gatherer", lambda life, seconds: gatherer(life, 0.0)):
            return await super()._join(nursery, swarm)


def restarted(state_dir: Path) -> PeerRunner:
    model = nn.Linear(64, 64)
    spec = describe(model)
    return Impatient(config([], str(state_dir)), spec, to_arrays(model, spec))


def write_unpublished_update(state_dir: Path) -> Manifest:
    """Create what a kill leaves behind before the last chunk of an update is stored."""
    model = nn.Linear(64, 64)
    spec = describe(model)
    layout = plan_layout(config([]), spec)
    assert len(layout.chunks) > 1
    files = [
        encode_plain_chunk(layout, k, to_arrays(model, spec)) for k in range(len(layout.chunks))
    ]
    identity = Identity.load_or_create(state_dir / "identity.key")
    swarm = decode_genesis((state_dir / "genesis.json").read_bytes()).swarm_id
    manifest = make_manifest(
        layout=layout,
        swarm=swarm,
        round=2,
        owner=PeerId(identity.peer_id),
        base_hash=bytes(32),
        num_samples=1,
        sizes=[len(file) for file in files],
        ranks=range(len(files)),
        blocks=[block_hashes(file, layout.block_size) for file in files],
        sign=identity.sign,
    )

    def decode(data: bytes) -> Manifest:
        return decode_manifest(data, layout=layout, swarm=swarm, verify=verify, max_num_samples=1)

    with Store(
        state_dir,
        layout,
        swarm=swarm,
        keep_rounds=1,
        fill_max_age=1,
        decode=decode,
    ) as store:
        store.put_manifest(manifest)
        store.write(manifest.update, 0, 0, files[0])
    return manifest


@pytest.mark.thorough
async def test_an_unpublished_update_is_deleted(tmp_path: Path) -> None:
    await one_round(tmp_path)
    manifest = write_unpublished_update(tmp_path)
    async with restarted(tmp_path).run() as member:
        assert member.round == 2
        # Otherwise it would get the first place in the roster when it is declared dead and returns.
        assert member.connection.membership.machine._round == 2
        registry = member.connection.exchange.machine.registry
        assert member.life.membership.local not in registry.publishers(2)
        assert manifest.update not in {m.update for m in member.stored.store.manifests()}


@pytest.mark.thorough
async def test_an_update_of_a_finished_round_is_known_without_its_files(tmp_path: Path) -> None:
    await one_round(tmp_path)
    following = write_unpublished_update(tmp_path)
    async with restarted(tmp_path).run() as member:
        store = member.stored.store
        [finished] = [
            each.update for each in store.manifests() if each.owner == member.life.membership.local
        ]
        store.delete_files([finished])
        store.publish(following)
    async with restarted(tmp_path).run() as member:
        assert (
            member.connection.exchange.machine.registry.owner_of(finished)
            == member.life.membership.local
        )


@pytest.mark.thorough
async def test_a_damaged_checkpoint_is_an_error(tmp_path: Path) -> None:
    await one_round(tmp_path)
    path = tmp_path / "checkpoints" / "round-1.safetensors"
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    overwrite(path, data)
    with pytest.raises(StoreError, match="holds other weights than were saved"):
        async with restarted(tmp_path).run():
            raise AssertionError("must not resume")


@pytest.mark.thorough
async def test_a_damaged_genesis_is_an_error(tmp_path: Path) -> None:
    await one_round(tmp_path)
    path = tmp_path / "genesis.json"
    overwrite(path, path.read_bytes()[:100])
    with pytest.raises(StoreError, match=r"genesis\.json is damaged"):
        async with restarted(tmp_path).run():
            raise AssertionError("must not start another swarm in this state directory")
