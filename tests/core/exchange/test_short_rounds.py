"""When a slow site ends its round, and how much its update then weighs."""

import math

import pytest

from p2pfl_torrent.core.exchange.short_rounds import Steps, SwarmProgress, is_due, raised_weight

NOW = 1000.0


@pytest.mark.parametrize(
    ("min_work", "steps", "finished", "trainers", "facts", "expected"),
    [
        (0.1, (10, 100), 2, 4, {}, True),
        (0.1, (10, 100), 1, 2, {}, True),
        (0.1, (10, 100), 1, 3, {}, False),
        (0.1, (10, 100), 0, 1, {}, False),
        (0.1, (9, 100), 3, 4, {}, False),
        (0.07, (7, 100), 3, 4, {}, True),
        (0.1, (1, 5), 3, 4, {}, False),
        (0.1, (2, 5), 3, 4, {}, True),
        (0.1, (89, 100), 3, 4, {}, True),
        (0.1, (90, 100), 3, 4, {}, False),
        (0.1, (0, 0), 3, 4, {}, False),
        (0.1, (10, 100), 2, 3, {"awaits_absent": True}, False),
        (0.1, (90, 100), 3, 4, {"latest_end": NOW + 1}, False),
        (0.1, (90, 100), 3, 4, {"latest_end": NOW - 1}, True),
        (0.1, (10, 100), 2, 9, {"latest_end": NOW - 1}, True),
        (0.1, (9, 100), 3, 4, {"latest_end": NOW - 1}, False),
        (1.0, (99, 100), 3, 4, {"latest_end": NOW - 1}, False),
    ],
)
def test_when_a_round_is_due(min_work, steps, finished, trainers, facts, expected):
    swarm = SwarmProgress(1, trainers, (math.inf,) * finished, **facts)
    assert is_due(min_work, Steps(*steps), swarm, next_check=NOW) is expected


@pytest.mark.parametrize(("usual", "expected"), [(50, True), (70, False), (math.inf, False)])
def test_a_restarted_site_trains_as_long_as_the_others_usually_do(usual, expected):
    swarm = SwarmProgress(1, 2, (usual,))
    assert is_due(0.1, Steps(20, 100), swarm, next_check=NOW, resumed_for=60) is expected


@pytest.mark.parametrize(("samples", "weight"), [(0, 0), (100, 200), (800, 1000), (1001, 1001)])
def test_the_weight_rises_up_to_the_limit(samples, weight):
    assert raised_weight(samples, Steps(25, 100), limit=1000) == weight
