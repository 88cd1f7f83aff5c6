"""Measuring an uplink, on streams in memory and virtual time."""

import pytest
import trio
import trio.testing

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.protocols.framing import LENGTH
from p2pfl_torrent.protocols.probe_protocol import (
    FAST_SECONDS,
    MAX_BLOCK,
    MAX_SECONDS,
    PATIENCE,
    measure_uplink,
    serve_probe,
)
from tests.protocols.test_state_protocol import MemoryStream

SIZE = 4_000_000


def stream_pair():
    (to_far, far_in), (to_near, near_in) = (trio.testing.memory_stream_one_way_pair() for _ in "ab")
    return MemoryStream(near_in, to_far, "far"), MemoryStream(far_in, to_near, "near")


def through_one_link(streams, rate):
    link = trio.Lock()

    def slow(write):
        async def write_slowly(data, timeout=None):
            async with link:
                await trio.sleep(len(data) / rate)
            await write(data)

        return write_slowly

    for stream in streams:
        stream.write = slow(stream.write)
    return streams


async def measured(nursery, rate, *receivers):
    pairs = [stream_pair() for _ in receivers]
    for receiver, (_, far) in zip(receivers, pairs, strict=True):
        nursery.start_soon(receiver, far)
    return await measure_uplink(through_one_link([near for near, _ in pairs], rate), SIZE)


@pytest.mark.parametrize("rate", [60e3, 600e3, 6e6])
async def test_a_link_is_measured_within_a_quarter(autojump_clock, nursery, rate):
    assert await measured(nursery, rate, *[serve_probe] * 8) == pytest.approx(rate, rel=0.25)


@pytest.mark.parametrize("rate", [10e6, 1e9])
async def test_fast_links_count_as_equal(autojump_clock, nursery, rate):
    assert await measured(nursery, rate, serve_probe, serve_probe) == SIZE / FAST_SECONDS


async def test_a_silent_receiver_holds_up_the_measurement_only_shortly(autojump_clock, nursery):
    async def silent(stream):
        pass

    assert await measured(nursery, 1e6, serve_probe, silent) > 0
    assert trio.current_time() <= MAX_SECONDS + PATIENCE


async def test_a_receiver_cannot_claim_more_than_was_sent(autojump_clock, nursery):
    async def boast(stream):
        await stream.write(LENGTH.pack(2**32 - 1))

    assert await measured(nursery, 1e5, boast) <= 1e5


async def test_a_block_above_the_bound_is_refused():
    near, far = stream_pair()
    await near.write(LENGTH.pack(MAX_BLOCK + 1))

    with pytest.raises(RemoteProtocolError, match="too many bytes"):
        await serve_probe(far)
    assert far.was_reset
