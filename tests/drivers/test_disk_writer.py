"""On a full disk, data waits in memory until there is space."""

from typing import Any, cast

import pytest
import trio

from p2pfl_torrent.core.errors import DiskFullError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.drivers.disk_writer import RETRY_INTERVAL, DiskWriter
from p2pfl_torrent.drivers.interfaces import UpdateStore

A, B = UpdateId(b"a" * 32), UpdateId(b"b" * 32)


class Disk:
    """A store for blocks only, on a disk with this many free bytes."""

    def __init__(self, space: int) -> None:
        self.space = space
        self.written: list[tuple[UpdateId, int, bytes]] = []

    def write(self, update: UpdateId, chunk: int, offset: int, data: bytes) -> None:
        if len(data) > self.space:
            raise DiskFullError("full")
        self.space -= len(data)
        self.written.append((update, offset, bytes(data)))

    def flush(self) -> None:
        pass


class DiskEvents:
    """Records what the writer reports about the disk, and when."""

    def __init__(self, disk: Disk) -> None:
        self.changes: list[tuple[float, str]] = []
        self.writer = DiskWriter(cast("UpdateStore", disk), self.change)

    def change(self, error: DiskFullError | None) -> None:
        self.changes.append((trio.current_time(), str(error)))


async def test_blocks_wait_for_space_and_cannot_be_read_until_then(autojump_clock: Any) -> None:
    disk = Disk(space=5)
    events = DiskEvents(disk)
    writer, began = events.writer, trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(writer.run)
        memory = bytearray(b"12345")
        for update, offset in ((A, 0), (A, 5), (B, 0)):
            writer.write(ev.StoreBlocks(update, 0, offset, memoryview(memory)))
        memory[:] = b"other"  # the buffer is reused for the next frame
        assert (writer.has_pending(A), writer.has_pending(B)) == (True, True)
        await trio.sleep(2.5 * RETRY_INTERVAL)
        writer.discard([B])
        assert not writer.has_pending(B)
        disk.space = 5
        await writer.wait_until_written()
        assert disk.written == [(A, 0, b"12345"), (A, 5, b"12345")]
        assert not writer.has_pending(A)
        nursery.cancel_scope.cancel()
    assert events.changes == [(began, "full"), (began + 3 * RETRY_INTERVAL, "None")]


async def test_a_step_is_repeated_until_there_is_space_for_all_of_it(autojump_clock: Any) -> None:
    disk = Disk(space=9)
    events = DiskEvents(disk)
    tried = 0

    async def step() -> str:
        nonlocal tried
        tried += 1
        disk.write(A, 0, 0, bytes(10))
        return "done"

    async def free_space() -> None:
        await trio.sleep(9.5 * RETRY_INTERVAL)
        disk.space = 10

    async with trio.open_nursery() as nursery:
        nursery.start_soon(events.writer.run)
        nursery.start_soon(free_space)
        assert await events.writer.retry(step) == "done"
        await events.writer.wait_until_written()
        nursery.cancel_scope.cancel()
    assert tried == 11
    assert [what for _, what in events.changes] == ["full", "None"]  # smaller writes succeed all
    # the time


async def test_other_errors_are_raised(autojump_clock: Any) -> None:
    writer = DiskEvents(Disk(space=0)).writer

    async def step() -> None:
        raise OSError("the disk is broken")

    with pytest.raises(OSError, match="broken"):
        await writer.retry(step)
