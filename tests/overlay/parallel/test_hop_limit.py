"""The further connections of a hop hold back only while a slow link is full."""

import math

import pytest

from p2pfl_torrent.overlay.parallel.hop_limit import HopLimit


@pytest.mark.parametrize(
    ("rate", "pings", "max_bytes"),
    [
        (1e6, [0.5] * 10, 150_000),
        (1e7, [0.5] * 10, math.inf),
        (1e6, [0.1] * 9 + [0.5], math.inf),
        (1e6, [0.5] * 10 + [0.1] * 5, math.inf),
    ],
    ids=["a full link", "a fast link", "one late ping", "a link that has room again"],
)
def test_the_limit_follows_the_pings(rate, pings, max_bytes):
    limit = HopLimit()
    for ping in pings:
        limit.record(rate, ping, round_trip=0.1)
    assert limit.max_bytes == pytest.approx(max_bytes)
