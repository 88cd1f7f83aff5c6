"""With secure sums and a deadline, the outage of a site that a sum needs costs only time."""

import re

import pytest

from tests.virtual.cases import Case, Fault, Link

pytestmark = pytest.mark.slow
SETTINGS = {"federate.secure_sums": True, "bittorrent.timeout": 10}


@pytest.fixture
def log_of(run):
    """A function that runs one round of three sites with a fault, and returns the log."""

    def log_of(fault, trainings=(3, 3, 3)):
        links = (Link(),) * 3
        outcome = run(Case(trainings, 1, (fault,), settings=SETTINGS, links=links, is_strict=True))
        log = "\n".join(outcome.log)
        print(log)
        assert not outcome.problems
        return log

    return log_of


@pytest.mark.parametrize(
    ("phase", "delay", "seconds"),
    [
        pytest.param("training", 1, 40, id="before dealing", marks=pytest.mark.first_level),
        pytest.param("training", 2.5, 4, id="too short to be noticed"),
        # The steps from dealing to opening take a round trip each, which is 0.08 s.
        *(pytest.param("transfer", step / 10, 40, id=f"step {step}") for step in range(1, 8)),
    ],
)
def test_the_round_counts(phase, delay, seconds, log_of):
    log = log_of(Fault("outage", 2, 1, phase, delay, seconds))
    rounds = re.findall(r" ROUND 1: .*", log)
    assert [each.count(":complete") for each in rounds] == [3, 3, 3]


def test_a_site_that_cannot_mask_its_update_does_not_blame_num_samples(log_of):
    log = log_of(Fault("kill", 2, 1, "training", 3, 2), trainings=(1, 1, 5))
    [warning] = re.findall(r"s2 WarningIssued\(topic='too few with data.*", log)
    assert "this site could not mask its update" in warning
    assert "num_samples" not in warning
