"""What a peer concludes about its uplink from the timings of its receivers."""

from dataclasses import replace

import pytest

from p2pfl_torrent.core.adaptation.lead_rules import seconds_to_spread
from p2pfl_torrent.core.adaptation.observations import Burst, Observations
from p2pfl_torrent.core.adaptation.uplink_rules import choose_uplink, estimate_uplink
from p2pfl_torrent.core.model.chunking import cut_evenly
from p2pfl_torrent.core.model.compression import Compression
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec

LAYOUT = cut_evenly(ModelSpec((TensorSpec("w", "F32", (50, 50)),)), num_chunks=1, block_size=1024)
TOGETHER = [Burst(size=1000, seconds=10, ended=10)] * 4


def seen(bursts, **observed):
    return Observations(bursts={"a": bursts}, **observed)


@pytest.mark.parametrize(
    "bursts",
    [
        TOGETHER,
        [Burst(1000, 2.5, 60 * k) for k in range(4)],
        [*TOGETHER, Burst(1000, 1000, 1000)],
        [Burst(3000, 10, 10), Burst(1000, 0.001, 0.001)],
    ],
    ids=["together", "with pauses", "a slow downlink", "a member at the same site"],
)
def test_the_uplink_is_the_rate_while_it_was_the_limit(bursts):
    assert estimate_uplink(seen(bursts), uploaded=5000) == pytest.approx(400, abs=1)


def test_timings_of_a_minority_of_the_bytes_show_nothing():
    assert estimate_uplink(seen(TOGETHER), uploaded=20_000) == estimate_uplink(seen([]), 0) == 0


@pytest.mark.parametrize(
    ("observed", "expected"),
    [
        ({"uplink": 2000}, 2000),
        ({"uplink": 400}, 400),
        ({"uplink": 900}, None),
        ({"uplink": 400, "exchange_seconds": 99}, None),
        ({"uplink": 9000}, 5000),
        ({"uplink": 9000, "lowered_in": 3}, 4000),
        ({"uplink": 2000, "lowered_in": 3}, 2000),
    ],
    ids=["faster", "slower", "noise", "mostly idle", "very fast", "a short burst", "recovered"],
)
def test_which_observations_change_the_reported_rate(observed, expected):
    choice = choose_uplink(seen(TOGETHER, **observed), LAYOUT, reported=1000, round=5)

    assert (choice and choice.value) == expected


@pytest.mark.parametrize(("others", "expected"), [(500, 2000), (4000, 8000), (8000, 9000)])
def test_one_estimate_does_not_give_a_member_all_of_few_chunks(others, expected):
    observed = seen(TOGETHER, uplink=9000, uplinks={"own": 1000, "b": others, "c": others})
    choice = choose_uplink(observed, replace(LAYOUT, coarse_cut=3), reported=1000, round=5)

    assert choice.value == expected


@pytest.mark.parametrize(
    ("bursts", "expected"),
    [
        ({"slow": [Burst(1000, 10, 10)], "slow too": [Burst(1000, 10, 10)]}, None),
        ({"slow": [Burst(1000, 20, 20)], "slow too": [Burst(1000, 20, 20)]}, 100),
        ({"slow": [Burst(1000, 20, 20)], "fast": []}, None),
        ({"slow": [Burst(1000, 20, 20)], "fast": [Burst(1000, 20, 20)]}, 100),
    ],
    ids=["at their own rates", "far below those", "a fast one has not waited", "it has"],
)
def test_slow_receivers_do_not_lower_the_rate_of_a_fast_member(bursts, expected):
    observed = Observations(bursts=bursts, uplinks={"slow": 100, "slow too": 100, "fast": 1000})
    observed.uplink = estimate_uplink(observed, uploaded=2000)
    choice = choose_uplink(observed, LAYOUT, reported=1000, round=5)

    assert (choice and choice.value) == expected


@pytest.mark.parametrize(
    ("size", "reported", "expected"),
    [(7000, 1500, 7000), (7000, 20_000, None), (500_000, 100_000, None)],
    ids=["after a jam", "no more than its bytes", "fast only for its first megabyte"],
)
def test_a_short_burst_raises_a_lowered_rate_only_to_what_it_proves(size, reported, expected):
    model = ModelSpec((TensorSpec("w", "F32", (1000, 1000)),))
    layout = cut_evenly(model, num_chunks=1, block_size=1024)
    observed = seen([Burst(size, 0.1, 1)], uplink=10 * size, lowered_in=3, exchange_seconds=5)
    choice = choose_uplink(observed, layout, reported, round=5)

    assert (choice and choice.value) == expected


@pytest.mark.parametrize(
    ("uplinks", "expected"),
    [
        ([10**6, 10**6, 10, 10], 3),
        ([10**6, 10**6, 10**6, 10], 9),
        ([10**6] * 4 + [10, 10], 9),
        ([10**6, 10], 9),
        ([100, 100, 1, 1], 9),
        ([], 9),
    ],
    ids=["half are slow", "one is", "a third", "two members", "slow leads", "none is known"],
)
def test_fast_leads_collect_longer_if_many_members_are_slow(uplinks, expected):
    layered = replace(LAYOUT, compression=Compression("progressive"), num_layers=7)
    assert seconds_to_spread(9, uplinks, layered) == pytest.approx(expected)
    assert seconds_to_spread(9, uplinks, LAYOUT) == 9
