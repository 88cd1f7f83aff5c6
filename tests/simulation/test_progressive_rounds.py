"""Progressive updates on virtual links: how deep each counts, and when a round ends."""

from statistics import median

import numpy as np
import pytest

from benchmarks.harness.learning_run import LearningRun
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.adaptation import average_rules, swarm_rules
from p2pfl_torrent.core.adaptation.observations import Observations, SpreadSeconds
from p2pfl_torrent.core.model.depths import EXACT, MIN_AVERAGE_DEPTH, USUAL_DEPTH
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec, model_hash
from p2pfl_torrent.core.round.reports import owner_reports
from p2pfl_torrent.core.routes.reduce.committee_route import CommitteeRoute
from p2pfl_torrent.core.routes.reduce.planner import Planner
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.core.user_events import ChunkReceived
from simulation import Link, SharedLinks, SimulatedNetwork
from simulation.fault_injector import parse_fault
from simulation.run_settings import configure
from simulation.seed_runner import run
from simulation.simulated_run import Case

MODEL = ModelSpec((TensorSpec("w", "F32", (400, 500)),))
FAST, SLOW, CRAWLING = 1e8, 4e4, 1e3  # bytes per second; the model has 800,000
PROGRESSIVE = {"chunk.compression": "progressive"}
REDUCE = {"federate.mode": "reduce"}
GROUPS = REDUCE | {"topology.type": "groups", "topology.group_size": 3}


class Learner:
    """Adds noise of its own to the weights, in the first rounds."""

    shape = (400, 500)

    def __init__(self, number, rounds):
        self.change = np.random.default_rng(number).laplace(size=self.shape).astype(np.float32)
        self.number, self.rounds = number, rounds

    def train(self, round, start):
        return {"w": start["w"] + self.change * (round <= self.rounds)}, 10

    def ranks(self, layout, trained, changes):
        return list(range(len(layout.chunks)))

    def training_seconds(self, round):
        return 1.0


def unstarted(links, settings, rounds, learning_rounds=99, learner=Learner, uplinks=None):
    usual = {
        "federate.client_num": len(links),
        "federate.total_round_num": rounds,
        "chunk.num_chunks": 8,
        "topology.type": "full",
    }
    config = configure({**usual, **settings})
    model = ModelSpec((TensorSpec("w", "F32", learner.shape),))
    layout, start = plan_layout(config, model), {"w": np.zeros(learner.shape, np.float32)}
    genesis = Genesis(
        swarm_terms(config, model, layout), "run", "0", model_hash(model, start).hex()
    )
    shared = SharedLinks({str(k): link for k, link in enumerate(links)})
    return LearningRun(
        lambda closed, missed: SimulatedNetwork(
            genesis=genesis, layout=layout, links=shared, seed=0, on_closed=closed, on_missed=missed
        ),
        {str(k): learner(k, learning_rounds) for k in range(len(links))},
        start,
        uplinks=uplinks or {},
    )


def federation(uplinks, settings, rounds=3, learner=Learner):
    links = [Link(up, max(4 * up, SLOW)) for up in uplinks]
    return finished(links, settings, rounds, learner)


def finished(links, settings, rounds, learner=Learner):
    result = unstarted(links, settings, rounds, learner=learner)
    result.run()
    assert len({(outcome.round, outcome.model_hash) for outcome in result.outcomes}) == rounds
    return result


def depths(run, round):
    """Return the median depth with which each owner has counted in the mode ``reduce``."""
    contributions = run.world.nodes["0"].closed[round].contributions
    assert all(each.status == "complete" for each in contributions)
    return [median(each.depths.get(k, EXACT) for k in each.chunks) for each in contributions]


def shares(run, round):
    close = run.world.nodes["0"].closed[round]
    return [owner.depth for owner in owner_reports(close, run.world.layout, set())]


def average_depths(run, round):
    """Return the depths of the averages' own files."""
    node = run.world.nodes["0"]
    averages = node.closed[round].averages.items()
    return [node.manifests[update].file_depths[chunk] for chunk, (_, update, _) in averages]


def seconds(run, round):
    return max(outcome.at for outcome in run.outcomes if outcome.round == round)


def error(run, rounds):
    """Return the distance from FedAvg's model, as a share of its norm."""
    mean = rounds * np.mean([learner.change for learner in run.learners.values()], axis=0)
    return np.linalg.norm(run.models["0"]["w"] - mean) / np.linalg.norm(mean)


@pytest.mark.thorough
def test_fast_links_get_the_same_bits_as_without_compression():
    plain = federation([FAST] * 4, REDUCE)

    layered = federation([FAST] * 4, REDUCE | PROGRESSIVE)

    assert layered.outcomes[-1].model_hash == plain.outcomes[-1].model_hash
    assert shares(layered, 2) == [1.0] * 4


def offered(run, round):
    contributions = run.world.nodes["0"].closed[round].contributions
    return {tuple(each.manifest.offered_depths(0)) for each in contributions}


@pytest.mark.thorough
def test_after_a_quick_exact_round_no_layers_are_coded():
    run = federation([FAST] * 4, REDUCE | PROGRESSIVE)

    assert offered(run, 2) == {(EXACT,)}


@pytest.mark.thorough
@pytest.mark.parametrize(("coding_seconds", "has_layers"), [(0.0, True), (3.0, False)])
def test_layers_are_left_out_where_coding_takes_longer_than_they_save(
    coding_seconds, has_layers, monkeypatch
):
    def begun_earlier(route, now, is_jump):  # on virtual time, coding takes no time
        return choose_offer(route, now - coding_seconds, is_jump)

    choose_offer = CommitteeRoute.choose_offer
    monkeypatch.setattr(CommitteeRoute, "choose_offer", begun_earlier)

    run = federation([10 * SLOW] * 4, REDUCE | PROGRESSIVE)

    assert (offered(run, 2) != {(EXACT,)}) == has_layers


@pytest.mark.thorough
def test_one_member_that_still_codes_layers_does_not_make_the_averages_lossy(monkeypatch):
    def finish_round(planner, *arguments):
        result = finish(planner, *arguments)
        if planner._exchange.local == "3":
            planner._exchange.seen.quick_round = None
        return result

    finish = Planner.finish_round
    monkeypatch.setattr(Planner, "finish_round", finish_round)
    # As on busy processors, where its layers wait behind the exact files of the others.
    monkeypatch.setattr(
        average_rules, "_seconds_by_layers", lambda _, each, busy: 99 * (each.manifest.round - 1)
    )

    run = federation([FAST] * 4, REDUCE | PROGRESSIVE)

    assert offered(run, 2) == {(EXACT,), (5, USUAL_DEPTH, EXACT)}
    assert depths(run, 2) == [EXACT] * 4


@pytest.mark.thorough
def test_layers_return_when_a_link_becomes_slow():
    links = [Link(FAST, FAST)] * 4
    run = unstarted(links, REDUCE | PROGRESSIVE, rounds=4)
    run.world.at(2.0, lambda: run.world.links.links.update({"3": Link(SLOW, FAST)}))

    run.run()

    assert offered(run, 2) == {(EXACT,)}
    assert offered(run, 3) == {(5, USUAL_DEPTH, EXACT)}


@pytest.mark.thorough
def test_layers_share_a_file_where_no_lead_stops_between_them():
    run = federation([SLOW] * 4 + [CRAWLING], REDUCE | PROGRESSIVE, rounds=4)

    slowest = range(1, int(depths(run, 1)[-1]) + 3)
    assert offered(run, 1) == {(*range(1, USUAL_DEPTH + 1), EXACT)}
    assert offered(run, 2) == {(5, USUAL_DEPTH, EXACT), (*slowest, EXACT)}


@pytest.mark.thorough
def test_the_first_file_gets_smaller_again_when_a_link_collapses():
    run = unstarted([Link(SLOW, 4 * SLOW)] * 5, REDUCE | PROGRESSIVE, rounds=5)
    run.world.at(6.0, lambda: run.world.links.links.update({"4": Link(CRAWLING, 4 * SLOW)}))

    run.run()

    assert [depths(run, round)[-1] for round in (1, 2, 3)] == [USUAL_DEPTH, 5, 3]
    assert depths(run, 4)[-1] <= 3


@pytest.mark.thorough
def test_slow_links_send_a_tenth_and_end_much_sooner():
    plain = federation([SLOW] * 4, REDUCE)

    layered = federation([SLOW] * 4, REDUCE | PROGRESSIVE)

    assert depths(layered, 2) == [USUAL_DEPTH] * 4
    assert shares(layered, 2) == pytest.approx([0.105] * 4, abs=0.01)
    assert seconds(layered, 2) < seconds(plain, 2) / 4


@pytest.mark.thorough
def test_a_far_slower_member_counts_with_the_layers_that_it_has_delivered():
    run = federation([SLOW] * 4 + [CRAWLING], REDUCE | PROGRESSIVE, rounds=4)

    *others, slowest = depths(run, 3)

    assert others == [USUAL_DEPTH] * 4
    assert 1 <= slowest <= 3
    assert set(average_depths(run, 3)) == {USUAL_DEPTH}


@pytest.mark.thorough
def test_averages_are_shallower_for_a_member_with_a_far_slower_downlink():
    run = finished([Link(SLOW, 4 * SLOW)] * 4 + [Link(SLOW, SLOW / 8)], REDUCE | PROGRESSIVE, 3)

    assert median(average_depths(run, 2)) == MIN_AVERAGE_DEPTH


@pytest.mark.thorough
@pytest.mark.parametrize("route", [REDUCE, GROUPS, {}], ids=["reduce", "groups", "swarm"])
@pytest.mark.parametrize("share", [0.0, 0.1])
def test_the_last_round_is_exact(route, share):
    run = federation([SLOW] * 6, route | PROGRESSIVE | {"chunk.progressive_share": share}, rounds=1)

    assert error(run, 1) < 1e-6


@pytest.mark.thorough
@pytest.mark.parametrize("share", [0.0, 0.1])
def test_the_last_update_has_no_layers_if_its_uplink_is_sure_to_carry_the_exact_values(share):
    uplinks = {"0": 4 * SLOW, "1": 4 * SLOW, "2": 4 * SLOW, "3": SLOW}
    links = [Link(4 * SLOW, 16 * SLOW)] * 4
    settings = (
        REDUCE | PROGRESSIVE | {"chunk.progressive_share": share, "bittorrent.timeout": 599.0}
    )
    run = unstarted(links, settings, rounds=2, uplinks={k: int(up) for k, up in uplinks.items()})

    run.run()

    *fast, slow = run.world.nodes["0"].closed[2].contributions
    assert {tuple(each.manifest.offered_depths(0)) for each in fast} == {(EXACT,)}
    assert USUAL_DEPTH in slow.manifest.offered_depths(0)
    assert depths(run, 2) == [EXACT] * 4


@pytest.mark.thorough
def test_the_last_round_does_not_wait_for_the_exact_values_of_a_far_slower_member():
    run = federation([SLOW] * 4 + [CRAWLING], REDUCE | PROGRESSIVE, rounds=2)

    *others, slowest = depths(run, 2)

    assert others == [EXACT] * 4
    assert slowest <= USUAL_DEPTH
    assert set(average_depths(run, 2)) == {EXACT}


@pytest.mark.thorough
def test_the_last_round_has_layers_if_exact_values_would_miss_the_deadline():
    run = federation([SLOW] * 4, REDUCE | PROGRESSIVE | {"bittorrent.timeout": 20.0}, rounds=2)

    assert depths(run, 2) == [USUAL_DEPTH] * 4
    assert run.world.nodes["0"].closed[2].closed_by == "complete"


@pytest.mark.thorough
@pytest.mark.parametrize("share", [0.0, 0.1])
def test_what_a_member_has_learned_apart_from_the_others_counts(share):
    settings = REDUCE | PROGRESSIVE | {"chunk.progressive_share": share}
    run = unstarted([Link(SLOW, 4 * SLOW)] * 4, settings, rounds=2, learning_rounds=0)
    apart = {"w": run.learners["3"].change}
    run.world.nodes["3"].disk.weights.checkpoints[0] = model_hash(MODEL, apart), apart

    run.run()

    np.testing.assert_allclose(run.models["0"]["w"], apart["w"] / 4, atol=1e-6)


class GoesBack(Learner):
    """The first learner has a spike in round 3. In round 4, all load the weights of round 2."""

    shape = (80, 500)  # a fifth of the usual model, for links with a fifth of the rate

    def train(self, round, start):
        if round == 3:
            self.good = np.array(start["w"])
        size = 100.0 if (self.number, round) == (0, 3) else 0.1 * (round < 3)
        return {"w": self.good if round == 4 else start["w"] + np.float32(size) * self.change}, 10


@pytest.mark.slow
@pytest.mark.parametrize("route", [REDUCE, GROUPS, {}], ids=["reduce", "groups", "swarm"])
def test_all_members_can_go_back_to_an_earlier_model(route):
    run = finished([Link(SLOW / 5, 4 * SLOW / 5)] * 6, route | PROGRESSIVE, 5, GoesBack)

    assert max(shares(run, 2)) < 0.2  # the links are too slow for exact updates in every round
    np.testing.assert_allclose(run.models["0"]["w"], run.learners["0"].good, atol=1e-6)


@pytest.mark.thorough
@pytest.mark.parametrize(("share", "depth"), [(0.01, 3), (0.19, 10), (1.0, EXACT)])
def test_a_round_waits_for_the_share_that_is_asked_for(share, depth):
    settings = REDUCE | PROGRESSIVE | {"chunk.progressive_share": share}

    run = federation([FAST, FAST, FAST, SLOW], settings, rounds=2)

    assert depths(run, 1) == [depth] * 4


@pytest.mark.thorough
def test_layers_arrive_in_order_and_within_each_the_most_important_chunks_first():
    settings = REDUCE | PROGRESSIVE | {"chunk.progressive_share": 0.01, "chunk.num_chunks": 12}

    run = federation([SLOW] * 2, settings, rounds=2)

    events = run.world.nodes["0"].events
    first = [e.chunk for e in events if isinstance(e, ChunkReceived)][:6]
    led = sorted(set(first), reverse=True)
    assert first[: len(led)] == led


@pytest.mark.parametrize("topology", ["full", "ring", "star"])
def test_in_the_mode_swarm_fast_links_soon_get_exact_updates(topology):
    run = federation([FAST] * 4, PROGRESSIVE | {"topology.type": topology})

    assert shares(run, 1) == pytest.approx([0.105] * 4, abs=0.01)
    assert shares(run, 2) == [1.0] * 4


@pytest.mark.thorough
def test_in_the_mode_swarm_only_the_slow_owner_signs_a_shallow_update():
    run = federation([10 * SLOW] * 3 + [2 * CRAWLING], PROGRESSIVE, rounds=5)

    *others, slowest = shares(run, 4)

    assert slowest < 0.02 < min(others)


@pytest.mark.first_level
@pytest.mark.thorough
def test_in_the_mode_swarm_a_slow_downlink_leaves_the_others_updates_deep_enough():
    links = [Link(FAST, FAST)] * 3 + [Link(FAST, 2 * CRAWLING)]
    run = unstarted(links, PROGRESSIVE | {"bittorrent.timeout": 20.0}, rounds=9)

    run.run()

    assert min(shares(run, 8)[:3]) > 0.035


def test_in_the_mode_swarm_only_a_link_that_stays_slow_gets_the_shallowest_update():
    layout = plan_layout(configure(PROGRESSIVE), MODEL)
    quick = SpreadSeconds(10, 10, 10)
    slow = SpreadSeconds(1e4, 1e4, 1e4)

    def depth_after(*spreads):
        seen = Observations(own_spread=list(spreads))
        return swarm_rules.choose_depth(seen, layout, 20, 0.0, 1, USUAL_DEPTH).value

    assert depth_after(quick, slow) == MIN_AVERAGE_DEPTH
    assert depth_after(slow, slow, slow) == 1


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(3))
def test_a_lead_that_codes_a_false_average_is_outvoted(seed):
    changes = PROGRESSIVE | {"chunk.progressive_share": 0.1}

    assert run(Case("cheat", 5, 3, seed, mode="reduce", changes=changes)).violation == ""


@pytest.mark.thorough
def test_averages_of_another_group_do_not_show_that_an_update_has_not_counted():
    changes = PROGRESSIVE | {"chunk.progressive_share": 1.0}

    case = Case("halves", 6, 4, 27, mode="reduce", group_size=3, changes=changes)

    assert run(case).violation == ""


@pytest.mark.first_level
@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "changes"),
    [
        (3, {"bittorrent.fill": "round_start", "federate.sample": 0.5}),
        (120, {"federate.overlap": True}),  # the start weights can be downloaded only once
    ],
)
def test_in_the_mode_swarm_peers_with_different_starts_get_the_same_model(seed, changes):
    noise = {"privacy.clip_norm": 10.0, "privacy.noise_multiplier": 0.05}
    changes = PROGRESSIVE | noise | changes | {"chunk.delta": True}

    assert run(Case("churn", 12, 4, seed, mode="swarm", changes=changes)).violation == ""


@pytest.mark.thorough
def test_checkers_fetch_layers_from_leads_so_that_a_slow_owner_sends_them_once():
    run = federation([SLOW] * 4 + [CRAWLING], REDUCE | PROGRESSIVE)

    events = (event for node in run.world.nodes.values() for event in node.events)
    received = [e for e in events if isinstance(e, ChunkReceived) and e.round == 2]
    from_owner = [(e.chunk, e.size) for e in received if e.source == e.owner == "4"]
    assert len(from_owner) == len(set(from_owner)) > 0
    assert any(e.owner == "4" != e.source for e in received)


@pytest.mark.first_level
@pytest.mark.thorough
def test_an_owner_that_gets_the_averages_late_does_not_send_its_change_again():
    settings = REDUCE | PROGRESSIVE | {"chunk.progressive_share": 0.1, "bittorrent.timeout": 30.0}
    links = [Link(FAST, FAST)] * 3 + [Link(FAST, 600)]
    run = unstarted(links, settings, 2, learning_rounds=1)

    run.run()

    assert run.world.nodes["3"].closed_at[1] > 2 * 30.0
    change = run.learners["3"].change
    assert 4 * np.vdot(run.models["0"]["w"], change) / np.vdot(change, change) < 1.1


@pytest.mark.first_level
@pytest.mark.thorough
def test_a_restarted_delegate_knows_that_its_copy_has_counted():
    changes = PROGRESSIVE | {"privacy.clip_norm": 10.0, "privacy.noise_multiplier": 0.05}

    case = Case("poison", 5, 4, 150, mode="reduce", group_size=3, changes=changes)

    assert run(case).violation == ""


@pytest.mark.first_level
@pytest.mark.thorough
def test_an_update_has_counted_although_the_manifest_of_its_groups_copy_is_unknown():
    case = Case("partition", 5, 4, 254, mode="reduce", group_size=3, changes=PROGRESSIVE)

    assert run(case).violation == ""


@pytest.mark.slow
def test_a_member_finds_out_that_the_copy_of_its_group_lacks_its_update():
    case = Case("poison", 13, 4, 51031, mode="reduce", group_size=4, changes=PROGRESSIVE)

    assert run(case).violation == ""


@pytest.mark.thorough
def test_a_change_that_an_unconfirmed_average_has_is_not_carried_over():
    faults = (
        "6.71 slow 0.124 40.0",
        "10.09 cut 0.416 15.3",
        "11.34 cut 0.994 23.83",
        "14.93 slow 0.923 40.0",
    )

    case = Case("slow", 5, 5, 60009, tuple(map(parse_fault, faults)), "auto")

    assert run(case).violation == ""
