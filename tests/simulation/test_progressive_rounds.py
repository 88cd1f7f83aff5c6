"""Progressive updates on virtual links: how deep each counts, and when a round ends."""

from statistics import median

import numpy as np
import pytest

from p2pfl_torrent.core.genesis import Genesis
from p2pfl_torrent.core.model.codecs.progressive import EXACT, USUAL_DEPTH
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec, model_hash
from p2pfl_torrent.core.pipeline.owner_reports import owner_reports
from p2pfl_torrent.core.user_events import ChunkReceived
from p2pfl_torrent.simulation import LearningRun, Link, SharedLinks, SimulatedNetwork
from p2pfl_torrent.simulation.run_settings import configure
from p2pfl_torrent.simulation.seed_runner import run
from p2pfl_torrent.simulation.simulated_run import Case

MODEL = ModelSpec((TensorSpec("w", "F32", (400, 500)),))
START = {"w": np.zeros((400, 500), np.float32)}
FAST, SLOW, CRAWLING = 1e8, 4e4, 1e3  # bytes per second; the model has 800,000
PROGRESSIVE = {"chunk.compression": "progressive"}
REDUCE = {"federate.mode": "reduce"}


class Learner:
    """Adds noise of its own to the weights, in the first rounds."""

    def __init__(self, number, rounds):
        self.change = np.random.default_rng(number).laplace(size=(400, 500)).astype(np.float32)
        self.rounds = rounds

    def train(self, round, start):
        return {"w": start["w"] + self.change * (round <= self.rounds)}, 10

    def ranks(self, layout, trained, last):
        return list(range(len(layout.chunks)))

    def training_seconds(self, round):
        return 1.0


def unstarted(links, settings, rounds, learning_rounds):
    usual = {
        "federate.client_num": len(links),
        "federate.total_round_num": rounds,
        "chunk.num_chunks": 8,
        "topology.type": "full",
    }
    config = configure({**usual, **settings})
    layout = config.plan_layout(MODEL)
    genesis = Genesis(config.terms(MODEL, layout), "run", "0", model_hash(MODEL, START).hex())
    shared = SharedLinks({str(k): link for k, link in enumerate(links)})
    return LearningRun(
        lambda closed, missed: SimulatedNetwork(
            genesis=genesis, layout=layout, links=shared, seed=0, on_closed=closed, on_missed=missed
        ),
        {str(k): Learner(k, learning_rounds) for k in range(len(links))},
        START,
    )


def federation(uplinks, settings, rounds=2, learning_rounds=99):
    links = [Link(up, max(4 * up, SLOW)) for up in uplinks]
    result = unstarted(links, settings, rounds, learning_rounds)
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
    return [owner.depth for owner in owner_reports(close, run.world.layout, set(), ())]


def seconds(run):
    return max(outcome.at for outcome in run.outcomes)


def test_fast_links_get_the_same_bits_as_without_compression():
    plain = federation([FAST] * 4, REDUCE)

    layered = federation([FAST] * 4, REDUCE | PROGRESSIVE)

    assert layered.outcomes[-1].model_hash == plain.outcomes[-1].model_hash
    assert shares(layered, 2) == [1.0] * 4


def test_slow_links_send_a_tenth_and_end_much_sooner():
    plain = federation([SLOW] * 4, REDUCE)

    layered = federation([SLOW] * 4, REDUCE | PROGRESSIVE)

    assert depths(layered, 2) == [USUAL_DEPTH] * 4
    assert shares(layered, 2) == pytest.approx([0.095] * 4, abs=0.01)
    assert seconds(layered) < seconds(plain) / 4


def test_a_far_slower_member_counts_with_the_layers_that_it_has_delivered():
    run = federation([SLOW] * 4 + [CRAWLING], REDUCE | PROGRESSIVE, rounds=3)

    *others, slowest = depths(run, 3)

    assert others == [USUAL_DEPTH] * 4
    assert 1 <= slowest <= 3


@pytest.mark.parametrize(("share", "depth"), [(0.01, 3), (0.19, 10), (1.0, EXACT)])
def test_a_round_waits_for_the_share_that_is_asked_for(share, depth):
    settings = REDUCE | PROGRESSIVE | {"chunk.progressive_share": share}

    run = federation([FAST, FAST, FAST, SLOW], settings, rounds=1)

    assert depths(run, 1) == [depth] * 4


@pytest.mark.parametrize("route", [REDUCE, {}], ids=["reduce", "swarm"])
def test_what_has_not_counted_arrives_in_later_rounds(route):
    settings = route | PROGRESSIVE | {"chunk.progressive_share": 0.1}

    run = federation([FAST] * 3, settings, rounds=3, learning_rounds=1)

    mean = np.mean([learner.change for learner in run.learners.values()], axis=0)
    first = federation([FAST] * 3, settings, rounds=1).models["0"]["w"]
    overlap = [
        float(np.vdot(each, mean) / np.vdot(mean, mean)) for each in (first, run.models["0"]["w"])
    ]
    assert overlap[0] < 0.97
    assert overlap[1] == pytest.approx(1.0, abs=0.005)


def test_layers_arrive_in_order_and_within_each_the_most_important_chunks_first():
    settings = REDUCE | PROGRESSIVE | {"chunk.progressive_share": 0.01, "chunk.num_chunks": 12}

    run = federation([SLOW] * 2, settings, rounds=1)

    events = run.world.nodes["0"].events
    first = [e.chunk for e in events if isinstance(e, ChunkReceived)][:6]
    led = sorted(set(first), reverse=True)
    assert first[: len(led)] == led


@pytest.mark.parametrize("topology", ["full", "ring", "star"])
def test_in_the_mode_swarm_fast_links_soon_get_exact_updates(topology):
    run = federation([FAST] * 4, PROGRESSIVE | {"topology.type": topology})

    assert shares(run, 1) == pytest.approx([0.095] * 4, abs=0.01)
    assert shares(run, 2) == [1.0] * 4


def test_in_the_mode_swarm_only_the_slow_owner_signs_a_shallow_update():
    run = federation([10 * SLOW] * 3 + [2 * CRAWLING], PROGRESSIVE, rounds=4)

    *others, slowest = shares(run, 4)

    assert slowest < 0.02 < min(others)


@pytest.mark.parametrize("seed", range(3))
def test_a_lead_that_codes_a_false_average_is_outvoted(seed):
    changes = PROGRESSIVE | {"chunk.progressive_share": 0.1}

    assert run(Case("cheat", 5, 3, seed, mode="reduce", changes=changes)).violation == ""


def test_averages_of_another_group_do_not_show_that_an_update_has_not_counted():
    changes = PROGRESSIVE | {"chunk.progressive_share": 1.0}

    case = Case("halves", 6, 4, 27, mode="reduce", group_size=3, changes=changes)

    assert run(case).violation == ""


def test_checkers_fetch_layers_from_leads_so_that_a_slow_owner_sends_them_once():
    run = federation([SLOW] * 4 + [CRAWLING], REDUCE | PROGRESSIVE, rounds=2)

    events = (event for node in run.world.nodes.values() for event in node.events)
    received = [e for e in events if isinstance(e, ChunkReceived) and e.round == 2]
    from_owner = [(e.chunk, e.size) for e in received if e.source == e.owner == "4"]
    assert len(from_owner) == len(set(from_owner)) > 0
    assert any(e.owner == "4" != e.source for e in received)


def test_an_owner_that_lacks_averages_at_the_deadline_does_not_send_its_change_again():
    settings = REDUCE | PROGRESSIVE | {"chunk.progressive_share": 0.1, "bittorrent.timeout": 30.0}
    run = unstarted([Link(FAST, FAST)] * 3 + [Link(FAST, 1500)], settings, 2, learning_rounds=1)

    run.run()

    assert run.world.nodes["3"].closed[1].closed_by == "deadline"
    change = run.learners["3"].change
    assert 4 * np.vdot(run.models["0"]["w"], change) / np.vdot(change, change) < 1.1


def test_a_restarted_delegate_knows_that_its_copy_has_counted():
    changes = PROGRESSIVE | {"privacy.clip_norm": 10.0, "privacy.noise_multiplier": 0.05}

    case = Case("poison", 5, 4, 150, mode="reduce", group_size=3, changes=changes)

    assert run(case).violation == ""


def test_an_update_has_counted_although_the_manifest_of_its_groups_copy_is_unknown():
    case = Case("partition", 5, 4, 254, mode="reduce", group_size=3, changes=PROGRESSIVE)

    assert run(case).violation == ""
