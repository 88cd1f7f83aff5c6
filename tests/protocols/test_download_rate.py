"""Downloads of weights share a rate, and a peer that repeats them is slowed down."""

import pytest
import trio

from p2pfl_torrent.protocols.piece_protocol import RateLimit

PART = 1000


async def test_simultaneous_downloads_share_a_rate(autojump_clock):
    limit = RateLimit(bytes_per_second=PART)

    async def download(peer):
        for _ in range(3):
            await limit.wait(PART, peer, 3 * PART)

    async with trio.open_nursery() as nursery:
        for number in range(8):
            nursery.start_soon(download, f"client {number}")
    assert trio.current_time() == pytest.approx(8 * 3 - 1)  # the first part goes at once


async def test_repeated_downloads_are_slowed_down(autojump_clock):
    limit = RateLimit(bytes_per_second=PART)
    seconds = []
    for peer in ("one", "one", "one", "one", "another"):
        began = trio.current_time()
        await limit.wait(PART, peer, PART)
        seconds.append(trio.current_time() - began)
    assert seconds == pytest.approx([0, 1, 9, 10, 1])
