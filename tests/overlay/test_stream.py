"""Streams between two hosts: timeouts, closing, and resets."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.overlay.limits import LARGE_WINDOW
from p2pfl_torrent.overlay.stream import EndOfStream, Stream, StreamBroken, StreamTimeout
from tests.overlay.hosts import PATIENCE, a_pair, ask_echo, until

PIPE = "/flt/test/pipe/1"


@asynccontextmanager
async def a_stream() -> AsyncIterator[tuple[Stream, Stream]]:
    """Both ends of one stream."""
    async with a_pair() as (ours, theirs):
        ends: list[Stream] = []
        finished = trio.Event()

        async def keep(stream: Stream) -> None:
            ends.append(stream)
            await finished.wait()

        theirs.set_handler(PIPE, keep)
        near = await ours.open_stream(theirs.peer_id, PIPE, PATIENCE)
        await until(lambda: bool(ends))
        yield near, ends[0]
        finished.set()


def is_a_byte_stream(stream: Stream) -> ByteStream:
    """The interface that the exchange requires. mypy checks this function."""
    return stream


async def test_twenty_mebibytes_arrive_unchanged() -> None:
    async with a_pair() as (ours, theirs):
        data = os.urandom(20 << 20)
        assert await ask_echo(ours, theirs.peer_id, data) == data


async def test_both_ends_know_peer_and_protocol() -> None:
    async with a_stream() as (near, far):
        assert near.protocol == far.protocol == PIPE
        assert near.remote != far.remote
        assert repr(near) == f"<Stream {PIPE} with {near.remote}>"


async def test_data_can_be_read_after_close() -> None:
    async with a_stream() as (near, far):
        await near.write(b"last words", PATIENCE)
        await near.close()
        await near.close()
        assert await far.read_exactly(5, PATIENCE) == b"last "
        assert await far.read_exactly(5, PATIENCE) == b"words"
        with pytest.raises(EndOfStream):
            await far.read_exactly(1, PATIENCE)
        with pytest.raises(EdgeClosedError):
            await far.read_exactly(1, PATIENCE)


async def test_close_within_a_message_is_an_error() -> None:
    async with a_stream() as (near, far):
        await near.write(b"abc", PATIENCE)
        await near.close()
        with pytest.raises(StreamBroken, match="within a message") as caught:
            await far.read_exactly(4, PATIENCE)
        assert not isinstance(caught.value, EndOfStream)


async def test_read_but_not_write_after_own_close() -> None:
    async with a_stream() as (near, far):
        await near.close()
        await far.write(b"answer", PATIENCE)
        assert await near.read_exactly(6, PATIENCE) == b"answer"
        with pytest.raises(StreamBroken, match="closed here"):
            await near.write(b"more", PATIENCE)


async def test_reset_breaks_both_ends() -> None:
    async with a_stream() as (near, far):
        await near.write(b"abc", PATIENCE)
        await near.reset()
        await near.reset()
        with pytest.raises(StreamBroken, match="reset here"):
            await near.read_exactly(1, PATIENCE)
        with pytest.raises(StreamBroken) as caught:
            await far.read_exactly(4, PATIENCE)
        assert not isinstance(caught.value, EndOfStream)
        with pytest.raises(StreamBroken):
            await far.write(b"x", PATIENCE)


async def test_reset_between_messages_is_an_error() -> None:
    async with a_stream() as (near, far):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(near.reset)
            with pytest.raises(StreamBroken) as caught:
                await far.read_exactly(1, PATIENCE)
        assert not isinstance(caught.value, EndOfStream)
        with pytest.raises(StreamBroken) as caught:
            await far.read_exactly(1, PATIENCE)
        assert not isinstance(caught.value, EndOfStream)


async def test_read_timeout_loses_no_data() -> None:
    async with a_stream() as (near, far):
        await near.write(b"abc", PATIENCE)
        for _ in range(3):
            with pytest.raises(StreamTimeout, match=r"sent nothing more within 0\.05 s"):
                await far.read_exactly(6, 0.05)
        await near.write(b"def", PATIENCE)
        assert await far.read_exactly(6, PATIENCE) == b"abcdef"


async def test_cancelled_read_loses_no_data() -> None:
    async with a_stream() as (near, far):
        sent = os.urandom(1 << 20)
        got = bytearray()

        async def read() -> None:
            while len(got) < len(sent):
                with trio.move_on_after(0.001):
                    got.extend(await far.read_exactly(min(1000, len(sent) - len(got))))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await near.write(sent, PATIENCE)
        assert got == sent


async def test_write_timeout_leaves_the_connection_open() -> None:
    async with a_pair() as (ours, theirs):
        finished = trio.Event()

        async def ignore(stream: Stream) -> None:
            await finished.wait()

        theirs.set_handler(PIPE, ignore)
        stream = await ours.open_stream(theirs.peer_id, PIPE, PATIENCE)
        with pytest.raises(StreamTimeout, match=r"read too little within 0\.3 s"):
            await stream.write(bytes(2 * LARGE_WINDOW), 0.3)
        with pytest.raises(StreamBroken, match="reset here"):
            await stream.write(b"x", PATIENCE)
        assert await ask_echo(ours, theirs.peer_id, b"other streams live") == b"other streams live"
        finished.set()


@pytest.mark.thorough
async def test_cancelled_write_leaves_the_connection_open() -> None:
    async with a_pair() as (ours, theirs):

        async def read_all(stream: Stream) -> None:
            while True:
                await stream.read_exactly(10_000, PATIENCE)

        theirs.set_handler(PIPE, read_all)
        for number in range(20):
            stream = await ours.open_stream(theirs.peer_id, PIPE, PATIENCE)
            with trio.move_on_after(0.001 * number):
                await stream.write(bytes(4 << 20))
            assert await ask_echo(ours, theirs.peer_id, b"whole") == b"whole"
            await stream.reset()


async def test_second_reader_raises() -> None:
    async with a_stream() as (near, _far):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read_until_cancelled, near)
            await trio.testing.wait_all_tasks_blocked(0.01)
            with pytest.raises(trio.BusyResourceError, match="two tasks read one stream"):
                await near.read_exactly(1, PATIENCE)
            nursery.cancel_scope.cancel()


async def read_until_cancelled(stream: Stream) -> None:
    await stream.read_exactly(1)


async def test_reading_and_writing_at_the_same_time() -> None:
    async with a_stream() as (near, far):
        data = os.urandom(3 << 20)

        async def send(stream: Stream) -> None:
            await stream.write(data, PATIENCE)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send, near)
            nursery.start_soon(send, far)
            assert await near.read_exactly(len(data), PATIENCE) == data
            assert await far.read_exactly(len(data), PATIENCE) == data


async def test_empty_reads_and_writes() -> None:
    async with a_stream() as (near, far):
        assert await near.read_exactly(0, PATIENCE) == b""
        await near.write(b"", PATIENCE)
        await near.write(memoryview(b"view"), PATIENCE)
        await near.write(bytearray(b"array"), PATIENCE)
        assert await far.read_exactly(9, PATIENCE) == b"viewarray"


def test_long_pause_of_the_reader() -> None:
    """py-libp2p would reset the stream after 5 s without credit. This library waits longer.

    Time passes twenty times as fast in this test.
    """

    async def main() -> None:
        async with a_stream() as (near, far):
            data = os.urandom(3 * LARGE_WINDOW)

            async def send() -> None:
                await near.write(data, 200)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(send)
                await trio.sleep(12)
                assert await far.read_exactly(len(data), 200) == data

    trio.run(main, clock=MockClock(rate=20))
