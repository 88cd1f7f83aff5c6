"""A site that returns from an outage learns whether its training of the missed round is kept."""

import re

import pytest

from p2pfl_torrent.peer.outputs.round_warnings import CARRIED_OVER
from tests.virtual.cases import Fault, Link, unattended_case

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("seconds", "is_kept"), [(95, True), (160, False)])
def test_only_a_recent_change_is_carried_over(seconds, is_kept, run):
    outage = Fault("outage", site=2, round=2, phase="training", delay=1, seconds=seconds)
    case = unattended_case((20, 20, 20), (Link(),) * 3, rounds=10, faults=(outage,))
    outcome = run(case)
    log = "\n".join(outcome.log)
    assert not outcome.problems
    [warning] = re.findall(r"did not wait for this peer, which had been away.*", log)
    assert (CARRIED_OVER in warning) is is_kept
