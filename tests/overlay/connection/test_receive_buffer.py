"""The receive buffer loses no data, returns its credit once, and counts its memory."""

import itertools
import os

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from trio.testing import MockClock, wait_all_tasks_blocked

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.drivers.buffer_pool import BufferPool
from p2pfl_torrent.overlay.connection import receive_buffer as module
from p2pfl_torrent.overlay.connection.receive_buffer import (
    FRAME_OVERHEAD,
    MAX_READY_FRAMES,
    MAX_UNRESERVED,
    ReceiveBuffer,
)
from p2pfl_torrent.overlay.connection.reservations import Reservations
from p2pfl_torrent.overlay.limits import MAX_RESERVED_BYTES, MIN_PROGRESS, STALL_TIMEOUT

MAX_BODY = 2 << 20

HEAD = 3


class Ended(Exception):
    pass


class CountingBuffer:
    """A receive buffer that counts its credit and memory."""

    def __init__(self) -> None:
        self.credit = 0
        self.held = 0
        self.reservations = Reservations()
        self.buffer = ReceiveBuffer(self._give, self._hold, BufferPool(), self.reservations)

    def _give(self, count: int) -> None:
        assert count >= 0
        self.credit += count

    def _hold(self, count: int) -> None:
        self.held += count
        assert self.held >= 0

    def put(self, data: bytes) -> None:
        """Add data as the connection does: directly into the reader's memory if there is any."""
        view = memoryview(data)
        while view:
            room = self.buffer.get_buffer()
            if 0 < len(room) <= len(view):
                count = len(room)
                room[:] = view[:count]
                self.buffer.buffer_updated(count)
            else:
                count = min(len(view), 7)
                self.buffer.data_received(view[:count])
            view = view[count:]


def body_bytes(head: bytearray) -> int:
    size = int.from_bytes(head, "big")
    if size > MAX_BODY:
        raise RemoteProtocolError("too long")
    return size


def frame(body: bytes) -> bytes:
    return len(body).to_bytes(HEAD, "big") + body


async def next_frame(box: CountingBuffer) -> bytes:
    head, body = await box.buffer.read_frame(HEAD, body_bytes)
    assert body_bytes(head) == len(body)
    return bytes(body)


async def test_cancelled_reads_return_credit_once() -> None:
    box = CountingBuffer()
    sent = b""
    for round in range(50):
        sent += bytes([round]) * 10
        with trio.CancelScope() as cancelled:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(box.buffer.read_exactly, 501)
                await wait_all_tasks_blocked()
                box.put(bytes([round]) * 10)
                cancelled.cancel()
    assert box.credit <= len(sent)
    assert box.held == len(sent)
    assert await box.buffer.read_exactly(500) == sent
    assert (box.credit, box.held) == (500, 0)


async def test_frames_can_be_read_after_a_cancelled_read() -> None:
    box = CountingBuffer()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(box.buffer.read_exactly, 100)
        await wait_all_tasks_blocked()
        box.put(frame(b"first") + frame(b"second")[:4])
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    box.put(frame(b"second")[4:])
    assert await next_frame(box) == b"first"
    assert await next_frame(box) == b"second"
    assert (box.credit, box.held) == (11 + 2 * HEAD, 0)


@pytest.mark.thorough
@given(
    bodies=st.lists(st.binary(max_size=300), max_size=8),
    cuts=st.lists(st.integers(0, 2400), max_size=10),
    num_before=st.integers(0, 40),
    turn=st.integers(0, 10),
)
async def test_frames_do_not_depend_on_how_data_is_split(
    bodies: list[bytes], cuts: list[int], num_before: int, turn: int
) -> None:
    """Also if long frames wait for memory, which is granted after ``turn`` parts of the data."""
    box = CountingBuffer()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "MAX_UNRESERVED", 100)
        patch.setattr(module, "MAX_READY_FRAMES", 2)
        await _take_frames(box, bodies, cuts, num_before, turn)


async def _take_frames(
    box: CountingBuffer, bodies: list[bytes], cuts: list[int], num_before: int, turn: int
) -> None:
    blocking_reservation = box.reservations.request(MAX_RESERVED_BYTES, lambda: None)
    stream = os.urandom(num_before) + b"".join(map(frame, bodies))
    positions = sorted({0, *(position for position in cuts if position < len(stream)), len(stream)})
    got: list[bytes] = []

    async def take() -> None:
        if num_before:
            assert await box.buffer.read_exactly(num_before) == stream[:num_before]
        while len(got) < len(bodies):
            got.append(await next_frame(box))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(take)
        for count, (start, end) in enumerate(itertools.pairwise(positions)):
            if count == turn:
                box.reservations.release(blocking_reservation)
            box.put(stream[start:end])
            await wait_all_tasks_blocked()
        box.reservations.release(blocking_reservation)
    assert got == bodies
    assert box.credit == len(stream)
    assert box.held == 0
    assert not box.buffer.has_unread_data


async def test_credit_is_returned_when_frames_are_read() -> None:
    box = CountingBuffer()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(next_frame, box)
        await wait_all_tasks_blocked()
        box.put(frame(b"a" * (100 - HEAD)))
        for _ in range(10):
            box.put(frame(b"b" * (100 - HEAD)))
    assert box.credit == 200  # for the frame that was read, and the one that the reader gets next
    assert box.held == 10 * (100 - HEAD + FRAME_OVERHEAD)
    for _ in range(10):
        await next_frame(box)
    assert (box.credit, box.held) == (1100, 0)


async def test_memory_of_frames_without_body_is_counted() -> None:
    box = CountingBuffer()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(next_frame, box)
        await wait_all_tasks_blocked()
        box.put(frame(b"") * 1001)
    assert box.held == MAX_READY_FRAMES * FRAME_OVERHEAD + (1000 - MAX_READY_FRAMES) * HEAD, (
        "as they came"
    )
    for _ in range(1000):
        await next_frame(box)
    assert (box.credit, box.held) == (1001 * HEAD, 0)


@pytest.mark.parametrize("is_whole", [True, False])
async def test_stream_ends_while_a_message_waits_for_memory(is_whole: bool) -> None:
    box = CountingBuffer()
    box.reservations.request(MAX_RESERVED_BYTES, lambda: None)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(next_frame, box)
        await wait_all_tasks_blocked()
        box.put(frame(b"first"))
    last = os.urandom(MAX_UNRESERVED + 1)
    box.put(frame(last)[: None if is_whole else -1])
    assert box.held <= len(last)
    box.buffer.end_stream(Ended())
    if is_whole:
        assert await next_frame(box) == last
    assert box.buffer.has_unread_data == (not is_whole)
    with pytest.raises(Ended):
        await next_frame(box)


async def test_memory_for_a_body_is_counted_at_once() -> None:
    box = CountingBuffer()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(next_frame, box)
        await wait_all_tasks_blocked()
        box.put(frame(bytes(40_000))[:HEAD])
        assert box.held == 40_000
        nursery.cancel_scope.cancel()


async def test_rejected_header_ends_reading() -> None:
    box = CountingBuffer()
    async with trio.open_nursery() as nursery:

        async def refuse() -> None:
            for _ in range(2):
                with pytest.raises(RemoteProtocolError, match="too long"):
                    await next_frame(box)

        nursery.start_soon(refuse)
        await wait_all_tasks_blocked()
        box.put(b"\xff\xff\xff" + bytes(1000))
    box.put(bytes(1000))
    assert box.held == 0


async def test_received_data_can_be_read_after_the_end() -> None:
    box = CountingBuffer()
    box.put(frame(b"last") + b"\0")
    box.buffer.end_stream(Ended())
    box.buffer.end_stream(ZeroDivisionError())
    assert await next_frame(box) == b"last"
    assert box.buffer.has_unread_data
    for _ in range(2):
        with pytest.raises(Ended):
            await next_frame(box)


async def test_only_the_wait_for_a_started_body_is_limited(
    autojump_clock: MockClock,
) -> None:
    box = CountingBuffer()
    async with trio.open_nursery() as nursery:

        async def late() -> None:
            with pytest.raises(trio.TooSlowError):
                await next_frame(box)
            assert trio.current_time() == began + 1000 + STALL_TIMEOUT

        began = trio.current_time()
        nursery.start_soon(late)
        await trio.sleep(1000)
        box.put(frame(b"stops")[:4])


@pytest.mark.thorough
async def test_body_is_received_over_a_slow_link(autojump_clock: MockClock) -> None:
    """2 MiB at 64 kbit/s."""
    box = CountingBuffer()
    body = os.urandom(MAX_BODY)
    rest = memoryview(frame(body))
    async with trio.open_nursery() as nursery:

        async def take() -> None:
            assert await next_frame(box) == body
            assert 250 < trio.current_time() - began < 270

        began = trio.current_time()
        nursery.start_soon(take)
        while rest:
            await trio.sleep(1)
            box.put(bytes(rest[:8000]))
            rest = rest[8000:]


async def test_number_of_received_body_bytes() -> None:
    box = CountingBuffer()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(next_frame, box)
        await wait_all_tasks_blocked()
        box.put(frame(bytes(1000))[: HEAD + 300])
        assert box.buffer.partial_bytes == 300
        nursery.cancel_scope.cancel()


async def test_body_with_too_little_progress_times_out(autojump_clock: MockClock) -> None:
    """It starts quickly, and then a byte comes now and then."""
    box = CountingBuffer()
    async with trio.open_nursery() as nursery:

        async def take() -> None:
            with pytest.raises(trio.TooSlowError):
                await next_frame(box)
            assert trio.current_time() - began == 2 * STALL_TIMEOUT
            nursery.cancel_scope.cancel()

        began = trio.current_time()
        nursery.start_soon(take)
        await wait_all_tasks_blocked()
        box.put(frame(bytes(MAX_BODY))[: HEAD + MIN_PROGRESS])
        while True:
            await trio.sleep(0.7)
            box.put(b"x")


async def test_pause_of_the_reader_does_not_count_as_slow_sender(
    autojump_clock: MockClock,
) -> None:
    """The sender had no credit while complete frames were waiting to be read."""
    box = CountingBuffer()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(next_frame, box)
        await wait_all_tasks_blocked()
        box.put(frame(b"taken") + frame(b"lies here") + frame(b"begun")[:4])
    await trio.sleep(10 * STALL_TIMEOUT)
    assert await next_frame(box) == b"lies here"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(next_frame, box)
        await trio.sleep(STALL_TIMEOUT / 2)
        box.put(frame(b"begun")[4:])


async def test_reset_during_a_read_does_not_return_partial_data() -> None:
    for _ in range(20):  # repeat it, because either task may run first
        box = CountingBuffer()
        box.put(b"enough for all")

        async def read(box: CountingBuffer = box) -> None:
            with pytest.raises(Ended):
                await box.buffer.read_exactly(6)

        async def reset(box: CountingBuffer = box) -> None:
            box.buffer.discard()
            box.buffer.end_stream(Ended())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            nursery.start_soon(reset)
        assert box.held == 0


async def test_second_reader_raises() -> None:
    box = CountingBuffer()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(box.buffer.read_some, 1)
        await wait_all_tasks_blocked()
        with pytest.raises(trio.BusyResourceError):
            await box.buffer.read_some(1)
        nursery.cancel_scope.cancel()
