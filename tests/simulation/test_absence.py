"""A site that is away costs time, and that only once."""

import random
from dataclasses import dataclass, replace

import pytest

from p2pfl_torrent.cli.named_sites import SITE_TIMEOUTS
from p2pfl_torrent.core.exchange.exchange_events import Tick
from p2pfl_torrent.core.membership.statements import Farewell
from p2pfl_torrent.core.user_events import WaitingForAbsent
from p2pfl_torrent.runlog.history.event_text import describe_event
from simulation.fault_injector import Fault
from simulation.scenarios import Scenario
from simulation.simulated_run import Case, SimulatedRun

MINUTE, HOUR = 60, 3600
TRAINING = 5 * MINUTE  # of the largest site
LARGE, SMALL, THIRD, FOURTH = "p000", "p001", "p002", "p003"
MODES = {
    "auto": {},
    "swarm": {"mode": "swarm"},
    "neighbour": {"mode": "neighbour", "peers": 6},
    "groups": {"mode": "reduce", "group_size": 3, "peers": 6},
    "sampling": {"changes": {"federate.sample": 3}, "peers": 4},
    "secure": {"secure_sums": True},
    "sums": {"makes_sums": True},
    "two": {"peers": 2},
}


@dataclass(frozen=True)
class Sites(Case):
    training: float = TRAINING
    spread: float = 10

    def conditions(self):
        seconds = self.training
        return Scenario(
            "", rate=(1e6, 1e6), training=(seconds, seconds), window=None, spread=self.spread
        )


class Consortium:
    """A run in which the test causes the faults."""

    def __init__(self, peers=3, rounds=3, mode="auto", **options):
        self.run = SimulatedRun(Sites("calm", peers, rounds, 0, (), mode, chunks=2, **options))
        self.network, self.rounds = self.run.network, rounds
        self.run.checker.open_faults += 1
        self.run.checker.conditions_changed()
        self.closed, self.closed_at = {}, {}  # by peer and round, of all processes

    def __getitem__(self, peer):
        return self.network.process(peer)

    def wait(self, seconds):
        self.network.run(seconds)
        for peer, node in self.network.nodes.items():
            self.closed.setdefault(peer, {}).update(node.closed)
            self.closed_at.setdefault(peer, {}).update(node.closed_at)

    def wait_until(self, condition, limit=3 * HOUR):
        limit += self.network.now
        while not condition():
            assert self.network.now < limit
            self.wait(5)

    def reach(self, round, seconds):
        self.wait(5)
        self.wait_until(lambda: self[SMALL].round == round)
        self.wait(seconds)

    def finish(self):
        self.wait(5)
        self.wait_until(lambda: all(each.has_finished for each in self.network.running()))
        return {each.name: each.life.base_hash for each in self.network.running()}

    def lose(self, peer, how="kill"):
        self.network.wake()
        if how == "kill":
            self.network.kill(peer)
        elif how == "cut":
            self.network.partition([peer])
        else:
            self[peer].membership.farewell = Farewell(how)
            self[peer].leave()

    def bring_back(self, peer):
        self.network.wake()
        self.run.start(peer) if self[peer].killed else self.network.heal()

    def interrupt(self, peer, seconds, how="kill"):
        self.lose(peer, how)
        self.wait(seconds)
        self.bring_back(peer)

    def go_on(self, *peers):
        for peer in peers:
            pace = self[peer].life.pace
            pace.go_on(None)
            self.network.feed(peer, Tick())

    def rounds_with(self, site, seen_by=SMALL):
        return [
            round
            for round, close in self.closed[seen_by].items()
            if any(c.manifest.owner == site and c.status == "complete" for c in close.contributions)
        ]


@pytest.mark.thorough
@pytest.mark.parametrize("how", ["kill", "cut", pytest.param("stopped", marks=pytest.mark.slow)])
@pytest.mark.parametrize("round", [pytest.param(1, marks=pytest.mark.slow), 2])
@pytest.mark.parametrize("mode", MODES)
def test_a_site_that_returns_has_cost_only_time(mode, round, how):
    sites, calm = (Consortium(rounds=2, **MODES[mode]) for _ in range(2))
    sites.reach(round, 4 * MINUTE)
    sites.interrupt(LARGE, 6 * MINUTE, how)
    assert sites.finish() == calm.finish()
    assert sites.network.now < calm.network.now + 11 * MINUTE


@pytest.mark.thorough
@pytest.mark.parametrize("how", ["kill", "cut", "error"])
@pytest.mark.parametrize("mode", ["auto", "swarm", "secure"])
def test_a_site_that_has_trained_already_counts_too(mode, how):
    sites, calm = (Consortium(**MODES[mode]) for _ in range(2))
    sites.reach(2, 4 * MINUTE)
    sites.interrupt(SMALL, 9 * MINUTE, how)
    assert sites.finish() == calm.finish()


@pytest.mark.parametrize("how", ["kill", "cut"])
def test_with_overlap_a_site_counts_in_every_round(how):
    sites = Consortium(changes={"federate.overlap": True})
    sites.reach(2, 4 * MINUTE)
    sites.interrupt(LARGE, 6 * MINUTE, how)
    assert len(set(sites.finish().values())) == 1
    assert sites.rounds_with(LARGE) == [1, 2, 3]


@pytest.mark.parametrize("how", ["kill", "cut"])
@pytest.mark.parametrize("round", [1, 2])
def test_a_site_counts_that_has_closed_its_round_before_the_others(round, how):
    sites, calm = (Consortium(rounds=2, mode="swarm") for _ in range(2))
    sites.reach(round, 4 * MINUTE)
    while not (closed := [each for each in (LARGE, SMALL) if round in sites[each].closed]):
        sites.wait(0.001)
    [first] = closed
    sites.interrupt(first, MINUTE, how)
    assert sites.finish() == calm.finish()


@pytest.mark.thorough
def test_two_halves_wait_for_each_other():
    sites = Consortium(4)
    sites.reach(2, MINUTE)
    sites.network.wake()
    sites.network.partition([LARGE, FOURTH])
    sites.wait(12 * MINUTE)
    sites.bring_back(LARGE)
    assert sites.finish() == Consortium(4).finish()


@pytest.mark.parametrize(("given", "patience"), [(None, 3 * TRAINING), (2000, 2000), (0, 0)])
@pytest.mark.parametrize("mode", ["auto", "swarm"])
def test_a_site_that_stays_away_costs_the_patience_once(mode, given, patience):
    sites = Consortium(mode=mode, absence_timeout=given)
    sites.reach(2, 4 * MINUTE)
    lost_at = sites.network.now
    sites.lose(LARGE)
    sites.finish()
    closed_at = sites.closed_at[SMALL]
    assert patience <= closed_at[2] - lost_at < patience + 30
    assert closed_at[3] - closed_at[2] < TRAINING


@pytest.mark.parametrize("mode", [mode for mode in MODES if mode != "sampling"])
def test_short_rounds_wait_for_a_site_that_is_back_within_a_minute(mode):
    sites = Consortium(training=20, **MODES[mode])
    sites.reach(2, 5)
    sites.lose(LARGE)
    sites.wait(45)
    sites.bring_back(LARGE)
    assert sites.finish() == Consortium(training=20, **MODES[mode]).finish()


@pytest.mark.parametrize("mode", ["auto", "swarm"])
def test_short_rounds_go_on_after_a_minute(mode):
    sites = Consortium(mode=mode, training=20)
    sites.reach(2, 5)
    lost_at = sites.network.now
    sites.lose(LARGE)
    sites.finish()
    closed_at = sites.closed_at[SMALL]
    assert MINUTE <= closed_at[2] - lost_at < MINUTE + 30
    assert closed_at[3] - closed_at[2] < 30


@pytest.mark.parametrize("restarted", [[THIRD], [SMALL, THIRD]])
def test_restarts_of_others_do_not_renew_the_patience(restarted):
    sites = Consortium(absence_timeout=2000, changes={"federate.join_timeout": 24 * HOUR})
    sites.reach(2, 4 * MINUTE)
    lost_at = sites.network.now
    sites.lose(LARGE)
    sites.wait(1000)
    for action in sites.lose, sites.bring_back:
        for peer in restarted:
            action(peer)
        sites.wait(10)
    sites.finish()
    assert 2000 < sites.closed_at[SMALL][2] - lost_at < 2000 + TRAINING


@pytest.mark.thorough
@pytest.mark.parametrize("down", [3, 40])
def test_a_site_that_keeps_crashing_costs_the_patience_once_and_counts_when_mended(down):
    sites = Consortium(rounds=40)
    sites.reach(2, 4 * MINUTE)
    lost_at = sites.network.now
    while sites[SMALL].round < 8:
        assert sites.network.now < 2 * HOUR
        sites.interrupt(LARGE, down)
        sites.wait(4 * MINUTE)
    closed_at = sites.closed_at[SMALL]
    assert closed_at[2] - lost_at < 4 * TRAINING
    third = sites[THIRD].life.activity.usual_seconds
    assert closed_at[7] - closed_at[2] < 5 * (third + 5)
    sites.wait_until(lambda: len(sites.rounds_with(LARGE)) == 3, limit=4 * TRAINING)


@pytest.mark.thorough
def test_an_outage_does_not_use_up_the_patience_with_other_sites():
    sites = Consortium(training=20 * MINUTE, absence_timeout=600)
    sites.reach(2, MINUTE)
    sites.interrupt(SMALL, 45, "cut")
    sites.wait(15 * MINUTE)
    sites.interrupt(LARGE, 5 * MINUTE)
    sites.finish()
    assert sites.rounds_with(LARGE) == [1, 2, 3]


@pytest.mark.thorough
def test_counting_in_a_round_renews_the_patience():
    sites = Consortium(absence_timeout=600)
    for round in 1, 2, 3:
        sites.reach(round, MINUTE)
        sites.interrupt(LARGE, 550)
    sites.finish()
    assert sites.rounds_with(LARGE) == [1, 2, 3]


@pytest.mark.thorough
def test_a_site_that_returns_after_the_patience_is_awaited_again():
    sites = Consortium(rounds=6, absence_timeout=100)
    sites.reach(2, 4 * MINUTE)
    sites.interrupt(LARGE, 120)
    sites.finish()
    assert sites.rounds_with(LARGE) == [1, 4, 5, 6]


@pytest.mark.parametrize("how", ["ended", "budget"])
def test_a_site_that_leaves_on_purpose_costs_nothing(how):
    sites = Consortium(absence_timeout=HOUR)
    sites.reach(2, 4 * MINUTE)
    sites.lose(LARGE, how)
    sites.wait(5)
    assert sites[SMALL].round == 3


@pytest.mark.parametrize("down", [1, 200])
def test_a_newcomer_without_a_state_directory_takes_the_vacant_place(down):
    sites = Consortium(absence_timeout=HOUR)
    sites.reach(2, 4 * MINUTE)
    sites.lose(LARGE)
    sites.wait(down)
    sites.network.wake()
    sites.run.start(sites.run.add_peer())
    sites[FOURTH].life.activity.has_temporary_key = True
    sites.finish()
    assert sites.rounds_with(FOURTH) == [2, 3]
    assert sites.network.now < HOUR / 2


@pytest.mark.thorough
def test_another_newcomer_waits_with_the_members():
    sites = Consortium(absence_timeout=HOUR)
    sites.reach(2, 4 * MINUTE)
    sites.lose(LARGE)
    sites.wait(MINUTE)
    sites.run.start(sites.run.add_peer())
    sites.wait(HOUR / 2)
    assert sites[FOURTH].round == 2
    sites.bring_back(LARGE)
    assert len(set(sites.finish().values())) == 1
    assert sites.rounds_with(LARGE) == [1, 2, 3]


@pytest.mark.parametrize("training", [5, TRAINING])
def test_all_sites_go_on_when_half_of_them_want_to(training):
    sites = Consortium(4, training=training, absence_timeout=HOUR)
    sites.reach(1, 0)
    sites.lose(LARGE)
    sites.wait(2 * TRAINING)
    sites.go_on(THIRD)
    sites.wait(20 * MINUTE)
    assert sites[THIRD].round == 1
    sites.go_on(FOURTH)
    sites.wait(15)
    assert sites[SMALL].round >= 2


def test_those_that_wait_learn_for_whom_why_and_until_when():
    sites = Consortium(absence_timeout=HOUR)
    sites.reach(2, MINUTE)
    sites[SMALL].life.wait_reports.go_on_file = "state/go-on"
    sites.lose(LARGE, "stopped")
    sites.wait(MINUTE)
    (event,) = (each for each in sites[SMALL].events if isinstance(each, WaitingForAbsent))
    assert HOUR - 6 < event.in_seconds <= HOUR
    assert describe_event(replace(event, in_seconds=600), str).startswith(
        "round 2: waits up to 10 min for p000 (was stopped). To go on now, create the file "
        "state/go-on here"
    )


@pytest.mark.parametrize("peers", [2, 3])
def test_a_small_swarm_gets_its_faults_or_reports_them(peers):
    crash, gone = Fault(6.0, "crash", 0.5, 5.0), Fault(7.0, "gone", 0.5, 0.0)
    calm, hit = (SimulatedRun(Case("churn", peers, 3, 0, f)).run() for f in ((), (crash, gone)))
    assert (hit.violation, hit.skipped) == ("", (gone,))
    assert hit.trace_hash != calm.trace_hash


@pytest.mark.slow
@pytest.mark.parametrize("secure_sums", [False, True])
def test_every_site_counts_in_a_study_of_two_days(secure_sums):
    settings = {**SITE_TIMEOUTS, **({} if secure_sums else {"federate.min_members": 5})}
    sites = Consortium(
        8, 20, training=2 * HOUR, spread=28, secure_sums=secure_sums, changes=settings
    )
    rng, names = random.Random(0), [f"p{number:03}" for number in range(8)]
    outages, restarts = rng.choices(range(1, 21), k=30), rng.sample(range(1, 21), 6)
    for round in range(1, 21):
        sites.reach(round, rng.uniform(10, 200))  # all sites still train
        if round == restarts[0]:
            sites.interrupt(LARGE, 12 * HOUR)
        elif round in restarts:
            sites.interrupt(rng.choice(names), 6 * MINUTE)
        ends_at = sites[LARGE].machine.state.opened_at + 2 * HOUR
        for left in reversed(range(outages.count(round))):
            # A round's last outage is close to its exchange.
            last = ends_at - sites.network.now - rng.uniform(0, 300)
            sites.wait(max(30, rng.uniform(30, 600) if left else last))
            sites.interrupt(rng.choice(names), rng.uniform(10, 600), "cut")
    assert len(set(sites.finish().values())) == 1
    for site in names:
        assert all(sites.rounds_with(site, other) == list(range(1, 21)) for other in names)
