"""Rounds of minutes and hours on virtual time: who counts, and how long the others wait."""

from dataclasses import replace

import numpy as np
import pytest

from benchmarks.harness.learning_run import LearningRun
from p2pfl_torrent.config.chunk_plan import with_stages
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.exchange import round_clock, waiting
from p2pfl_torrent.core.model.chunking import cut_evenly
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec, model_hash
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.core.user_events import WaitingForWork
from p2pfl_torrent.runlog.history.event_text import describe_event
from simulation import Link, SharedLinks, SimulatedNetwork
from simulation.fault_injector import Fault
from simulation.run_settings import configure
from simulation.scenarios import SCENARIOS
from simulation.simulated_run import Case, SimulatedRun

MINUTE, HOUR = 60.0, 3600.0
SPEC = ModelSpec((TensorSpec("w", "F32", (512, 8)),))
SWARM, REDUCE = {"federate.mode": "swarm"}, {"federate.mode": "reduce"}
GROUPS = {**REDUCE, "topology.type": "groups", "topology.group_size": 3}
LAYERS = {**REDUCE, "chunk.compression": "progressive"}
DEADLINE = {"bittorrent.timeout": 10}


class Site:
    """Adds 1 to a column of its own in each training. The last duration is repeated."""

    def __init__(self, number, seconds):
        self.number, self.seconds, self.trainings = number, np.atleast_1d(seconds), 0

    def train(self, round, start):
        trained = np.array(start["w"])
        trained[:, self.number] += 1
        self.trainings += 1
        return {"w": trained}, 1

    def ranks(self, layout, trained, changes):
        return list(range(len(layout.chunks)))

    def training_seconds(self, round):
        return float(self.seconds[min(self.trainings, len(self.seconds) - 1)])


def swarm(seconds, settings, *, rounds=3, rate=1e6):
    sizes = {"federate.client_num": len(seconds), "federate.total_round_num": rounds}
    config = configure({"topology.type": "full", **sizes, **settings})
    layout = with_stages(config, cut_evenly(SPEC, num_chunks=4, block_size=512))
    start = {"w": np.zeros((512, 8), np.float32)}
    genesis = Genesis(swarm_terms(config, SPEC, layout), "run", "0", model_hash(SPEC, start).hex())
    sites = {str(number): Site(number, each) for number, each in enumerate(seconds)}
    links = SharedLinks(dict.fromkeys(sites, Link(rate, rate)))
    return LearningRun(
        lambda closed, missed: SimulatedNetwork(
            genesis=genesis, layout=layout, links=links, on_closed=closed, on_missed=missed
        ),
        sites,
        start,
    )


def rounds_with(site, node):
    """The rounds in which a site has counted, as a node has seen them."""
    return [
        round
        for round, close in node.closed.items()
        if any(each.manifest.owner == site for each in close.contributions)
    ]


def durations(run):
    return np.diff([0, *run.world.nodes["0"].closed_at.values()])


def assert_fedavg(run, rounds=3):
    count = len(run.models)
    for model in run.models.values():
        np.testing.assert_allclose(model["w"][:, :count], rounds / count, rtol=1e-5)


@pytest.mark.thorough
@pytest.mark.parametrize("settings", [SWARM, LAYERS, GROUPS, {**REDUCE, "federate.overlap": True}])
def test_every_site_counts_however_slow(settings):
    run = swarm([5, 100, 150, 200, 20 * MINUTE, 80 * MINUTE], settings)
    run.run()
    assert_fedavg(run)
    assert max(durations(run)) < 81 * MINUTE


@pytest.mark.thorough
@pytest.mark.parametrize("settings", [{}, {"bittorrent.timeout": 600}])
def test_equal_sites_may_train_for_hours(settings):
    run = swarm([2 * HOUR] * 3, {**REDUCE, **settings})
    run.run()
    assert_fedavg(run)


@pytest.mark.thorough
@pytest.mark.parametrize("settings", [SWARM, REDUCE])
def test_a_transfer_that_keeps_its_pace_is_not_cut_off(settings):
    run = swarm([1, 1, 1], settings, rounds=1, rate=15)
    run.run()
    assert_fedavg(run, rounds=1)
    assert durations(run)[0] > 20 * MINUTE


@pytest.mark.parametrize(
    "settings",
    [{"bittorrent.timeout": 600}, {"federate.quorum": 0.5}, {"federate.train_timeout": 3600}],
)
def test_a_key_that_is_set_to_its_default_is_a_deadline(settings):
    run = swarm([1, 1, 2 * HOUR], {**REDUCE, **settings}, rounds=1)
    run.run()
    assert rounds_with("2", run.world.nodes["0"]) == []
    assert 0 < durations(run)[0] - settings.get("federate.train_timeout", 0) <= 601


def test_those_that_wait_learn_for_whom_and_how_long():
    run = swarm([1, 30 * MINUTE], REDUCE, rounds=2)
    run.run()
    waits = [event for event in run.world.nodes["0"].events if isinstance(event, WaitingForWork)]
    assert [describe_event(event, "site {}".format) for event in waits] == [
        "round 1: waits up to 24 h for site 1 (still training); a slow machine can lower "
        "federate.min_work (docs/how-to/deadline.md)",
        "round 2: waits up to 23 h 59 min for site 1 (has trained for up to 30 min); a slow "
        "machine can lower federate.min_work (docs/how-to/deadline.md)",
    ]


@pytest.mark.parametrize(("usual", "cost"), [(5, 10 * MINUTE), (20 * MINUTE, HOUR)])
@pytest.mark.parametrize("settings", [SWARM, REDUCE])
def test_a_hang_costs_three_trainings_or_ten_minutes_once(settings, usual, cost):
    run = swarm([usual, usual, [usual, 3 * HOUR]], settings, rounds=4)
    run.run()
    lost = durations(run) - usual
    assert 0.9 * cost < lost[1] <= cost
    assert max(lost[2:]) < 2


def test_a_site_counts_again_after_a_hang():
    run = swarm([100, 100, [100, 1000, 100]], REDUCE, rounds=8)
    run.run()
    counted = rounds_with("2", run.world.nodes["0"])
    assert 2 not in counted
    assert counted[-2:] == [7, 8]


def test_a_long_validation_with_signs_of_work_is_no_hang():
    run = swarm([5, 5, [5, HOUR, 5]], REDUCE)
    for minute in range(0, 60, 5):
        run.world.at(minute * MINUTE, run.world.nodes["2"].life.activity.note_work)
    run.run()
    assert_fedavg(run)


@pytest.mark.thorough
@pytest.mark.parametrize("is_honest", [True, False])
def test_endless_work_is_believed_for_a_day_once(is_honest, monkeypatch):
    run = swarm([5, 5, 1.1 * waiting.MAX_WAIT], REDUCE)
    if not is_honest:
        monkeypatch.setattr(run.world.nodes["2"].life.activity, "_check_if_stuck", lambda now: None)
    run.run()
    first, *later = durations(run)
    assert abs(first - waiting.MAX_WAIT) < 11 * MINUTE
    assert max(later) < (10 if is_honest else 11 * MINUTE)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "settings",
    [SWARM, LAYERS, {**REDUCE, "federate.overlap": True}, {**REDUCE, "privacy.clip_norm": 1000.0}],
)
def test_with_a_deadline_each_training_of_a_slow_site_counts_once(settings):
    run = swarm([10, 10, 10, 72], {**settings, **DEADLINE}, rounds=16)
    published = []
    run.on_published = lambda peer, round: published.extend([round] if peer == "3" else [])
    run.run()
    counted, trainings = rounds_with("3", run.world.nodes["0"]), run.learners["3"].trainings
    assert 2 <= len(counted) <= len(published) <= trainings <= len(counted) + 1
    assert len({model["w"].tobytes() for model in run.models.values()}) == 1


def test_early_updates_do_not_start_the_countdown():
    run = swarm([60, 60, 75, 75], {**REDUCE, **DEADLINE}, rounds=4)
    run.run()
    node = run.world.nodes["0"]
    assert rounds_with("1", node) == [1, 2, 3, 4]
    assert rounds_with("3", node) == [2, 4]


def test_leads_fetch_exact_values_while_they_wait():
    run = swarm([1, 1, 100], {**LAYERS, **DEADLINE}, rounds=1)
    run.run()
    assert [each.depths for each in run.world.nodes["0"].closed[1].contributions] == [{}, {}]


# --- with failure detection and all invariants -------------------------------------------------


@pytest.fixture
def half_hours(monkeypatch):
    """Peer 0 trains for half an hour, and the others for at least five minutes."""
    scale = {"training": (1800, 1800), "spread": 6, "rate": (1e6, 1e6), "round_seconds": 1800}
    monkeypatch.setattr(Case, "conditions", lambda case: replace(SCENARIOS["pace"], **scale))


@pytest.mark.thorough
@pytest.mark.usefixtures("half_hours")
@pytest.mark.parametrize(
    "options", [{}, {"mode": "swarm"}, {"secure_sums": True}, {"makes_sums": True}]
)
@pytest.mark.parametrize("who", [0.0, 0.3])
def test_a_site_counts_that_is_back_before_the_last_update(options, who):
    outage = Fault(100 if who == 0 else 900, "outage", who, 150)
    run = SimulatedRun(Case("pace", 4, 1, 0, (outage,), **{"mode": "reduce", **options}))
    assert run.run().violation == ""
    assert all(len(node.closed[1].contributions) == 4 for node in run.network.nodes.values())


@pytest.mark.usefixtures("half_hours")
@pytest.mark.parametrize("mode", ["swarm", "reduce"])
def test_one_of_two_waits_after_it_has_published(mode):
    run = SimulatedRun(Case("pace", 2, 1, 0, (Fault(600, "cut", 0.5, 900),), mode))
    assert run.run().violation == ""
    assert all(len(node.closed[1].contributions) == 2 for node in run.network.nodes.values())


@pytest.mark.usefixtures("half_hours")
def test_secure_sums_deal_when_all_have_trained():
    run = SimulatedRun(Case("pace", 4, 1, 0, (), "reduce", secure_sums=True))
    run.network.run(1700)
    assert not any(node.disk.dealt_round for node in run.network.nodes.values())
    assert run.run().violation == ""


@pytest.mark.usefixtures("half_hours")
def test_the_simulation_notices_a_clock_that_never_stands_still(monkeypatch):
    monkeypatch.setattr(round_clock, "stops_clock", lambda *_, **__: False)
    violation = SimulatedRun(Case("pace", 4, 2, 0, (), "reduce")).run().violation
    assert "has worked, and has not counted" in violation


@pytest.mark.thorough
def test_an_update_counts_although_its_owner_already_sits_out_the_next_round():
    case = Case("pace", 5, 3, 300001, None, "swarm", changes={"federate.sample": 2})
    assert SimulatedRun(case).run().violation == ""


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize("seed", [200072, 200286], ids=["missed the draw", "skips a round"])
def test_a_site_that_returns_from_an_outage_causes_no_time_out(seed):
    run = SimulatedRun(Case("pace", 4, 3, seed, draws_settings=True, absence_timeout=0))
    assert run.run().violation == ""
    latest = {200072: 930.0, 200286: 5535.0}[seed]  # ten seconds after that site has trained
    assert all(each.closed_at.get(2, 0.0) < latest for each in run.network.nodes.values())


@pytest.mark.first_level
@pytest.mark.slow
def test_a_site_that_returns_after_the_run_does_not_wait_for_members_that_have_finished():
    assert SimulatedRun(Case("pace", 4, 3, 200211, draws_settings=True)).run().violation == ""


@pytest.mark.first_level
@pytest.mark.thorough
def test_a_site_that_drew_itself_from_a_part_of_the_members_counts():
    assert SimulatedRun(Case("pace", 4, 3, 200602, draws_settings=True)).run().violation == ""
