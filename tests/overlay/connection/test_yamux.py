"""The multiplexer: how it reads frames, limits the other side, and sends on streams."""

import os
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, cast

import pytest
import trio
from hypothesis import example, given, settings
from hypothesis import strategies as st
from libp2p.peer.id import ID
from libp2p.stream_muxer.exceptions import (
    MuxedConnUnavailable,
    MuxedStreamEOF,
    MuxedStreamError,
    MuxedStreamReset,
)
from trio.testing import MockClock, wait_all_tasks_blocked

from p2pfl_torrent.overlay.connection import noise
from p2pfl_torrent.overlay.connection.encryptor import SessionBroken
from p2pfl_torrent.overlay.connection.receive_budget import ReceiveBudget
from p2pfl_torrent.overlay.connection.receive_buffer import ReceiveBuffer
from p2pfl_torrent.overlay.connection.send_queue import (
    ACK,
    DATA,
    FIN,
    GO_AWAY,
    HEADER,
    PING,
    RST,
    SYN,
    WINDOW_UPDATE,
)
from p2pfl_torrent.overlay.connection.yamux import PROTOCOL_ERROR, YamuxConn
from p2pfl_torrent.overlay.connection.yamux_stream import MAX_SEND_WINDOW, YamuxStream
from p2pfl_torrent.overlay.limits import (
    EMPTY_FRAME_BURST,
    EMPTY_FRAME_RATE,
    INITIAL_WINDOW,
    LARGE_WINDOW,
    MAX_CONTROL_FRAMES,
    MAX_LARGE_WINDOWS,
    MAX_QUEUED_REPLIES,
    MAX_REFUSED_STREAMS,
    MAX_RESERVED_BYTES,
    MIN_PROGRESS,
    STALL_TIMEOUT,
    UNUSED_STREAM_TIMEOUT,
)
from tests.example_counts import scaled
from tests.overlay.links import Collected, admit, conns, seal, sessions, wire

PEER = ID(b"somebody")
PATIENCE = 10.0


class NoSession:
    """Replaces the session in tests that only receive. This side has dialled."""

    is_initiator = True
    closed = False

    def limit_unsent(self, size: int) -> None:
        pass

    def close_now(self) -> None:
        self.closed = True


def a_conn(gate: Any = admit) -> YamuxConn:
    return YamuxConn(cast(Any, NoSession()), PEER, gate)


def header(kind: int, flags: int, number: int, length: int = 0) -> bytes:
    return HEADER.pack(0, kind, flags, number, length)


def data(number: int, body: bytes, flags: int = 0) -> bytes:
    return header(DATA, flags, number, len(body)) + body


def feed(conn: YamuxConn, *frames: bytes) -> None:
    for raw in frames:
        conn.data_received(memoryview(raw))


def queued_control(conn: YamuxConn) -> list[tuple[int, int, int, int]]:
    """The control frames in the send queue: type, flags, stream, length."""
    return [HEADER.unpack(raw)[1:] for raw in conn.send_queue._control]


@dataclass
class ExpectedStream:
    """What the other side has sent on one stream."""

    body: bytes = b""
    ended: bool = False
    window: int = INITIAL_WINDOW


@dataclass
class ValidInput:
    """Valid bytes from the other side, and what they contain."""

    wire: bytearray = field(default_factory=bytearray)
    streams: dict[int, ExpectedStream] = field(default_factory=dict)


@st.composite
def valid_inputs(draw: st.DrawFn) -> ValidInput:
    valid_input = ValidInput()
    numbers = st.sampled_from([2, 4, 6])
    for _ in range(draw(st.integers(0, 12))):
        what, number = (
            draw(st.sampled_from(["data", "fin", "window", "ping"])),
            draw(numbers),
        )
        if what == "ping":
            valid_input.wire += header(PING, draw(st.sampled_from([SYN, ACK])), 0, 7)
            continue
        expected_stream = valid_input.streams.get(number)
        if expected_stream is None:
            expected_stream = valid_input.streams[number] = ExpectedStream()
            valid_input.wire += header(WINDOW_UPDATE, SYN, number)
        if expected_stream.ended:
            continue
        if what == "data":
            body = draw(st.binary(max_size=200))
            expected_stream.body += body
            valid_input.wire += data(number, body)
        elif what == "window":
            more = draw(st.integers(0, 1000))
            expected_stream.window += more
            valid_input.wire += header(WINDOW_UPDATE, 0, number, more)
        elif what == "fin":
            body = draw(st.binary(max_size=20))
            expected_stream.body += body
            expected_stream.ended = True
            valid_input.wire += data(number, body, FIN)
    return valid_input


def state(conn: YamuxConn) -> dict[int, tuple[bytes, bool, int, int]]:
    return {
        number: (
            bytes(stream.receive_buffer._pending),
            stream.recv_closed,
            stream.recv_window,
            stream.send_window,
        )
        for number, stream in conn.streams.items()
    }


@pytest.mark.thorough
@given(valid_input=valid_inputs(), cuts=st.lists(st.integers(0, 3000), max_size=12))
async def test_streams_do_not_depend_on_how_data_is_split(
    valid_input: ValidInput, cuts: list[int]
) -> None:
    whole, pieces = a_conn(), a_conn()
    feed(whole, bytes(valid_input.wire))
    positions = sorted(
        {
            0,
            *(position for position in cuts if position < len(valid_input.wire)),
            len(valid_input.wire),
        }
    )
    for start, end in pairwise(positions):
        feed(pieces, bytes(valid_input.wire[start:end]))
    expected = {
        number: (
            expected_stream.body,
            expected_stream.ended,
            INITIAL_WINDOW - len(expected_stream.body),
            expected_stream.window,
        )
        for number, expected_stream in valid_input.streams.items()
        if expected_stream.body or not expected_stream.ended  # else the stream was closed unused
    }
    assert state(whole) == state(pieces) == expected
    assert queued_control(whole) == queued_control(pieces)
    assert whole._unread_bytes == sum(
        len(expected_stream.body) for expected_stream in valid_input.streams.values()
    )


garbage_part = st.one_of(
    st.binary(max_size=60),
    st.builds(
        HEADER.pack,
        st.sampled_from([0, 0, 0, 1]),
        st.integers(0, 4),
        st.integers(0, 15),
        st.sampled_from([0, 1, 2, 3, 4, 2**32 - 1]),
        st.sampled_from([0, 1, 30, INITIAL_WINDOW, INITIAL_WINDOW + 1, 2**32 - 1]),
    ),
)


@pytest.mark.thorough
@given(parts=st.lists(garbage_part, max_size=30))
@example(parts=[header(DATA, 0, 1, 13), bytes(13)])  # to a stream opened by this side
@settings(max_examples=scaled(300))
async def test_garbage_raises_session_broken_and_holds_little_memory(parts: list[bytes]) -> None:
    conn = a_conn()
    own = [await conn.open_stream() for _ in range(2)]
    try:
        feed(conn, *parts)
    except SessionBroken:
        pass
    held = sum(len(stream.receive_buffer._pending) for stream in {*conn.streams.values(), *own})
    assert held <= sum(map(len, parts))
    assert 0 <= conn._unread_bytes <= sum(map(len, parts))
    assert len(conn.send_queue._control) <= MAX_QUEUED_REPLIES
    assert all(0 <= stream.send_window <= MAX_SEND_WINDOW for stream in conn.streams.values())
    assert all(stream.recv_window >= 0 for stream in conn.streams.values())


@given(garbage=st.binary(min_size=12, max_size=200).filter(lambda text: text[0] != 0))
@settings(max_examples=scaled(20))
async def test_garbage_closes_the_connection(garbage: bytes) -> None:
    async with sessions() as (near, far):
        conn = YamuxConn(far, far.remote_peer, admit)
        await near.write(garbage)
        with trio.fail_after(PATIENCE):
            await conn.start()
        assert conn.is_closed
        assert wire(far).socket.fileno() == -1
        with pytest.raises(MuxedStreamError):
            await conn.open_stream()
        with pytest.raises(MuxedConnUnavailable):
            await conn.accept_stream()


@pytest.mark.parametrize(
    ("frames", "expected_error"),
    [
        ([HEADER.pack(1, DATA, 0, 2, 0)], "is not yamux"),
        ([header(4, 0, 0)], "is not yamux"),
        ([header(GO_AWAY, 0, 0)], "closes the connection$"),
        ([header(GO_AWAY, 0, 0, PROTOCOL_ERROR)], "closes the connection for a protocol error"),
        ([header(WINDOW_UPDATE, SYN, 0)], "an invalid number"),
        ([header(WINDOW_UPDATE, SYN, 3)], "an invalid number"),
        ([header(WINDOW_UPDATE, SYN, 2), header(WINDOW_UPDATE, SYN, 2)], "an invalid number"),
        ([header(DATA, 0, 2, 1)], "a stream that is not open"),
        ([header(DATA, SYN, 2, INITIAL_WINDOW + 1)], "the window allows"),
        ([data(2, bytes(INITIAL_WINDOW), SYN), data(2, b"x")], "the window allows"),
    ],
)
async def test_protocol_violations(frames: list[bytes], expected_error: str) -> None:
    conn = a_conn()
    with pytest.raises(SessionBroken, match=expected_error):
        feed(conn, *frames)


async def test_other_side_is_told_of_its_protocol_error() -> None:
    async with sessions() as (near, far):
        conn = YamuxConn(far, far.remote_peer, admit)
        await near.write(header(DATA, 0, 1, 1))
        received = Collected()
        with trio.fail_after(PATIENCE):
            await conn.start()
            await near.receive_all(received)
    assert received.data == header(GO_AWAY, 0, 0, PROTOCOL_ERROR)


# Flow control


async def test_late_data_of_a_reset_stream_is_dropped_up_to_its_window() -> None:
    conn = a_conn()
    feed(conn, header(WINDOW_UPDATE, SYN, 2), data(2, bytes(100)))
    await conn.streams[2].reset()
    assert conn._unread_bytes == 0
    feed(conn, data(2, bytes(INITIAL_WINDOW - 100)))
    assert conn._unread_bytes == 0
    with pytest.raises(SessionBroken, match="not open"):
        feed(conn, data(2, b"x"))


async def test_reset_within_a_frame_drops_the_rest_of_it() -> None:
    conn = a_conn()
    raw = data(2, b"a" * 100, SYN)
    feed(conn, raw[:50])
    stream = conn.streams[2]
    async with trio.open_nursery() as nursery:

        async def read() -> None:
            with pytest.raises(MuxedStreamReset):
                await stream.receive_buffer.read_exactly(100)

        nursery.start_soon(read)
        await wait_all_tasks_blocked()
        await stream.reset()
    feed(conn, raw[50:], data(4, b"next", SYN))
    assert bytes(conn.streams[4].receive_buffer._pending) == b"next"
    assert conn._unread_bytes == 4


async def test_data_for_a_refused_stream_is_dropped() -> None:
    conn = a_conn(gate=lambda peer: False)
    feed(conn, data(2, bytes(1000), SYN), data(2, bytes(1000)), header(WINDOW_UPDATE, FIN, 2))
    assert queued_control(conn) == [(WINDOW_UPDATE, RST, 2, 0)]
    assert conn.streams == {}
    assert conn._unread_bytes == 0


async def test_data_after_the_end_of_a_stream_is_dropped() -> None:
    conn = a_conn()
    feed(conn, data(2, b"last", SYN | FIN), data(2, b"more"))
    assert await conn.streams[2].receive_buffer.read_exactly(4) == b"last"
    with pytest.raises(MuxedStreamEOF):
        await conn.streams[2].receive_buffer.read_some(1)
    with pytest.raises(SessionBroken, match="the window allows"):
        feed(conn, data(2, bytes(INITIAL_WINDOW - 7)))


async def test_send_window_does_not_overflow() -> None:
    conn = a_conn()
    feed(conn, header(WINDOW_UPDATE, SYN, 2), *[header(WINDOW_UPDATE, 0, 2, 2**32 - 1)] * 100)
    assert conn.streams[2].send_window == MAX_SEND_WINDOW


async def test_peer_that_keeps_to_its_windows_is_not_disconnected() -> None:
    """Of 64 streams, twenty were read for a while, and then none."""
    conn = a_conn()
    for number in range(2, 130, 2):
        feed(conn, header(WINDOW_UPDATE, SYN, number))
    for number in range(2, 42, 2):
        for _ in range(4):
            feed(conn, data(number, bytes(INITIAL_WINDOW // 4)))
            await conn.streams[number].receive_buffer.read_exactly(INITIAL_WINDOW // 4)
    wide = [stream for stream in conn.streams.values() if stream.recv_window > INITIAL_WINDOW]
    assert len(wide) == MAX_LARGE_WINDOWS
    for number, stream in conn.streams.items():
        feed(conn, data(number, bytes(stream.recv_window)))
        assert stream.recv_window == 0
    assert (
        conn._unread_bytes
        <= MAX_LARGE_WINDOWS * LARGE_WINDOW + (64 - MAX_LARGE_WINDOWS) * INITIAL_WINDOW
    )


async def test_closed_streams_release_their_large_windows() -> None:
    conn = a_conn()
    for number in range(2, 2 + 6 * MAX_LARGE_WINDOWS, 2):
        feed(conn, data(number, bytes(INITIAL_WINDOW // 4), SYN))
        stream = conn.streams[number]
        await stream.receive_buffer.read_exactly(INITIAL_WINDOW // 4)
        assert stream.recv_window == LARGE_WINDOW
        await stream.reset()


@pytest.mark.parametrize("in_frames", [True, False])
async def test_long_messages_wait_for_memory(in_frames: bool) -> None:
    """Forty messages of 1 MiB, all started at once by a peer that keeps to its windows."""
    conn, size, done = a_conn(), 1 << 20, []

    async def take(buffer: ReceiveBuffer) -> None:
        if in_frames:
            done.append(len((await buffer.read_frame(1, lambda head: size - 1))[1]) + 1)
        else:
            done.append(len(await buffer.read_exactly(size)))

    left = dict.fromkeys(range(2, 82, 2), size)
    async with trio.open_nursery() as nursery:
        for number in left:
            feed(conn, header(WINDOW_UPDATE, SYN, number))
            nursery.start_soon(take, conn.streams[number].receive_buffer)
        await wait_all_tasks_blocked()
        while any(left.values()):
            before = sum(left.values())
            for number in left:
                count = min(left[number], conn.streams[number].recv_window)
                feed(conn, data(number, bytes(count)))
                left[number] -= count
                assert conn._unread_bytes <= MAX_RESERVED_BYTES + len(left) * INITIAL_WINDOW
            assert sum(left.values()) < before, "nobody got any credit"
            await wait_all_tasks_blocked()
    assert done == [size] * len(left)
    assert conn._unread_bytes == 0


async def test_too_many_refused_streams_close_the_connection() -> None:
    conn = a_conn(lambda peer: False)
    for number in range(2, 2 + 2 * MAX_REFUSED_STREAMS, 2):
        feed(conn, header(WINDOW_UPDATE, SYN, number))
    with pytest.raises(SessionBroken, match="had to be refused"):
        feed(conn, header(WINDOW_UPDATE, SYN, 2 + 2 * MAX_REFUSED_STREAMS))


async def test_stream_is_accepted_with_its_first_data() -> None:
    conn = a_conn()
    feed(conn, *(header(WINDOW_UPDATE, SYN, number) for number in (2, 4, 6)))
    feed(conn, data(4, b"first"), header(WINDOW_UPDATE, FIN, 6))
    assert (await conn.accept_stream()).stream_id == 4
    assert conn.num_inbound_streams() == 2
    assert (WINDOW_UPDATE, RST, 6, 0) in queued_control(conn)
    with trio.move_on_after(0) as waiting:
        await conn.accept_stream()
    assert waiting.cancelled_caught


async def test_unused_streams_are_closed_after_a_while(autojump_clock: MockClock) -> None:
    conn = a_conn()
    feed(conn, header(WINDOW_UPDATE, SYN, 2))
    await trio.sleep(UNUSED_STREAM_TIMEOUT / 2)
    feed(conn, header(WINDOW_UPDATE, SYN, 4))
    await trio.sleep(UNUSED_STREAM_TIMEOUT / 2 + 1)
    feed(conn, header(WINDOW_UPDATE, SYN, 6))
    assert list(conn.streams) == [4, 6]
    feed(conn, data(2, b"late"))  # it may have been sent before the peer learned of the reset
    assert conn.is_closed is False


async def test_unused_streams_make_room_for_new_ones(autojump_clock: MockClock) -> None:
    conn: YamuxConn = a_conn(lambda peer: conn.num_inbound_streams() <= 2)
    feed(conn, *(header(WINDOW_UPDATE, SYN, number) for number in (2, 4, 6)))
    assert list(conn.streams) == [2, 4]
    await trio.sleep(UNUSED_STREAM_TIMEOUT + 1)
    feed(conn, header(WINDOW_UPDATE, SYN, 8))
    assert list(conn.streams) == [8]


async def test_memory_is_reserved_when_a_message_starts() -> None:
    conn = a_conn()
    async with trio.open_nursery() as nursery:
        for number in range(2, 82, 2):
            feed(conn, header(WINDOW_UPDATE, SYN, number))
            nursery.start_soon(conn.streams[number].receive_buffer.read_exactly, 1 << 20)
        await wait_all_tasks_blocked()
        assert conn._unread_bytes == 0
        feed(conn, data(80, b"\0"))
        await wait_all_tasks_blocked()
        assert conn._unread_bytes == 1 << 20
        nursery.cancel_scope.cancel()
    assert conn._unread_bytes == 1


async def test_connection_with_most_unread_data_is_closed() -> None:
    """Strangers hold as much as one connection may, and one honest peer holds little."""
    unread = ReceiveBudget(limit=8 * INITIAL_WINDOW)
    conns = [YamuxConn(cast(Any, NoSession()), PEER, admit, None, unread) for _ in range(6)]
    honest, *strangers = conns
    feed(honest, data(2, bytes(1000), SYN))
    for number in range(2, 8, 2):
        for conn in strangers:
            if not conn.is_closed:
                try:
                    feed(conn, data(number, bytes(INITIAL_WINDOW), SYN))
                except SessionBroken:
                    assert conn.is_closed
            assert unread.total_bytes <= 9 * INITIAL_WINDOW
    assert not honest.is_closed
    assert 0 < sum(conn.is_closed for conn in strangers) < len(strangers)
    assert unread.total_bytes == sum(conn._unread_bytes for conn in conns if not conn.is_closed)


async def test_cancelled_reads_do_not_enlarge_the_window() -> None:
    """The same bytes must not be credited again after each timeout."""
    conn = a_conn()
    feed(conn, header(WINDOW_UPDATE, SYN, 2))
    stream = conn.streams[2]
    for _ in range(50):
        with trio.CancelScope() as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(stream.receive_buffer.read_exactly, 1 << 20)
                await wait_all_tasks_blocked()
                feed(conn, data(2, bytes(1000)))
                scope.cancel()
    assert stream.recv_window == INITIAL_WINDOW - 50_000


# Frames without data


async def test_unread_replies_to_pings_close_the_connection() -> None:
    conn = a_conn()
    feed(conn, *[header(PING, SYN, 0, number) for number in range(MAX_QUEUED_REPLIES)])
    assert queued_control(conn)[-1] == (PING, ACK, 0, MAX_QUEUED_REPLIES - 1)
    with pytest.raises(SessionBroken, match="does not read the replies"):
        feed(conn, header(PING, SYN, 0))


async def test_correct_peer_stays_below_the_limit_of_replies() -> None:
    """The other side causes as many replies as it may while this side cannot send.

    It opens and closes 128 streams at once, has 128 refused, and pings each second.
    """
    admitted = iter([True] * 128 + [False] * 128)
    conn = a_conn(gate=lambda peer: next(admitted))
    for _ in range(MAX_CONTROL_FRAMES):
        await conn.open_stream()
    for number in range(2, 514, 2):
        feed(conn, header(WINDOW_UPDATE, SYN, number), header(WINDOW_UPDATE, FIN, number))
    feed(conn, *[header(PING, SYN, 0, second) for second in range(int(STALL_TIMEOUT))])
    for stream in list(conn.streams.values()):
        await stream.close()
    assert len(queued_control(conn)) < MAX_QUEUED_REPLIES


@pytest.mark.parametrize(
    "raw",
    [
        header(PING, ACK, 0),
        header(WINDOW_UPDATE, 0, 2, 1),
        header(WINDOW_UPDATE, RST, 1000),
        header(DATA, 0, 2),
        b"",
    ],
)
async def test_rate_of_frames_without_data_is_limited(
    raw: bytes, autojump_clock: MockClock
) -> None:
    conn = a_conn()
    feed(conn, *[header(WINDOW_UPDATE, SYN, 2)], *[raw] * (EMPTY_FRAME_BURST - 1))
    await trio.sleep(1)
    feed(conn, *[raw] * int(EMPTY_FRAME_RATE))
    with pytest.raises(SessionBroken, match="without data"):
        feed(conn, raw, raw)


async def test_credit_for_single_bytes_is_allowed() -> None:
    """py-libp2p does this if it reads byte by byte."""
    async with conns() as (near, far):
        stream, answering = await pair(near, far)
        await stream.write(bytes(20_000))
        assert await answering.receive_buffer.read_exactly(20_000) == bytes(20_000)
        for _ in range(20_000):
            near.data_received(memoryview(header(WINDOW_UPDATE, 0, stream.stream_id, 1)))


# Streams over a real session


async def pair(near: YamuxConn, far: YamuxConn) -> tuple[YamuxStream, YamuxStream]:
    """Both ends of a new stream that has not been used, and so not accepted."""
    ours = await near.open_stream()
    with trio.fail_after(PATIENCE):
        while ours.stream_id not in far.streams:
            await trio.lowlevel.checkpoint()
    return ours, far.streams[ours.stream_id]


async def test_unread_stream_does_not_block_others() -> None:
    async with conns() as (near, far):
        slow, slows = await pair(near, far)
        fast, fasts = await pair(near, far)
        payload = os.urandom(8 << 20)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(slow.write, bytes(4 << 20))
            nursery.start_soon(fast.write, payload)
            with trio.fail_after(PATIENCE):
                assert await fasts.receive_buffer.read_exactly(len(payload)) == payload
            await wait_all_tasks_blocked()
            assert slow.send_window == 0
            assert slows.receive_buffer.held_bytes == INITIAL_WINDOW
            assert far._unread_bytes == INITIAL_WINDOW
            with trio.fail_after(PATIENCE):
                assert await slows.receive_buffer.read_exactly(4 << 20) == bytes(4 << 20)


async def test_credit_wakes_all_waiting_writers() -> None:
    async with conns() as (near, far):
        ours, theirs = await pair(near, far)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ours.write, bytes(INITIAL_WINDOW))
            await wait_all_tasks_blocked()
            nursery.start_soon(ours.write, b"a")
            nursery.start_soon(ours.write, b"b")
            with trio.fail_after(PATIENCE):
                got = await theirs.receive_buffer.read_exactly(INITIAL_WINDOW + 2)
        assert sorted(got[-2:]) == sorted(b"ab")


@pytest.mark.thorough
@pytest.mark.parametrize("idle", [True, False])
async def test_cancelled_write_sends_the_original_data(idle: bool) -> None:
    """The caller of a cancelled write may change its buffer while the data is being sent."""
    async with sessions() as (ours, theirs):
        near = YamuxConn(ours, ours.remote_peer, admit)
        far = YamuxConn(theirs, theirs.remote_peer, admit)
        near.send_queue.frame_limit = 64 << 20
        async with trio.open_nursery() as nursery:
            nursery.start_soon(near.start)
            await near.event_started.wait()
            stream = await near.open_stream()
            stream.add_send_credit(64 << 20)
            if idle:  # the writer's task then sends what the kernel accepts at once
                await wait_all_tasks_blocked()
                assert not near.send_queue._busy
            buffer = bytearray(b"a") * (48 << 20)  # more than the kernel accepts
            with trio.CancelScope() as cancelled:
                async with trio.open_nursery() as writing:
                    writing.start_soon(stream.write, buffer)
                    await wait_all_tasks_blocked()
                    cancelled.cancel()
            assert cancelled.cancelled_caught
            buffer[:] = b"b" * len(buffer)
            buffer.clear()  # raises an error if the buffer is still in use
            got = Everything()
            nursery.start_soon(theirs.receive_all, got)
            with trio.fail_after(PATIENCE):
                while got.count < (48 << 20) + 24:
                    await trio.lowlevel.checkpoint()
            assert got.strange == 24  # two headers
            nursery.cancel_scope.cancel()
        assert not far.streams


class Everything:
    """Counts the received bytes, and those that are not `a`."""

    count = strange = 0

    def get_buffer(self) -> memoryview:
        return memoryview(b"")

    def buffer_updated(self, count: int) -> None:
        raise AssertionError

    def data_received(self, plain: memoryview) -> None:
        self.count += len(plain)
        self.strange += len(plain) - bytes(plain).count(b"a")


async def test_end_of_a_stream_is_sent_after_its_data() -> None:
    async with sessions() as (ours, theirs):
        near = YamuxConn(ours, ours.remote_peer, admit)
        far = YamuxConn(theirs, theirs.remote_peer, admit)
        stream = await near.open_stream()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stream.write, b"before the end")
            await wait_all_tasks_blocked()
            await stream.close()
            nursery.start_soon(near.start)
            nursery.start_soon(far.start)
            with trio.fail_after(PATIENCE):
                other = await far.accept_stream()
                assert await other.receive_buffer.read_exactly(14) == b"before the end"
                with pytest.raises(MuxedStreamEOF):
                    await other.receive_buffer.read_some(1)
            nursery.cancel_scope.cancel()


async def test_reset_stream_sends_no_more_data() -> None:
    async with sessions() as (ours, theirs):
        near = YamuxConn(ours, ours.remote_peer, admit)
        far = YamuxConn(theirs, theirs.remote_peer, admit)
        first, second = await near.open_stream(), await near.open_stream()
        async with trio.open_nursery() as nursery:

            async def write() -> None:
                with pytest.raises(MuxedStreamError):
                    await first.write(bytes(1000))

            nursery.start_soon(write)
            await wait_all_tasks_blocked()
            await first.reset()
            nursery.start_soon(near.start)
            nursery.start_soon(far.start)
            await second.write(b"the other")
            with trio.fail_after(PATIENCE):
                other = await far.accept_stream()
                assert await other.receive_buffer.read_exactly(9) == b"the other"
            assert list(far.streams) == [second.stream_id]
            nursery.cancel_scope.cancel()


async def test_write_cancelled_before_sending_has_no_effect() -> None:
    async with sessions() as (ours, theirs):
        near = YamuxConn(ours, ours.remote_peer, admit)
        far = YamuxConn(theirs, theirs.remote_peer, admit)
        stream = await near.open_stream()
        for _ in range(5):
            with trio.CancelScope() as scope:
                async with trio.open_nursery() as writing:
                    writing.start_soon(stream.write, b"never")
                    await wait_all_tasks_blocked()
                    scope.cancel()
        assert (stream.bytes_sent, stream.send_window) == (0, INITIAL_WINDOW)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(near.start)
            nursery.start_soon(far.start)
            await stream.write(b"this")
            with trio.fail_after(PATIENCE):
                other = await far.accept_stream()
                assert await other.receive_buffer.read_exactly(4) == b"this"
            nursery.cancel_scope.cancel()


async def test_simultaneous_resets() -> None:
    async with conns() as (near, far):
        for _ in range(20):
            ours, theirs = await pair(near, far)
            async with trio.open_nursery() as nursery:
                for stream in (ours, theirs):
                    nursery.start_soon(stream.write, bytes(INITIAL_WINDOW))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ours.reset)
                nursery.start_soon(theirs.reset)
        ours, theirs = await pair(near, far)
        await ours.write(b"still good")
        with trio.fail_after(PATIENCE):
            assert await theirs.receive_buffer.read_exactly(10) == b"still good"
        assert len(near.streams) == len(far.streams) == 1
        assert near._unread_bytes == far._unread_bytes == 0


async def test_closing_the_connection_breaks_its_streams_on_both_sides() -> None:
    async with conns() as (near, far):
        ours, theirs = await pair(near, far)
        await ours.write(b"last words")
        await near.close()
        with trio.fail_after(PATIENCE):
            await far.event_closed.wait()
            assert await theirs.receive_buffer.read_exactly(10) == b"last words"
            for stream in (ours, theirs):
                with pytest.raises(MuxedStreamError) as caught:
                    await stream.read(1)
                assert not isinstance(caught.value, MuxedStreamEOF)
                with pytest.raises(MuxedStreamError):
                    await stream.write(b"x")


async def test_error_in_sending_closes_only_this_connection(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with conns() as (near, far):
        monkeypatch.setattr(near.send_queue, "_session", None)
        stream = await near.open_stream()
        with trio.fail_after(PATIENCE), pytest.raises(MuxedStreamError):
            await stream.write(b"x")  # it waits behind the SYN, so the sending task sends it
        with trio.fail_after(PATIENCE):
            await near.event_closed.wait()
            await far.event_closed.wait()
    assert "sending to" in caplog.text


async def test_frames_that_were_read_before_the_connection_closed_are_dropped(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(noise, "TIME_SLICE", 0.0)  # other tasks run after each message
    async with sessions() as (near, far):
        conn = YamuxConn(far, far.remote_peer, admit)
        opening = (seal(near, data(number, b"x", SYN)) for number in range(1, 20, 2))
        await wire(near).send_all(b"".join(opening))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(conn.start)
            await conn.accept_stream()
            conn.close_now()
    assert not conn.streams
    assert "failed" not in caplog.text


async def test_flood_of_tiny_frames_closes_the_connection() -> None:
    async with sessions() as (near, far):
        conn = YamuxConn(far, far.remote_peer, admit)
        flood = header(WINDOW_UPDATE, SYN, 1) + header(WINDOW_UPDATE, 0, 1, 1) * 5400
        async with trio.open_nursery() as nursery:
            nursery.start_soon(conn.start)
            try:
                while True:
                    await wire(near).send_all(seal(near, flood))
                    flood = header(WINDOW_UPDATE, 0, 1, 1) * 5400
            except trio.BrokenResourceError:
                pass
        assert conn.is_closed


def grant(stream: YamuxStream, count: int) -> None:
    """Return credit for bytes that were not read."""
    stream.recv_window += count
    stream.conn.send_queue.send_window_update(stream.stream_id, count)


@pytest.mark.parametrize("credit", [0, 1])
async def test_write_without_credit_times_out(credit: int, autojump_clock: MockClock) -> None:
    """With no credit at all, or one byte now and then."""
    async with conns() as (near, far), trio.open_nursery() as nursery:
        stream, answering = await pair(near, far)

        async def return_little_credit() -> None:
            while True:
                await trio.sleep(0.7)
                grant(answering, credit)

        nursery.start_soon(return_little_credit)
        began = trio.current_time()
        with pytest.raises(MuxedStreamError, match="read too little for 60 s"):
            await stream.write(bytes(2 * INITIAL_WINDOW))
        assert STALL_TIMEOUT <= trio.current_time() - began < STALL_TIMEOUT + 1
        assert near.is_established
        nursery.cancel_scope.cancel()


async def test_write_with_slow_credit_succeeds(autojump_clock: MockClock) -> None:
    async with conns() as (near, far), trio.open_nursery() as nursery:
        stream, answering = await pair(near, far)

        async def return_credit_slowly() -> None:
            for _ in range(4):
                await trio.sleep(STALL_TIMEOUT - 1)
                grant(answering, MIN_PROGRESS)

        nursery.start_soon(return_credit_slowly)
        await stream.write(bytes(INITIAL_WINDOW + 4 * MIN_PROGRESS))
