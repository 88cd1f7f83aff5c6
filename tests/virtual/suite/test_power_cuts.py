"""Sites go on from what a power cut leaves on their disks, about as soon as after a kill."""

import re
from dataclasses import replace

import pytest

from tests.virtual.cases import Cut
from tests.virtual.power_cuts import SETTINGS, run_against_kill, run_uncut, uncut_case

pytestmark = pytest.mark.slow

PUBLISHES = r"SYNC (\d+): published.manifest"
LOST_UPDATE = "has lost files of its update"


@pytest.fixture
def cut_at(case_runner):
    """A function that cuts the power at the last sync that a pattern finds, and checks the run."""

    def cut_at(settings, pattern, *, hits_all, loss, sites=3, delay=0.001):
        syncs = re.findall(pattern, "\n".join(run_uncut(case_runner, settings, sites).log))
        cut = Cut(int(syncs[-1]), delay, hits_all, loss)
        outcome = run_against_kill(case_runner, replace(uncut_case(settings, sites), cut=cut))
        log = "\n".join(outcome.log)
        print(log)
        assert not outcome.missed
        assert not outcome.problems
        return log

    return cut_at


def test_no_site_forgets_a_finished_round(cut_at):
    log = cut_at("default", f"s0 {PUBLISHES}", hits_all=True, loss="everything")
    assert set(re.findall(r"PROGRAM: training, round (\d)", log.partition("FAULT")[2])) == {"3"}


@pytest.mark.parametrize("settings", SETTINGS)
def test_nobody_waits_for_an_update_that_its_owner_has_lost(settings, cut_at):
    log = cut_at(settings, f"s1 {PUBLISHES}", hits_all=False, loss="contents")
    assert re.findall(rf"(s\d) StorageChanged.*{LOST_UPDATE}", log) == ["s1"]


def test_a_kill_loses_no_update(cut_at):
    assert LOST_UPDATE not in cut_at("default", f"s1 {PUBLISHES}", hits_all=False, loss="nothing")


@pytest.mark.parametrize("settings", ["default", "secure sums"])
def test_sites_follow_the_only_one_that_has_finished_the_round(settings, cut_at):
    first_end = r"(?s)^(?:(?! ROUND 2:).)*SYNC (\d+): chunks.sqlite-wal\n"
    log = cut_at(settings, first_end, hits_all=True, loss="contents", sites=4)
    assert 0 < log.partition("FAULT")[0].count(" ROUND 2:") < 4
