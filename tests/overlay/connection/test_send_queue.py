"""The order in which frames are sent, and their size on a slow link."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import cast

import pytest
import trio
from libp2p.stream_muxer.exceptions import MuxedStreamError
from trio.testing import MockClock

from p2pfl_torrent.overlay.connection.encryptor import PendingSend
from p2pfl_torrent.overlay.connection.send_queue import (
    DATA,
    FAST_FRAME,
    HEADER,
    MAX_FRAME,
    MEDIUM_FRAME,
    MIN_FRAME,
    PING,
    SLOW_FRAME,
    SYN,
    UNSENT_DIVISOR,
    WINDOW_UPDATE,
    SendQueue,
)


@dataclass
class Link:
    """A session on a link with ``rate`` bytes a second. Records the time of each frame."""

    rate: float
    frames_sent: list[tuple[float, tuple[int, int, int]]] = field(default_factory=list)
    messages: list[int] = field(default_factory=list)
    unsent: int = 0

    def limit_unsent(self, size: int) -> None:
        self.unsent = size

    def start_sending(self, messages: Iterable[memoryview], size: int) -> PendingSend:
        return cast(PendingSend, _SlowSending(messages, size))

    def send_available(self, sending: PendingSend) -> bool:
        return False  # the kernel's buffer is always full on a slow link

    async def send_rest(self, sending: PendingSend) -> None:
        slow = cast(_SlowSending, sending)
        data = bytearray()
        for message in slow.messages:
            data += message
            self.messages.append(len(message))
            await trio.sleep(len(message) / self.rate)
        assert len(data) == slow.size
        self.frames_sent += [(trio.current_time(), what) for what in frames(data)]


@dataclass
class _SlowSending:
    messages: Iterable[memoryview]
    size: int
    ended: bool = False

    def release_buffer(self) -> None:
        self.ended = True


def frames(data: bytes | bytearray) -> Iterator[tuple[int, int, int]]:
    """The type, stream and length of each frame."""
    while data:
        _, kind, _, number, length = HEADER.unpack_from(data)
        yield kind, number, length
        data = data[HEADER.size + (length if kind == DATA else 0) :]


@dataclass
class Bulk:
    """A stream that sends much data and has no window."""

    stream_id: int
    queue: SendQueue

    async def write(self, size: int) -> None:
        while size:
            count = min(size, self.queue.frame_limit)
            await self.queue.send_data(self, [memoryview(bytes(count))], count)
            size -= count

    def frame_cancelled(self, count: int) -> None:
        raise AssertionError("nothing is cancelled here")


async def test_control_frames_go_first_and_streams_take_turns(autojump_clock: MockClock) -> None:
    link = Link(rate=1e9)
    queue = SendQueue(link)
    async with trio.open_nursery() as nursery:
        async with trio.open_nursery() as writing:
            for number in (1, 3, 5):
                writing.start_soon(Bulk(number, queue).write, 1 << 20)
            await trio.testing.wait_all_tasks_blocked()
            queue.send_control(PING, SYN, 0)
            queue.send_window_update(3, 1000)
            queue.send_window_update(3, 24)
            nursery.start_soon(queue.run)
        nursery.cancel_scope.cancel()
    sent = [what for _, what in link.frames_sent]
    assert sent[:2] == [(PING, 0, 0), (WINDOW_UPDATE, 3, 1024)]
    numbers = [number for kind, number, _ in sent if kind == DATA]
    turns = [set(numbers[n : n + 3]) for n in range(0, len(numbers) - 3, 3)]
    assert turns == [{1, 3, 5}] * len(turns)
    assert queue.bytes_sent == 3 << 20


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize("before", [16_000, 5_000_000, 20_000_000, 1_000_000_000])
@pytest.mark.parametrize("kbit", [128, 1000, 10_000])
async def test_heartbeats_wait_only_for_short_frames_after_the_rate_drops(
    kbit: int, before: int, autojump_clock: MockClock
) -> None:
    """A stream sends data, and pings are sent each second, while the link's rate drops."""
    link = Link(rate=before)
    queue = SendQueue(link)
    waits: list[float] = []

    async def send_pings() -> None:
        for number in range(1000, 1030):
            sent_at = trio.current_time()
            queue.send_control(PING, SYN, 0, number)
            await queue.flush()
            waits.append(trio.current_time() - sent_at)
            await trio.sleep(1)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(queue.run)
        nursery.start_soon(Bulk(1, queue).write, 1 << 30)
        await trio.sleep(5 if before < 1_000_000 else 0.5)
        link.rate = kbit * 125
        begun = queue.frame_limit
        assert begun <= max(MEDIUM_FRAME, before * FAST_FRAME)
        await send_pings()
        nursery.cancel_scope.cancel()
    # The size of two frames was chosen for the old rate: the current one and the next in the queue.
    assert max(waits[:2]) <= begun / link.rate * 1.1 + SLOW_FRAME
    assert max(waits[2:]) <= max(SLOW_FRAME, MIN_FRAME / link.rate) * 1.1
    assert queue.frame_limit >= MIN_FRAME
    assert link.unsent == max(MIN_FRAME, queue.frame_limit // UNSENT_DIVISOR)


async def test_first_frames_of_a_slow_link_are_short(autojump_clock: MockClock) -> None:
    link = Link(rate=2000)  # 128 kbit/s, shared by eight connections
    queue = SendQueue(link)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(queue.run)
        nursery.start_soon(Bulk(1, queue).write, 1 << 20)
        await trio.testing.wait_all_tasks_blocked()
        await Bulk(3, queue).write(50)  # a request, without which the downlink is idle
        assert trio.current_time() < 1.1 * MIN_FRAME / link.rate
        nursery.cancel_scope.cancel()


async def test_fast_link_gets_large_frames(autojump_clock: MockClock) -> None:
    link = Link(rate=1e9)
    queue = SendQueue(link)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(queue.run)
        await Bulk(1, queue).write(16 << 20)
        nursery.cancel_scope.cancel()
    assert link.frames_sent[-2][1] == (DATA, 1, MAX_FRAME)
    assert MAX_FRAME <= 1 << 20  # other implementations of yamux accept no larger ones


async def test_large_parts_are_not_copied(
    autojump_clock: MockClock,
) -> None:
    link = Link(rate=1e9)
    queue = SendQueue(link)
    queue.frame_limit = MAX_FRAME
    async with trio.open_nursery() as nursery:
        nursery.start_soon(queue.run)
        head, body = b"head of a piece", bytes(200_000)
        await queue.send_data(Bulk(1, queue), [head, body], len(head) + len(body))
        nursery.cancel_scope.cancel()
    assert link.messages == [HEADER.size + len(head), 65519, 65519, 65519, 200_000 - 3 * 65519]


class FastLink(Link):
    """A session whose kernel accepts everything at once."""

    def send_available(self, sending: PendingSend) -> bool:
        slow = cast(_SlowSending, sending)
        data = b"".join(map(bytes, slow.messages))
        assert len(data) == slow.size
        self.frames_sent += [(trio.current_time(), what) for what in frames(data)]
        return True


async def an_idle_outbox(nursery: trio.Nursery, link: Link) -> SendQueue:
    queue = SendQueue(link)
    nursery.start_soon(queue.run)
    await trio.testing.wait_all_tasks_blocked()
    return queue


async def test_frame_is_sent_at_once_if_the_kernel_accepts_it() -> None:
    async with trio.open_nursery() as nursery:
        link = FastLink(rate=1e9)
        queue = await an_idle_outbox(nursery, link)
        bulk = Bulk(1, queue)
        await queue.send_data(bulk, [b"first"], 5)
        assert link.frames_sent[-1][1] == (DATA, 1, 5)
        queue.send_control(PING, SYN, 0)
        await queue.send_data(bulk, [b"second"], 6)
        sent = [what for _, what in link.frames_sent]
        assert sent == [(DATA, 1, 5), (PING, 0, 0), (DATA, 1, 6)]  # control frames still go first
        nursery.cancel_scope.cancel()
    assert queue.bytes_sent == 11


@pytest.mark.parametrize("turn", [0.0, 1e9])
async def test_fast_writer_lets_other_tasks_run_and_can_be_cancelled(
    turn: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfl_torrent.overlay.connection.send_queue.TIME_SLICE", turn)
    turns = 0

    async def other() -> None:
        nonlocal turns
        while True:
            turns += 1
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        queue = await an_idle_outbox(nursery, FastLink(rate=1e9))
        bulk = Bulk(1, queue)
        await queue.send_data(bulk, [b"x"], 1)  # starts a time slice
        async with trio.open_nursery() as running:
            running.start_soon(other)
            for _ in range(100):
                await queue.send_data(bulk, [b"x"], 1)
            assert turns >= 99 if turn == 0 else turns <= 1
            with trio.CancelScope() as scope:
                scope.cancel()
                await queue.send_data(bulk, [b"x"], 1)
            assert scope.cancelled_caught
            running.cancel_scope.cancel()
        nursery.cancel_scope.cancel()


class FullLink(Link):
    """A session whose kernel accepted a part and has no space for more."""

    begun: _SlowSending

    def start_sending(self, messages: Iterable[memoryview], size: int) -> PendingSend:
        self.begun = _SlowSending(messages, size)
        return cast(PendingSend, self.begun)


async def test_unfinished_frame_fails_when_the_connection_closes(
    autojump_clock: MockClock,
) -> None:
    """The frame is started in the same turn of the event loop that cancels the sending task."""
    link = FullLink(rate=1e9)
    queue = SendQueue(link)

    async def sending() -> None:
        try:
            await queue.run()
        finally:
            queue.close()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(sending)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
        with trio.fail_after(60) as patience:
            patience.shield = True
            with pytest.raises(MuxedStreamError):
                await queue.send_data(Bulk(1, queue), [b"half"], 4)
    assert link.begun.ended
