"""A site whose uplink cannot carry an update by the deadline delivers a part of each new one."""

import re

import pytest

from tests.virtual.deadline_cases import SlowLink, slow_links_case
from tests.virtual.ledger import TENSORS
from tests.virtual.outcome_names import FORKS

pytestmark = pytest.mark.slow

MODEL_BYTES = 200_000
DEADLINE = 4
RATE = 0.4 * MODEL_BYTES / DEADLINE
ROUNDS = 8
STEADY = range(6, ROUNDS + 1)


@pytest.mark.parametrize(
    ("topology", "sites", "announcements"), [("full", 7, "streams"), ("ring", 6, "pubsub")]
)
def test_the_fast_sites_average_the_same_part_of_each_update(topology, sites, announcements, run):
    settings = {
        "federate.mode": "swarm",
        "topology.type": topology,
        "bittorrent.timeout": DEADLINE,
        "bittorrent.announcements": announcements,
        "chunk.compression": "none",
        "chunk.num_chunks": 20,
        "chunk.architecture": "uniform",
    }
    fast = sites - 1
    case = slow_links_case(
        (1,) * sites,
        rounds=ROUNDS,
        settings=settings,
        values=MODEL_BYTES // (4 * len(TENSORS)),
        rate=12e6,
        slow_links=(SlowLink(fast, RATE, 1, None, is_uplink_only=True),),
    )
    outcome = run(case)
    log = "\n".join(outcome.log)
    print(log)
    assert not outcome.problems
    for round in STEADY:
        ends = re.findall(
            rf"s[0-{fast - 1}] ROUND {round}: \w+ after \S+ s, model (\w+), (.*)", log
        )
        assert len(ends) == fast
        assert len({model for model, _ in ends}) == 1
        assert all(f"s{fast}:partial" in owners for _, owners in ends)
    assert outcome.figures[FORKS] == 0
