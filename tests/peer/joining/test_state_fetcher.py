"""Which members a peer asks for the swarm's state, and how often."""

from __future__ import annotations

import math
import random
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import numpy as np
import pytest
import trio
import trio.testing

from p2pfl_torrent.core.exchange.state_votes import MAX_ASKED
from p2pfl_torrent.core.model.chunking import checkpoint_layout, encode_plain_chunk
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES, Array, ModelSpec, TensorSpec, model_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import PeerDropped, PeerEvent, StateProgress, StorageChanged
from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.peer.joining.state_fetcher import StateFetcher
from p2pfl_torrent.protocols.state_protocol import RateLimit, serve_state
from tests.core.swarm_world import MODEL
from tests.peer.disks import Disk
from tests.protocols.test_state_protocol import pair

MEMBERS = [PeerId(f"member {number:02}") for number in range(20)]


class Unreachable:
    """Members that cannot be reached."""

    def __init__(self) -> None:
        self.requests: list[tuple[float, PeerId]] = []

    async def open(self, peer: PeerId) -> ByteStream:
        self.requests.append((trio.current_time(), peer))
        raise EdgeClosedError("gone")


def make_fetcher(unreachable: Unreachable) -> StateFetcher:
    return StateFetcher(MODEL, bytes(32), Path(), unreachable.open, random.Random(0))


async def test_a_random_sample_of_eight_members_is_asked() -> None:
    unreachable = Unreachable()
    assert await make_fetcher(unreachable).ask_claims(MEMBERS) == {}
    first = {peer for _, peer in unreachable.requests}
    assert len(unreachable.requests) == len(first) == MAX_ASKED
    assert first != set(MEMBERS[:MAX_ASKED])
    unreachable.requests.clear()
    await make_fetcher(unreachable).ask_claims(MEMBERS[:3])
    assert {peer for _, peer in unreachable.requests} == set(MEMBERS[:3])


class Holder:
    """A member that has the state of round 3, or sends wrong bytes instead."""

    def __init__(self, file: bytes, *, is_honest: bool = True) -> None:
        self._file = file if is_honest else file[:-1] + bytes([file[-1] ^ 1])

    def current_state(self) -> tuple[int, bytes, int]:
        return 3, STATE_HASH, len(self._file)

    def kept_state(self, base_hash: bytes) -> None:
        return None

    def read_state(self, round: int, offset: int, size: int) -> bytes:
        return self._file[offset : offset + size]


class NeverSends(RateLimit):
    """The rate limit of a member that never sends the announced data."""

    def __init__(self) -> None:
        super().__init__()
        self.was_asked = trio.Event()

    async def wait(self, size: int, taker: PeerId, whole: int) -> None:
        self.was_asked.set()
        await trio.sleep_forever()


LAYOUT = checkpoint_layout(MODEL)
STATE = {each.name: np.zeros(each.shape, NUMPY_DTYPES[each.dtype]) for each in MODEL.tensors}
STATE_HASH = model_hash(MODEL, STATE)


async def test_a_member_that_sends_nothing_or_wrong_bytes_is_replaced_in_time(
    mock_clock: trio.testing.MockClock, tmp_path: Path
) -> None:
    """The first member to answer never sends its state, the second sends wrong bytes."""
    never_sends, sends_wrong_bytes = MEMBERS[:2]
    file, never = encode_plain_chunk(LAYOUT, 0, STATE), NeverSends()

    async def open_state(peer: PeerId) -> ByteStream:
        if peer != never_sends:
            await trio.testing.wait_all_tasks_blocked()
        client, server = pair()
        source = Holder(file, is_honest=peer != sends_wrong_bytes)
        pace = never if peer == never_sends else None
        nursery.start_soon(serve_state, server, bytes(32), source, pace)
        return client

    async def skip_time() -> None:
        await never.was_asked.wait()
        mock_clock.jump(25.0)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(skip_time)
        fetcher = StateFetcher(MODEL, bytes(32), tmp_path, open_state, random.Random(0))
        for _ in range(2):  # the second time, the silent member is asked last, so no time passes
            until = trio.current_time() + 40.0
            assert await fetcher.fetch_from_all(lambda: MEMBERS[:3], STATE_HASH, until) is not None
        nursery.cancel_scope.cancel()


LARGE = ModelSpec((TensorSpec("w", "F32", (4000, 1000)),))
WEIGHTS: dict[str, Array] = {"w": np.arange(4_000_000, dtype=np.float32).reshape(4000, 1000)}
LARGE_HASH = model_hash(LARGE, WEIGHTS)
LARGE_FILE = encode_plain_chunk(checkpoint_layout(LARGE), 0, WEIGHTS)  # 16 MB


class Large(Holder):
    """A member with the large model, of which some bytes may be damaged."""

    def __init__(self, *damaged: int) -> None:
        file = bytearray(LARGE_FILE)
        for offset in damaged:
            file[offset] ^= 1
        super().__init__(bytes(file))
        self.was_asked = False
        self.rate, self.sent = 1e6, 0

    def current_state(self) -> tuple[int, bytes, int]:
        return 3, LARGE_HASH, len(LARGE_FILE)

    def read_state(self, round: int, offset: int, size: int) -> bytes:
        self.was_asked = True
        self.sent += size
        return super().read_state(round, offset, size)


@asynccontextmanager
async def large_fetcher(members, folder):
    """Yield a function that fetches the large model with a time-out, and the list of events."""
    events: list[PeerEvent] = []

    async def serve(stream: ByteStream, member: Large) -> None:
        with suppress(EdgeClosedError):  # another member sends the rest
            await serve_state(stream, bytes(32), member, RateLimit(member.rate))

    async def open_state(peer: PeerId) -> ByteStream:
        client, server = pair()
        nursery.start_soon(serve, server, members[peer])
        return client

    async def fetch(timeout=math.inf):
        until = trio.current_time() + timeout
        found = await fetcher.fetch_from_all(lambda: list(members), LARGE_HASH, until)
        assert found is None or np.array_equal(found["w"], WEIGHTS["w"])
        return found is not None

    async with trio.open_nursery() as nursery:
        fetcher = StateFetcher(
            LARGE, bytes(32), folder, open_state, random.Random(0), events.append
        )
        yield fetch, events
        nursery.cancel_scope.cancel()


async def events_while_fetching(members, folder, times=1):
    """Fetch the large model from these members, at 1 MB/s each, and return the events."""
    async with large_fetcher(members, folder) as (fetch, events):
        for _ in range(times):
            for member in members.values():
                member.was_asked = False
            assert await fetch()
    return events


@pytest.mark.parametrize("names", ["abc", "cab", "bca"])
async def test_only_the_member_that_sent_wrong_bytes_is_reported(
    names: str, autojump_clock: trio.testing.MockClock, tmp_path: Path
) -> None:
    """The wrong file consists of parts from several members."""
    members = {name: Large() for name in names}
    members["b"] = Large(*range(0, len(LARGE_FILE), 1_000_000))
    events = await events_while_fetching(members, tmp_path, times=2)
    assert [event.peer for event in events if isinstance(event, PeerDropped)] == ["b"]
    assert [name for name in names if not members[name].was_asked] == ["b"]


async def test_progress_is_reported(autojump_clock: trio.testing.MockClock, tmp_path: Path) -> None:
    events = await events_while_fetching({"a": Large(), "b": Large()}, tmp_path)
    [event] = [event for event in events if isinstance(event, StateProgress)]
    assert event.members == ("a", "b")
    assert event.total == len(LARGE_FILE)
    assert 0.5 < event.done / event.total < 1
    assert 5.0 <= event.seconds < 7.0


@pytest.mark.parametrize("damage", [None, "download", "download.json"])
async def test_a_long_download_is_continued_after_a_restart(damage, autojump_clock, tmp_path):
    member = Large()  # takes 16 s, five times the time-out
    async with large_fetcher({"a": member}, tmp_path) as (fetch, _):
        with trio.move_on_after(8.0):
            await fetch(3.2)
    assert 0.4 < member.sent / len(LARGE_FILE) < 0.6
    if damage is not None:
        with (tmp_path / damage).open("r+b") as file:
            file.write(b"damaged")
    async with large_fetcher({"a": member}, tmp_path) as (fetch, events):
        assert await fetch(60.0 if damage else 3.2)
    assert (member.sent < 1.1 * len(LARGE_FILE)) == (damage is None)
    assert not [event for event in events if isinstance(event, PeerDropped)]
    assert not list(tmp_path.iterdir())


async def test_a_member_that_trickles_is_given_up(autojump_clock, tmp_path):
    member = Large()
    member.rate = 5e3  # 0.3 % of the file for each time-out
    async with large_fetcher({"a": member}, tmp_path) as (fetch, _):
        assert not await fetch(10.0)
    assert trio.current_time() < 30.0


async def test_a_download_waits_while_the_disk_is_full(autojump_clock, tmp_path, monkeypatch):
    disk = Disk(tmp_path, monkeypatch)

    async def fill_the_disk():
        await trio.sleep(4.0)
        disk.full = True
        await trio.sleep(30.0)
        disk.full = False

    async with trio.open_nursery() as nursery:
        nursery.start_soon(fill_the_disk)
        async with large_fetcher({"a": Large()}, tmp_path) as (fetch, events):
            assert await fetch(10.0)
    assert [each.change for each in events if isinstance(each, StorageChanged)] == [
        "full",
        "usable",
    ]
