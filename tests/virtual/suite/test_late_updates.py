"""An update that is in time at some sites and late at others does not keep their models apart."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from tests.virtual.cases import SlowLink, with_holds, with_slow_machines
from tests.virtual.deadline_cases import deadline_case
from tests.virtual.suite.found_cases import FOUND_AT_DEADLINES

pytestmark = pytest.mark.slow

RING = {"topology.type": "ring", "bittorrent.timeout": 4, "bittorrent.fill": "last"}


@pytest.mark.parametrize("seed", [104193, 1, 3])
def test_a_site_that_takes_the_common_start_does_not_add_its_updates_again(seed, run):
    case = with_holds(deadline_case(4, (SlowLink(2, 2000, 1, 1),), RING, seed=104193))
    outcome = run(replace(case, seed=seed))
    log = "\n".join(outcome.log)
    print(log)
    assert (outcome.problems, outcome.exemptions) == ([], {})
    # The common model has the first update of s0, which the slow site gets only later.
    assert re.search(r"s2 ROUND 1: .* s0:missing", log)
    assert not re.search(r"s2 ROUND \d: .* s0:late", log)


@pytest.mark.parametrize("seed", [171004, 171008])
def test_a_slow_machine_does_not_split_the_healthy_sites(seed, run):
    """In one case, only some sites have a late update's base; in the other, it is just in time."""
    case = with_slow_machines(with_holds(FOUND_AT_DEADLINES[seed]))
    outcome = run(case)
    print(*outcome.log, sep="\n")
    assert outcome.problems == []
