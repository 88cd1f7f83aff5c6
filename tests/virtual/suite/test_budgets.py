"""What a healthy swarm with a model of 150 kB may cost in each phase.

Each limit is about a fifth above today's count. If a change exceeds one, find the message or the
wait that it has added. If a change saves much, lower the limit.
"""

from __future__ import annotations

from typing import NamedTuple

import pytest

from tests.virtual.healthy_cases import HealthyCase, HealthySite


class Budget(NamedTuple):
    """What the mean peer and the busiest write to their sockets, and the slowest peer's time."""

    mean_bytes: int
    mean_writes: int
    most_bytes: int
    seconds: float


pytestmark = [pytest.mark.slow, pytest.mark.first_level]
SITE = HealthySite(training=10, rates=(40_000,) * 3)
DEVICE = HealthySite(training=2, rates=(62_500,) * 3)
FLEETS = {
    "reduce": HealthyCase((SITE,) * 10),
    "mesh": HealthyCase((SITE,) * 6, {"topology.type": "mesh", "bittorrent.timeout": 30}),
    "neighbour": HealthyCase((SITE,) * 10, {"federate.mode": "neighbour", "topology.type": "ring"}),
    "sixteen": HealthyCase((DEVICE,) * 16),
}
BUDGETS = {  # round 3 is the last, which is exact unless a deadline prevents that
    "reduce": {
        "joining": Budget(136_000, 619, 153_000, 7.9),
        "round 2": Budget(83_000, 233, 114_000, 3.7),
        "round 3": Budget(370_000, 449, 534_000, 19.2),
        "leaving": Budget(52_000, 395, 59_000, 3.6),
    },
    "mesh": {
        "joining": Budget(30_500, 225, 42_000, 3.6),
        "round 2": Budget(110_000, 173, 130_000, 4.0),
        "round 3": Budget(111_000, 175, 133_000, 4.7),
        "leaving": Budget(42_000, 245, 63_000, 3.5),
    },
    "neighbour": {
        "joining": Budget(56_500, 328, 87_000, 5.2),
        "round 2": Budget(388_000, 289, 416_000, 12.1),
        "round 3": Budget(387_000, 303, 432_000, 12.5),
        "leaving": Budget(53_000, 222, 94_000, 6.1),
    },
    "sixteen": {
        "joining": Budget(193_000, 835, 232_000, 8.2),
        "round 2": Budget(231_000, 298, 269_000, 9.1),
        "round 3": Budget(408_000, 395, 595_000, 14.2),
        "leaving": Budget(95_000, 540, 119_000, 3.8),
    },
}


@pytest.mark.parametrize("fleet", FLEETS)
def test_a_fleet_keeps_its_budget(fleet, run):
    outcome = run(FLEETS[fleet])
    print(outcome.figures)
    assert not outcome.problems
    for phase, budget in BUDGETS[fleet].items():
        for cost, limit in budget._asdict().items():
            assert outcome.figures[f"{phase} {cost}"] <= limit, f"{phase}, {cost}"
