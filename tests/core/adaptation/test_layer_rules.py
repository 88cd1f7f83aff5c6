"""Why an update has layers, and how long a lead waits for those of a slow member."""

import math

import pytest

from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.core.adaptation.average_rules import layers_end
from p2pfl_torrent.core.adaptation.observations import Arrival, ChunkArrivals, Observations
from p2pfl_torrent.core.adaptation.offer_rules import choose_layers, depth_worth_offering
from p2pfl_torrent.core.model.chunking import cut_evenly
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec

LAYOUT = cut_evenly(ModelSpec((TensorSpec("w", "F32", (50, 50)),)), num_chunks=1, block_size=1024)
BEGAN = 100.0


def arrival(first, last, depth=5):
    """Return an update whose first and last layers have taken these seconds."""
    return Arrival(None, (), LAYOUT.num_layers, BEGAN, BEGAN + first, BEGAN + last, depth)


def wait_for(slow, *, usual=0.1, training=0.0, coding=0.0):
    updates = [arrival(0.1, usual), arrival(0.1, usual), slow]
    chunk = ChunkArrivals(LAYOUT, updates, updates, training, is_last_round=False)
    return layers_end(chunk, Observations(coding_seconds=coding)) - BEGAN


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        ({}, 1),
        ({"usual": 4}, 6),
        ({"usual": 4, "training": 200}, 10),
        ({"usual": 4, "training": 200, "coding": 12}, 12),
    ],
    ids=["latency", "the other members", "the training", "the coding"],
)
def test_the_longest_allowance_counts(seconds, expected):
    assert wait_for(arrival(0.1, math.inf), **seconds) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("seconds", "expected"), [({}, 10), ({"training": 200}, 200), ({"usual": 8}, 12)], ids=str
)
def test_a_lead_waits_longer_for_the_fifth_layer(seconds, expected):
    assert wait_for(arrival(0.1, math.inf, depth=4), **seconds) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("others", "training", "is_limited"),
    [([100, 100], 0, True), ([3, 3], 0, False), ([100], 0, False), ([100, 100], 200, False)],
    ids=["far slower", "a little slower", "one of two", "a long training"],
)
def test_only_a_far_slower_owner_offers_five_layers(others, training, is_limited):
    layout = plan_layout(combine_sources({"federate.mode": "auto"}), LAYOUT.spec)
    uplink = layout.spec.nbytes / 100  # five layers take four seconds
    seen = Observations(uplinks=dict(enumerate(uplink * each for each in [1, *others])))
    assert depth_worth_offering(seen, layout, uplink, training) == 7  # only a probe is known
    seen.counted_depths = [5]
    depth = depth_worth_offering(seen, layout, uplink, training)
    assert depth == (5 if is_limited else 7)
    seen.uplink = int(100 * uplink)
    assert depth_worth_offering(seen, layout, uplink, training) == 7


def test_the_first_layer_is_always_awaited():
    assert wait_for(arrival(math.inf, math.inf)) == math.inf


def test_layers_that_were_held_up_together_may_follow_the_first():
    assert wait_for(arrival(4, math.inf)) == pytest.approx(4.5)


def test_the_wait_ends_when_all_layers_are_here():
    assert wait_for(arrival(0.1, 2), coding=12) == -math.inf


@pytest.mark.parametrize("was_slow", [False, True], ids=["after a restart", "slow"])
def test_exact_values_are_called_slow_only_if_that_was_measured(was_slow):
    seen = Observations(counted_depths=[EXACT], was_exact_slow=was_slow)
    assert ("or a late site" in choose_layers(seen, LAYOUT, 9, None).reason) == was_slow
