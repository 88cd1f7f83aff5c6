"""What a peer of a healthy swarm may write to its sockets, with a model of 150 kB.

Each limit is a fifth above the mean peer's count. If a change exceeds one, find the message that it
has added. If a change saves much, lower the limit.
"""

from __future__ import annotations

import pytest

from tests.virtual.healthy_cases import HealthyCase, HealthySite
from tests.virtual.runner import open_runner

pytestmark = [pytest.mark.slow, pytest.mark.first_level]
PHASES = ("joining", "round 2", "leaving")
SITE = HealthySite(training=10, rates=(40_000,) * 3)
FLEETS = {
    "reduce": (10, {}),
    "mesh": (6, {"topology.type": "mesh", "bittorrent.timeout": 30}),
    "neighbour": (10, {"federate.mode": "neighbour", "topology.type": "ring"}),
}
BUDGETS = {  # bytes and writes in each phase
    "reduce": ((148_000, 630), (84_000, 246), (57_000, 398)),
    "mesh": ((31_500, 228), (121_000, 193), (45_500, 252)),
    "neighbour": ((56_000, 328), (384_000, 224), (89_000, 277)),
}


@pytest.fixture(scope="module")
def run():
    with open_runner() as run:
        yield run


@pytest.mark.parametrize("fleet", FLEETS)
def test_a_fleet_keeps_its_budget(fleet, run):
    count, settings = FLEETS[fleet]
    outcome = run(HealthyCase((SITE,) * count, settings))
    print(outcome.figures)
    assert not outcome.problems
    for phase, (size, writes) in zip(PHASES, BUDGETS[fleet], strict=True):
        assert outcome.figures[f"{phase} bytes"] <= size
        assert outcome.figures[f"{phase} writes"] <= writes
