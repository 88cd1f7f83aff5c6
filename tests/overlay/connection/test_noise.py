"""The Noise session delivers exactly what was sent, or closes the connection."""

import os
from itertools import pairwise

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from trio.testing import wait_all_tasks_blocked

from p2pfl_torrent.overlay.connection.encryptor import (
    MAX_NONCE,
    MAX_PLAINTEXT,
    MAX_SEND_BUFFERS,
    SEND_BUFFER,
    SMALL_BUFFER,
    SPARE_BUFFERS,
    SessionBroken,
    SharedBuffers,
)
from p2pfl_torrent.overlay.connection.noise import NoiseSession
from tests.example_counts import scaled
from tests.overlay.links import Collected, seal, sessions, wire

PATIENCE = 10.0


async def pumped(session: NoiseSession, sink: Collected) -> str:
    """Receives until the connection ends, and returns its error or an empty text."""
    with trio.fail_after(PATIENCE):
        try:
            await session.receive_all(sink)
        except SessionBroken as error:
            return str(error)
    return ""


async def arrived(session: NoiseSession, sink: Collected, count: int) -> None:
    """Receives until ``count`` bytes have arrived."""
    with trio.fail_after(PATIENCE):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(session.receive_all, sink)
            while len(sink.data) < count:
                await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()


async def is_closed(session: NoiseSession) -> bool:
    """Whether the socket is closed and every method raises an error."""
    for ask in (lambda: session.read(1), lambda: session.write(b"x")):
        with pytest.raises(SessionBroken):
            await ask()
    with pytest.raises(SessionBroken):
        await session.receive_all(Collected())
    return wire(session).socket.fileno() == -1


@pytest.mark.parametrize("room", [0, 1000, 1 << 20])
async def test_messages_of_all_sizes_arrive_unchanged(room: int) -> None:
    parts = [os.urandom(size) for size in (1, 2, 1000, MAX_PLAINTEXT, MAX_PLAINTEXT + 1, 3 << 20)]
    whole = b"".join(parts)
    async with sessions() as (near, far):
        sink = Collected(room)

        async def send() -> None:
            for part in parts:
                await near.write(part)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send)
            await arrived(far, sink, len(whole))
        assert sink.data == whole


async def test_no_data_is_lost_between_read_and_pump() -> None:
    async with sessions() as (near, far):
        for word in (b"/multistream", b"/yamux", b"and the rest"):
            await near.write(word)
        assert await far.read(5) == b"/mult"
        assert await far.read() == b"istream"
        assert await far.read(6) == b"/yamux"
        sink = Collected()
        await arrived(far, sink, 12)
        assert sink.data == b"and the rest"


@given(
    cuts=st.lists(st.integers(1, 399), max_size=6), sizes=st.lists(st.integers(0, 90), max_size=6)
)
@settings(max_examples=scaled(30))
async def test_data_does_not_depend_on_how_the_network_splits_it(
    cuts: list[int], sizes: list[int]
) -> None:
    async with sessions() as (near, far):
        texts = [os.urandom(size) for size in sizes]
        stream = b"".join(seal(near, text) for text in texts)
        sink = Collected(room=50)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(far.receive_all, sink)
            positions = sorted(
                {0, *(position for position in cuts if position < len(stream)), len(stream)}
            )
            for start, end in pairwise(positions):
                await wire(near).send_all(stream[start:end])
                await wait_all_tasks_blocked()
            assert sink.data == b"".join(texts)
            assert sink.empty == texts.count(b"")
            nursery.cancel_scope.cancel()


@given(garbage=st.binary(min_size=18, max_size=400))
@settings(max_examples=scaled(30))
async def test_garbage_raises_session_broken(garbage: bytes) -> None:
    async with sessions() as (near, far):
        await wire(near).send_all(garbage)
        await wire(near).send_eof()
        sink = Collected(room=100)
        assert await pumped(far, sink) in (
            "a message is shorter than its authentication tag",
            "a message is not authentic",
            "the connection ended within a message",
        )
        assert sink.data == b""


@pytest.mark.parametrize("room", [0, 100])
@pytest.mark.parametrize("byte", [2, 5, -1])
async def test_modified_message_is_rejected(byte: int, room: int) -> None:
    async with sessions() as (near, far):
        message = bytearray(seal(near, b"to be changed"))
        message[byte] ^= 1
        await wire(near).send_all(bytes(message))
        sink = Collected(room)
        assert await pumped(far, sink) == "a message is not authentic"
        assert sink.data == b""
        assert await is_closed(far)


async def test_session_stays_closed_after_a_bad_message() -> None:
    async with sessions() as (near, far):
        good = seal(near, b"good")
        bad = bytes(20)
        await wire(near).send_all(good + b"\0\x12" + bad[2:] + good)
        with pytest.raises(SessionBroken, match="is not authentic"):
            await far.read(8)
        with pytest.raises(SessionBroken, match="is not authentic"):
            # If the message number had been reset, the second `good` would be accepted.
            await far.read(8)
        assert await is_closed(far)


async def test_repeated_message_is_rejected() -> None:
    async with sessions() as (near, far):
        message = seal(near, b"once")
        await wire(near).send_all(message + message)
        sink = Collected()
        assert await pumped(far, sink) == "a message is not authentic"
        assert sink.data == b"once"


async def test_reordered_messages_are_rejected() -> None:
    async with sessions() as (near, far):
        first, second = seal(near, b"first"), seal(near, b"second")
        await wire(near).send_all(second + first)
        sink = Collected()
        assert await pumped(far, sink) == "a message is not authentic"
        assert sink.data == b""


async def test_own_message_sent_back_is_rejected() -> None:
    async with sessions() as (near, far):
        # It has number 0, like the first message of the other direction.
        await wire(near).send_all(seal(far, b"yours"))
        assert await pumped(far, Collected()) == "a message is not authentic"


@pytest.mark.parametrize("size", [0, 1, 15])
async def test_a_message_shorter_than_its_tag(size: int) -> None:
    async with sessions() as (near, far):
        await wire(near).send_all(size.to_bytes(2, "big") + bytes(size))
        assert await pumped(far, Collected()) == "a message is shorter than its authentication tag"
        assert await is_closed(far)


async def test_end_within_a_message_is_an_error() -> None:
    async with sessions() as (near, far):
        await wire(near).send_all(seal(near, b"whole") + seal(near, b"cut off")[:-1])
        await wire(near).send_eof()
        sink = Collected()
        assert await pumped(far, sink) == "the connection ended within a message"
        assert sink.data == b"whole"


async def test_the_progress_of_an_incomplete_message_can_be_seen() -> None:
    async with sessions() as (near, far), trio.open_nursery() as nursery:
        message = seal(near, bytes(9000))
        nursery.start_soon(far.receive_all, Collected())
        for start in range(0, 3000, 1000):
            await wire(near).send_all(message[start : start + 1000])
            with trio.fail_after(PATIENCE):
                while far.poll_partial_message() < start + 1000:
                    await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()


async def test_end_between_messages_is_no_error() -> None:
    async with sessions() as (near, far):
        await near.write(b"all of it")
        await near.close()
        sink = Collected()
        assert await pumped(far, sink) == ""
        assert sink.data == b"all of it"
        with pytest.raises(SessionBroken, match=r"broke|closed"):
            await near.write(b"after the close")


async def test_last_message_number_is_not_used() -> None:
    async with sessions() as (near, far):
        near._encryptor.next_nonce = far._receive_nonce = MAX_NONCE - 1
        await near.write(b"the last one")
        sink = Collected()
        await arrived(far, sink, 12)
        with pytest.raises(SessionBroken, match="this side has used all message numbers"):
            await near.write(b"one more")
        assert await is_closed(near)


async def test_last_message_number_is_not_accepted() -> None:
    async with sessions() as (near, far):
        near._encryptor.next_nonce, far._receive_nonce = MAX_NONCE - 1, MAX_NONCE
        await wire(near).send_all(seal(near, b"one too many"))
        assert await pumped(far, Collected()) == "the other side has used all message numbers"


async def test_cancelled_send_closes_the_connection() -> None:
    async with sessions() as (near, far):
        with trio.move_on_after(0.05) as cancelled:
            for _ in range(1000):
                await near.write(bytes(1 << 20))
        assert cancelled.cancelled_caught
        assert await is_closed(near)
        sink = Collected(1 << 20)
        assert await pumped(far, sink) in ("", "the connection ended within a message")
        assert not any(sink.data)


async def test_receiving_continues_after_cancellation() -> None:
    async with sessions() as (near, far):
        message = seal(near, b"in two pieces")
        sink = Collected()
        for piece in (message[:7], message[7:]):
            with trio.move_on_after(0.05):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(far.receive_all, sink)
                    await wire(near).send_all(piece)
        assert sink.data == b"in two pieces"


async def test_error_in_sink_closes_the_session() -> None:
    class Raising(Collected):
        def data_received(self, data: memoryview) -> None:
            raise ZeroDivisionError

    async with sessions() as (near, far):
        await near.write(b"x")
        with pytest.raises(ZeroDivisionError):
            await far.receive_all(Raising())
        assert await is_closed(far)


async def test_sending_to_a_peer_that_does_not_read_times_out(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with sessions() as (near, _far):
        began = trio.current_time()
        with pytest.raises(SessionBroken, match="read too little for 60 s"):
            while True:
                await near.write(bytes(1 << 20))
        assert 60 <= trio.current_time() - began < 240
        assert await is_closed(near)


async def test_other_tasks_run_during_a_flood_of_empty_messages() -> None:
    async with sessions() as (near, far):
        turns = 0

        async def other() -> None:
            nonlocal turns
            while True:
                turns += 1
                await trio.lowlevel.checkpoint()

        flood = b"".join(seal(near, b"") for _ in range(5000)) + seal(near, b"x")
        await wire(near).send_all(flood)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(other)
            assert await far.read(1) == b"x"
            assert turns  # before the end of the block, which would let other tasks run in any case
            nursery.cancel_scope.cancel()


async def test_other_tasks_run_after_each_time_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a time slice of zero, other tasks run after each message, and none is lost."""
    monkeypatch.setattr("p2pfl_torrent.overlay.connection.noise.TIME_SLICE", 0.0)
    async with sessions() as (near, far):
        turns: list[int] = []
        sink = Collected()

        async def other() -> None:
            while len(sink.data) < 20:
                turns.append(len(sink.data))
                await trio.lowlevel.checkpoint()

        await wire(near).send_all(b"".join(seal(near, bytes([n])) for n in range(20)))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(other)
            await arrived(far, sink, 20)
        assert sink.data == bytes(range(20))
        assert len(set(turns)) > 10


def test_most_stalled_senders_hold_small_buffers() -> None:
    buffers = SharedBuffers()
    held = [buffers.acquire(1 << 20) for _ in range(500)]
    assert (
        sum(map(len, held))
        == MAX_SEND_BUFFERS * SEND_BUFFER + (500 - MAX_SEND_BUFFERS) * SMALL_BUFFER
    )
    for buffer in held:
        buffers.release(buffer)
    assert sum(len(spare) for kind in buffers._spare.values() for spare in kind) == (
        SPARE_BUFFERS * (SEND_BUFFER + SMALL_BUFFER)
    )
    assert len(buffers.acquire(1 << 20)) == SEND_BUFFER
    assert len(buffers.acquire(12)) == SMALL_BUFFER


async def test_sending_with_a_small_buffer() -> None:
    async with sessions() as (near, far):
        held = [near._buffers.acquire(1 << 20) for _ in range(MAX_SEND_BUFFERS)]
        data = os.urandom(1 << 20)
        sink = Collected()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(near.write, data)
            await arrived(far, sink, len(data))
        assert sink.data == data
        for buffer in held:
            near._buffers.release(buffer)
