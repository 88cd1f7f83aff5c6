"""A site that has published its update, and restarts without its key, counts once in that round."""

import re
from dataclasses import replace

import pytest

from tests.virtual.cases import PATIENCE, Case, Fault
from tests.virtual.ledger import samples_of

pytestmark = pytest.mark.slow

SWARM = {"federate.mode": "swarm"}
DEADLINE = {"bittorrent.timeout": 120}
PATIENT = {PATIENCE: 600}
SETTINGS = {
    "reduce": PATIENT,
    "swarm": PATIENT | SWARM,
    "overlap": PATIENT | {"federate.overlap": True},
    "short rounds": {},
    "deadline": DEADLINE,
    "ring": DEADLINE | {"topology.type": "ring"},
}


def restart_case(trainings, settings, round=2):
    """Return a case in which the second site restarts while it waits for the last."""
    fault = Fault("kill", 1, round, "waiting", 6, 4, has_new_key=True)
    return Case(trainings, round + 1, (fault,), uses_init=False, settings=settings, values=4096)


def keys_with_update(log, round):
    """Return the keys under which the second site has published for a round."""
    pattern = rf"ManifestSeen\(owner='(\w+)', round={round},.* num_samples={samples_of(1)},"
    return set(re.findall(pattern, log))


@pytest.mark.parametrize("name", SETTINGS)
def test_a_site_with_two_updates_counts_once(name, provoke):
    round = 1 if name == "overlap" else 2
    case = restart_case((2, 2, 25), SETTINGS[name], round)
    outcome = provoke(case, lambda log: len(keys_with_update(log, round)) == 2)
    assert not outcome.problems
    log = "\n".join(outcome.log)
    assert "the average lacks" not in log
    assert re.search(r" s1 .*this peer's update has counted in \d+ of", log)
    assert (":repeated" in log) == ("has counted in 0 of" in log)


@pytest.mark.parametrize("phase", ["training", "waiting"])
def test_the_old_key_of_a_restarted_site_is_no_fault_in_the_table(phase, run):
    fault = Fault("kill", 1, 2, phase, 1, 15, has_new_key=True)
    outcome = run(Case((8, 8, 12), 6, (fault,), uses_init=False, values=4096))
    assert not outcome.problems
    tables = "\n".join(line for line in outcome.log if " s0 SitesChanged" in line)
    assert re.findall(r"state='(silent|replaced)'", tables)[-1] == "replaced"


def test_a_site_that_returns_in_another_group_publishes_no_second_update(provoke):
    def has_changed_group(log):
        groups = set(re.findall(r" s1 ROUND \d: .* group (\d)", log))
        return len(groups) == 2 and keys_with_update(log, 2)

    case = restart_case((2, 2, 2, 2, 25), {"topology.group_size": 3})
    outcome = provoke(case, has_changed_group)
    assert not outcome.problems
    assert len(keys_with_update("\n".join(outcome.log), 2)) == 1


def test_a_site_that_returns_to_a_group_of_its_own_holds_up_no_round(provoke):
    def is_alone_in_its_group(log):
        found = re.findall(r" (s\d) ROUND 1: .* group (\d)", log)
        groups = [group for _, group in found]
        return groups.count(dict(found).get("s1")) == 1 and " s1 RoundStarted(round=2" in log

    case = restart_case((2, 2, 2, 2, 25), {"topology.group_size": 3})
    outcome = provoke(replace(case, seed=19), is_alone_in_its_group)
    assert not outcome.problems
    assert outcome.seconds < 200


def test_with_overlap_a_round_that_turns_out_long_does_not_wait_for_the_old_key(provoke):
    case = restart_case((2, 2, 70), {"federate.overlap": True}, round=1)
    outcome = provoke(case, lambda log: len(keys_with_update(log, 1)) == 2)
    assert not outcome.problems
    assert outcome.seconds < 3 * 70


def test_a_site_without_a_model_downloads_no_updates_first(run):
    fault = Fault("interrupt", 1, 3, "training", 0.5, 2, has_new_key=True)
    settings = {"federate.mode": "swarm", "bittorrent.timeout": 10}
    outcome = run(Case((1, 1), 3, (fault,), uses_init=False, settings=settings, is_strict=True))
    log = "\n".join(outcome.log)
    print(log)
    assert not outcome.problems
    while_joining = log.partition("FAULT is over")[2].partition("s1 RoundStarted")[0]
    assert "s1 ManifestSeen" in while_joining
    assert "s1 ChunkReceived" not in while_joining
