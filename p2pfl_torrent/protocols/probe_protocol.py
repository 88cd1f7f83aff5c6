"""Measures an uplink by sending zeros to some members at once (docs/specs/reduce.md).

The sender writes blocks, each preceded by its length, and at last the length 0. The receiver reads
them for a second at most, and answers with the number of their bytes. Only the receiver can count
them, because much of what was written may still wait in a buffer.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress

import trio

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.protocols.framing import LENGTH

PROTOCOL_ID = "/p2pfl-torrent/probe/1.0.0"

MAX_SECONDS = 1.0  # for which a receiver reads
MAX_BYTES = 64 << 20  # that a sender writes, on all its streams together
MAX_BLOCK = 256 << 10  # bytes that are read at a time
MIN_BLOCK = 1 << 10
GROWTH = 8  # a block has this part of the bytes before it, so an unfinished one matters little
PATIENCE = 2.0  # seconds for the first block, and for the answer, beyond ``MAX_SECONDS``
FAST_SECONDS = 0.5  # uplinks that send a probe within this time count as equally fast


async def measure_uplink(
    streams: Sequence[ByteStream],
    size: int,
    on_answer: Callable[[float], object] = lambda seconds: None,
) -> int:
    """Send ``size`` bytes over all streams together, and return the bytes that arrived a second.

    A faster receiver gets more of them. The streams are reset.

    Args:
        on_answer: called with the seconds that each receiver has taken.
    """
    left, arrived, began = size, 0, trio.current_time()

    async def write(stream: ByteStream, written: list[int]) -> None:
        nonlocal left
        with suppress(EdgeClosedError):
            while left:
                count = min(left, max(MIN_BLOCK, min(written[0] // GROWTH, MAX_BLOCK)))
                left, written[0] = left - count, written[0] + count
                await stream.write(LENGTH.pack(count) + bytes(count))
                await trio.lowlevel.checkpoint()  # or one stream would take all of a short probe
            await stream.write(LENGTH.pack(0))

    async def probe(stream: ByteStream) -> None:
        nonlocal arrived
        written = [0]
        try:
            async with trio.open_nursery() as nursery:
                nursery.cancel_scope.deadline = began + MAX_SECONDS + PATIENCE
                nursery.start_soon(write, stream, written)
                with suppress(EdgeClosedError):
                    (count,) = LENGTH.unpack(await stream.read_exactly(LENGTH.size))
                    arrived += min(count, written[0])
                    on_answer(trio.current_time() - began)
                nursery.cancel_scope.cancel()
        finally:
            with trio.CancelScope(shield=True):
                await stream.reset()

    async with trio.open_nursery() as nursery:
        for stream in streams:
            nursery.start_soon(probe, stream)
    return round(arrived / min(max(FAST_SECONDS, trio.current_time() - began), MAX_SECONDS))


async def serve_probe(stream: ByteStream) -> None:
    """Count the bytes of a probe, and answer with their number.

    Raises:
        RemoteProtocolError: the sender has exceeded a bound. The stream was reset.
    """
    total = 0
    try:
        with suppress(EdgeClosedError):
            (count,) = LENGTH.unpack(await stream.read_exactly(LENGTH.size, PATIENCE))
            with trio.move_on_after(MAX_SECONDS):
                while count:
                    if count > MAX_BLOCK or total + count > MAX_BYTES:
                        raise RemoteProtocolError("a probe with too many bytes")
                    total += len(await stream.read_exactly(count))
                    (count,) = LENGTH.unpack(await stream.read_exactly(LENGTH.size))
            await stream.write(LENGTH.pack(total), PATIENCE)
            with trio.move_on_after(PATIENCE):  # a reset now could overtake the answer
                while True:
                    await stream.read_exactly(MAX_BLOCK)
                    await trio.sleep(PATIENCE / 4)
    finally:
        with trio.CancelScope(shield=True):
            await stream.reset()
