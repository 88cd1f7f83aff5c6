"""A peer restarts with a damaged state directory: it reports this and downloads what is missing."""

import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer
from p2pfl_torrent.core.transfer.manifest import claimed_update
from p2pfl_torrent.core.user_events import (
    ChunkReceived,
    ManifestSeen,
    PeerDropped,
    RoundStarted,
    StorageChanged,
)
from p2pfl_torrent.peer.member import stored_swarm
from p2pfl_torrent.store import Checkpoints, Store, StoreError, locked, save_genesis
from tests.peer.disks import overwrite
from tests.peer.faults.test_damaged_checkpoint import StoppedPeer
from tests.peer.swarms import (
    LAYERS,
    NUM_CHUNKS,
    Member,
    all_done,
    at_once,
    config,
    has_layers,
    until,
)


def no_database(state: Path) -> None:
    (state / "chunks.sqlite").write_bytes(b"this is no database" * 1000)


def no_size(state: Path) -> None:
    (state / "chunks.sqlite").write_bytes(b"")


def altered_update(state: Path) -> None:
    """Change a byte in the middle of the update published last."""
    update = claimed_update((state / "published.manifest").read_bytes())
    assert update is not None
    path = state / "updates" / update.hex()
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    overwrite(path, data)


def no_updates(state: Path) -> None:
    for path in (state / "updates").iterdir():
        path.unlink()


def no_genesis(state: Path) -> None:
    (state / "genesis.json").unlink()


def torn_genesis(state: Path) -> None:
    (state / "genesis.json").write_text('{"terms": ')


DAMAGES: dict[Callable[[Path], None], int] = {
    no_database: 1,
    no_size: 0,
    no_genesis: 0,
    torn_genesis: 1,
}
"""What happens to a state directory, and how many `StorageChanged` events it causes."""


@pytest.mark.thorough
@pytest.mark.parametrize("damage", DAMAGES, ids=lambda damage: damage.__name__)
async def test_a_peer_with_a_damaged_directory_continues_with_the_others(
    skipping_clock, damage: Callable[[Path], None], tmp_path: Path
) -> None:
    peers = StoppedPeer(tmp_path)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(peers.first.take_part, peers.stay)
        await peers.run_second()
        damage(tmp_path / "2")
        again = peers.member(2, list(peers.first.peer.addrs))
        nursery.start_soon(again.take_part, at_once)
        await until(lambda: len(peers.first.events_of(ChunkReceived)) == 2 * NUM_CHUNKS)
        peers.release.set()
        await all_done([peers.first, again])
    assert [report.round for report in again.reports] == [2, 3]
    assert [r.model_hash for r in again.reports] == [r.model_hash for r in peers.first.reports[1:]]
    assert len(again.events_of(StorageChanged)) == DAMAGES[damage]


class Killed(Exception):
    """Ends a peer as if it was killed."""


def alone(state: Path, rounds: int) -> Member:
    sections: dict[str, dict[str, Any]] = {
        "federate": {"total_round_num": rounds},
        "bittorrent": {"enable": False},
    }
    return Member(config(2, [], str(state), sections), 1)


@pytest.mark.parametrize("damage", [no_database, no_size])
async def test_without_other_members_no_round_is_repeated(
    damage: Callable[[Path], None], tmp_path: Path
) -> None:
    async def die_in_round_3(member: Member, round: int) -> None:
        if round == 3:
            raise Killed

    for first_round in (1, 3):
        member = alone(tmp_path, 3)
        with pytest.raises(Killed):
            await member.take_part(die_in_round_3)
        assert member.events_of(RoundStarted)[0].round == first_round
    damage(tmp_path)
    for _ in range(2):
        with pytest.raises(StoreError, match="start it again while another member runs"):
            await alone(tmp_path, 3).take_part(at_once)


LOST: dict[Callable[[Path], None], int] = {
    altered_update: 1,
    no_updates: NUM_CHUNKS,
    no_database: 0,
    no_size: 0,
}
"""How many chunks of the update published last each kind of damage costs."""


@pytest.mark.thorough
@pytest.mark.parametrize("damage", LOST, ids=lambda damage: damage.__name__)
async def test_lost_chunks_of_the_own_update_are_downloaded_from_others(
    damage: Callable[[Path], None], tmp_path: Path
) -> None:
    """The update is published, so another one for the same round would look like equivocation."""
    peers = StoppedPeer(tmp_path)

    async def stop_after_publishing(member: Member, round: int) -> None:
        if round == 2:
            nursery.start_soon(wait_for_chunks)

    async def wait_for_chunks() -> None:
        await until(lambda: len(peers.first.events_of(ChunkReceived)) == 2 * NUM_CHUNKS)
        scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(peers.first.take_part, peers.stay)
        await until(lambda: bool(peers.first.peer.addrs))
        with trio.CancelScope() as scope:
            second = peers.member(2, list(peers.first.peer.addrs))
            await second.take_part(stop_after_publishing)
        damage(tmp_path / "2")
        again = peers.member(2, list(peers.first.peer.addrs))
        nursery.start_soon(again.take_part, at_once)
        await until(lambda: bool(again.events_of(RoundStarted)))
        peers.release.set()
        await all_done([peers.first, again])
    received = again.events_of(ChunkReceived)  # also chunks of round 1, if its record is lost
    own = [event for event in received if (event.owner, event.round) == (again.id, 2)]
    assert len(own) == LOST[damage]
    assert peers.first.events_of(PeerDropped) == []
    for mine, other in zip(again.reports, peers.first.reports[1:], strict=True):
        assert mine.model_hash == other.model_hash
        assert {owner.status for owner in mine.owners} == {"complete"}


def altered_checkpoint(state: Path) -> None:
    path = state / "checkpoints" / "round-1.safetensors"
    overwrite(path, path.read_bytes()[:-1] + b"\x7e")


@pytest.mark.thorough
@pytest.mark.parametrize(
    "damage",
    [altered_update, no_updates, no_database, altered_checkpoint],
    ids=lambda damage: damage.__name__,
)
async def test_a_peer_with_damaged_files_continues_a_round_with_layers(
    skipping_clock, damage: Callable[[Path], None], tmp_path: Path
) -> None:
    """It has published its layers, and the other peer is still training."""
    sections = {**LAYERS, "federate": {**LAYERS["federate"], "total_round_num": 4}}
    if damage is no_updates:  # nobody has all of the update, so only a time-out ends its round
        sections["bittorrent"] = {"timeout": 60.0}
    peers = StoppedPeer(tmp_path, sections=sections)

    async def stop_after_publishing() -> None:
        await until(lambda: any(seen.round == 2 for seen in peers.first.events_of(ManifestSeen)))
        scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(peers.first.take_part, peers.stay)
        nursery.start_soon(stop_after_publishing)
        await until(lambda: bool(peers.first.peer.addrs))
        with trio.CancelScope() as scope:
            await peers.member(2, list(peers.first.peer.addrs)).take_part(at_once)
        damage(tmp_path / "2")
        again = peers.member(2, list(peers.first.peer.addrs))
        nursery.start_soon(again.take_part, at_once)
        await until(lambda: bool(again.events_of(RoundStarted)))
        peers.release.set()
        await all_done([peers.first, again])
    assert peers.first.events_of(PeerDropped) == []
    mine, other = again.reports[-2], peers.first.reports[-2]
    assert (mine.round, mine.model_hash) == (3, other.model_hash)
    assert [owner.status for owner in mine.owners] == ["complete"] * 2
    assert has_layers(mine)
    assert all(weight.abs().max() < 10 for weight in again.model.parameters())


@pytest.mark.parametrize("step", [each.__name__ for each in (save_genesis, Store, Checkpoints)])
async def test_a_peer_killed_during_its_first_start_can_start_again(
    step: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peer is killed after ``step``."""
    real = getattr(stored_swarm, step)

    def killed(*args: Any, **kwargs: Any) -> None:
        made = real(*args, **kwargs)
        if hasattr(made, "close"):
            made.close()
        raise Killed

    def peer() -> AsyncPeer:
        return AsyncPeer(config(2, [], str(tmp_path), {"bittorrent": {"enable": False}}), model)

    model = nn.Linear(4, 2)
    with monkeypatch.context() as patched:
        patched.setattr(stored_swarm, step, killed)
        with pytest.raises(Killed):
            async with peer():
                raise AssertionError("must not enter")
    again = peer()
    subscription = again.events()
    async with again:
        assert [
            event.round for event in subscription.drain() if isinstance(event, RoundStarted)
        ] == [1]


async def test_a_second_peer_in_the_same_directory_is_refused(tmp_path: Path) -> None:
    addresses: list[str] = []
    settings = config(2, [], str(tmp_path), {"bittorrent": {"enable": False}})
    with locked(tmp_path), pytest.raises(StoreError, match="in use by another peer"):
        async with AsyncPeer(settings, nn.Linear(4, 2), on_address=addresses.append):
            raise AssertionError("must not enter")
    assert addresses == []


async def test_the_directory_of_a_newer_version_is_refused(
    tmp_path: Path,
) -> None:
    """Its genesis is not reported as damaged, although this version cannot read it."""
    (tmp_path / "genesis.json").write_text('{"terms": {"new": 1}}')
    with closing(sqlite3.connect(tmp_path / "chunks.sqlite")) as db:
        db.execute("PRAGMA user_version = 99")
    addresses: list[str] = []
    with pytest.raises(StoreError, match="newer version of p2pfl-torrent"):
        async with AsyncPeer(
            config(1, [], str(tmp_path), {}), nn.Linear(4, 2), on_address=addresses.append
        ):
            raise AssertionError("must not enter")
    assert addresses == []
