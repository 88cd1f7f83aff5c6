"""Downloads a file from several members at once, in virtual time."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncGenerator
from dataclasses import dataclass, field
from pathlib import Path

import trio
import trio.testing

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.peer.joining.checkpoint_download import CheckpointDownload
from p2pfl_torrent.protocols.state_protocol import READ_BYTES, RangeNotSupportedError
from p2pfl_torrent.store.partial_download import open_download

FILE = bytes(range(256)) * 80_000  # 20 MB
ROUND_TRIP = 0.1


@dataclass
class Member:
    """A member with its upload rate.

    Attributes:
        rate: bytes per second.
        breaks_after: number of bytes after which each of its streams breaks.
        ready_at: the time from which it has the file.
        whole_only: whether it can only send the whole file.
        sent: number of bytes sent so far.
    """

    rate: float
    breaks_after: int = len(FILE)
    ready_at: float = 0.0
    whole_only: bool = False
    sent: int = field(default=0, init=False)

    async def send(self, start: int, stop: int) -> AsyncGenerator[bytearray, None]:
        await trio.sleep(ROUND_TRIP)
        if trio.current_time() < self.ready_at:
            return
        if self.whole_only and start:
            raise RangeNotSupportedError("whole only")
        for offset in range(start, stop, READ_BYTES):
            if offset - start >= self.breaks_after:
                raise EdgeClosedError("gone")
            part = bytearray(FILE[offset : min(stop, offset + READ_BYTES)])
            await trio.sleep(len(part) / self.rate)
            self.sent += len(part)
            yield part


async def seconds(**members: Member) -> float:
    """Download the file from these members, and return how long it took; -1 if it failed."""
    began = trio.current_time()
    with open_download(Path(tempfile.gettempdir()), len(FILE)) as file:
        transfer = CheckpointDownload(
            file, lambda peer, start, stop: members[peer].send(start, stop), lambda _: None
        )
        if not await transfer.run(lambda: [PeerId(name) for name in members]):
            return -1.0
        assert bytes(file.view()) == FILE
    parts = sorted((part.start, part.stop) for part in transfer.parts)
    assert [0, *(stop for _, stop in parts)] == [*(start for start, _ in parts), len(FILE)]
    return trio.current_time() - began


async def test_fast_members_send_most_of_the_file(autojump_clock: trio.testing.MockClock) -> None:
    slow, fast, faster = Member(0.5e6), Member(2e6), Member(4e6)
    assert await seconds(slow=slow, fast=fast, faster=faster) < 1.1 * len(FILE) / 6.5e6 + 1.0
    assert slow.sent < fast.sent < faster.sent
    assert slow.sent + fast.sent + faster.sent < 1.05 * len(FILE)


async def test_a_single_member_sends_the_whole_file(autojump_clock: trio.testing.MockClock) -> None:
    assert await seconds(a=Member(1e6)) < 1.01 * len(FILE) / 1e6


async def test_a_silent_member_is_replaced(autojump_clock: trio.testing.MockClock) -> None:
    assert await seconds(silent=Member(1e-3), b=Member(1e6)) < 1.2 * len(FILE) / 1e6


async def test_other_members_replace_broken_streams(autojump_clock: trio.testing.MockClock) -> None:
    unsteady = Member(4e6, breaks_after=len(FILE) // 10)
    assert await seconds(unsteady=unsteady, b=Member(1e6)) < len(FILE) / 1e6
    assert await seconds(gone=Member(1e6, breaks_after=len(FILE) // 10)) == -1.0


async def test_a_member_that_gets_the_file_later_joins_in(
    autojump_clock: trio.testing.MockClock,
) -> None:
    assert await seconds(a=Member(0.5e6), b=Member(4e6, ready_at=10.0)) < 20.0


async def test_members_that_only_send_the_whole_file(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """They can only send the whole file, so only one of them is used."""
    old = [Member(1e6, whole_only=True) for _ in range(3)]
    assert await seconds(a=old[0], b=old[1], c=old[2]) < 1.1 * len(FILE) / 1e6
    assert sorted(member.sent > 0 for member in old) == [False, False, True]
    assert await seconds(old=old[0], new=Member(3e6)) < 1.1 * len(FILE) / 4e6 + 1.0
