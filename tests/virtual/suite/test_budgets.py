"""What a peer of a healthy swarm may write to its sockets, with a model of 150 kB.

Each limit is a fifth above the mean peer's count. If a change exceeds one, find the message that it
has added. If a change saves much, lower the limit.
"""

from __future__ import annotations

import pytest

from tests.virtual.healthy_cases import HealthyCase, HealthySite

pytestmark = [pytest.mark.slow, pytest.mark.first_level]
PHASES = ("joining", "round 2", "leaving")
SITE = HealthySite(training=10, rates=(40_000,) * 3)
FLEETS = {
    "reduce": (10, {}),
    "mesh": (6, {"topology.type": "mesh", "bittorrent.timeout": 30}),
    "neighbour": (10, {"federate.mode": "neighbour", "topology.type": "ring"}),
}
BUDGETS = {  # bytes and writes in each phase
    "reduce": ((136_000, 619), (83_000, 233), (52_000, 395)),
    "mesh": ((30_500, 225), (110_000, 173), (42_000, 245)),
    "neighbour": ((56_500, 328), (388_000, 289), (53_000, 222)),
}


@pytest.mark.parametrize("fleet", FLEETS)
def test_a_fleet_keeps_its_budget(fleet, run):
    count, settings = FLEETS[fleet]
    outcome = run(HealthyCase((SITE,) * count, settings))
    print(outcome.figures)
    assert not outcome.problems
    for phase, (size, writes) in zip(PHASES, BUDGETS[fleet], strict=True):
        assert outcome.figures[f"{phase} bytes"] <= size
        assert outcome.figures[f"{phase} writes"] <= writes
