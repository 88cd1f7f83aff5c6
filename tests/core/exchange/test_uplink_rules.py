"""What a peer concludes about its uplink from the timings of its receivers."""

import pytest

from p2pfl_torrent.core.adaptation.observations import Burst, Observations
from p2pfl_torrent.core.adaptation.rules import choose_uplink, estimate_uplink
from p2pfl_torrent.core.model.chunking import cut_evenly
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec

LAYOUT = cut_evenly(ModelSpec((TensorSpec("w", "F32", (50, 50)),)), num_chunks=1, block_size=1024)
TOGETHER = [Burst(size=1000, seconds=10, ended=10)] * 4


def seen(bursts, last_uplink=0):
    return Observations(bursts={"a": bursts}, last_uplink=last_uplink)


@pytest.mark.parametrize(
    "bursts",
    [
        TOGETHER,
        [Burst(1000, 2.5, 60 * k) for k in range(4)],
        [*TOGETHER, Burst(1000, 1000, 1000)],
        [*TOGETHER, Burst(1000, 0.001, 0.001)],
    ],
    ids=["together", "with pauses", "a slow downlink", "a member at the same site"],
)
def test_the_uplink_is_the_rate_of_most_bytes(bursts):
    assert estimate_uplink(seen(bursts), untimed=0) == pytest.approx(400, abs=1)


def test_timings_of_a_minority_of_the_bytes_show_nothing():
    assert estimate_uplink(seen(TOGETHER), untimed=4000) == estimate_uplink(seen([]), 0) == 0


@pytest.mark.parametrize(
    ("reported", "last", "exchange_seconds", "expected"),
    [
        (100, 0, 99, 400),
        (900, 0, 12, 400),
        (450, 0, 12, 450),
        (900, 0, 99, 900),
        (900, 900, 12, 900),
    ],
    ids=["faster", "slower", "noise", "mostly idle", "a single slow round"],
)
def test_which_observations_change_the_reported_rate(reported, last, exchange_seconds, expected):
    choice = choose_uplink(seen(TOGETHER, last), LAYOUT, reported, 400, exchange_seconds)

    assert (choice.value if choice else reported) == expected
