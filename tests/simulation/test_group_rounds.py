"""Rounds of a swarm with groups on virtual time, with delegates that die, are silent, or cheat."""

import numpy as np
import pytest

from benchmarks.harness.learning_run import DETECTION_DELAY
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.membership.groups import Groups
from p2pfl_torrent.core.routes.reduce.group_route import GroupResult
from p2pfl_torrent.core.routes.reduce.totals import SectionCommittees
from p2pfl_torrent.core.terms.genesis import TopologyTerms
from p2pfl_torrent.core.transfer.manifest import Level
from p2pfl_torrent.core.transfer.messages import ManifestData
from simulation import Link, simulated_network
from tests.simulation.test_learning_run import Adder
from tests.simulation.test_progressive_rounds import FAST, Learner, unstarted
from tests.simulation.test_reduce_rounds import WINDOW, ended_at, reducing, rejections, values_of

NAMES = "abcdefghijklmn"  # each peer adds its number, from 0
GROUPS = Groups(NAMES, TopologyTerms("groups", 3, 2, (), (), groups=3, sections=2), 0)
SECTIONS = SectionCommittees(0, 1, 6, GROUPS, dict.fromkeys(NAMES, 1), None, {})
LEAD = SECTIONS.of(0)[0]  # of the total of chunk 0, and so a delegate
GROUP = GROUPS.members[GROUPS.group_of(LEAD)]


def grouped(**options):
    return reducing(NAMES, topology="groups", groups=3, **options)


def mean_without(*peers):
    return np.mean([number for number, peer in enumerate(NAMES) if peer not in peers])


def rounded_values(run, but=()):
    return {round(value, 4) for value in values_of(run, but)}


def means(*left_out):
    return {round(float(mean_without(*peers)), 4) for peers in left_out}


def cheat_at(level, cheat, monkeypatch):
    """Let LEAD cheat in the jobs of one level."""
    do_job = simulated_network.do_job

    def cheating(job, node, *arguments):
        node.cheat = cheat if node.name == LEAD and getattr(job, "level", None) is level else ""
        return do_job(job, node, *arguments)

    monkeypatch.setattr(simulated_network, "do_job", cheating)


@pytest.mark.thorough
def test_unequal_groups_give_all_the_mean_of_all_members():
    assert len({len(members) for members in GROUPS.members.values()}) > 1
    run = grouped(rounds=2)
    run.run()
    assert rounded_values(run) == {2 * mean_without()}
    for peer, node in run.world.nodes.items():
        group, close = GROUPS.members[GROUPS.group_of(peer)], node.closed[2]
        assert (close.closed_by, close.unconfirmed, close.completeness) == ("complete", 0, 1.0)
        assert [each.manifest.owner for each in close.contributions] == group
        assert (close.absentees.expected, close.absentees.absent) == (len(group), ())
        assert not rejections(run, peer)


class SmallLearner(Learner):
    shape = (32, 512)


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize("odd_groups", [1, 3])
@pytest.mark.parametrize(
    "settings",
    [
        {"federate.aggregator": "fedadam"},
        {"federate.aggregator": "nesterov", "chunk.delta": True},
        {"federate.aggregator": "nesterov", "chunk.compression": "int8"},
        {"chunk.compression": "progressive", "chunk.progressive_share": 0.1},
    ],
    ids=["moments", "moments and changes", "moments and int8", "layers"],
)
def test_groups_with_different_models_have_one_again_after_a_round(
    settings, odd_groups, monkeypatch
):
    outcome = GroupResult.outcome

    def without_a_chunk(result):
        found = outcome(result)
        group = result._state.exchange.group.number
        if result._state.round == 1 and group < odd_groups:
            del found.averages[group]
        return found

    monkeypatch.setattr(GroupResult, "outcome", without_a_chunk)
    groups = {"federate.mode": "reduce", "topology.type": "groups", "topology.group_size": 4}
    run = unstarted([Link(FAST, FAST)] * 12, groups | settings, rounds=2, learner=SmallLearner)
    run.run()
    disks = [node.disk for node in run.world.nodes.values()]
    first, second = ({disk.finished[k][1] for disk in disks} for k in (1, 2))
    assert len(first) > len(second) == 1


@pytest.mark.thorough
def test_updates_and_the_averages_of_a_group_stay_in_that_group():
    run = grouped()
    run.run()
    outsider = next(peer for peer in SECTIONS.of(0) if peer not in GROUP)
    for manifest in list(run.world.nodes[LEAD].manifests.values()):
        run.world.feed(outsider, ev.FromHolder(LEAD, ManifestData(manifest.encode())))
    for peer, node in run.world.nodes.items():
        owners = {each.owner for each in node.manifests.values() if each.level < Level.COPY}
        assert owners == set(GROUPS.members[GROUPS.group_of(peer)])


@pytest.mark.thorough
@pytest.mark.parametrize("at", [0.5, *np.arange(1.0, 2.0, 0.1).round(2)])
def test_a_delegate_that_is_killed_at_any_time_is_replaced(at):
    run = grouped()
    run.world.at(at, lambda: run.kill(LEAD))
    run.run()
    assert rounded_values(run, but=[LEAD]) <= means((), [LEAD])
    assert ended_at(run) < at + DETECTION_DELAY + 3


@pytest.mark.thorough
def test_the_group_of_a_silent_delegate_gets_the_totals_and_counts_in_the_next_round():
    run = grouped(rounds=2)
    machine = run.world.nodes[LEAD].machine
    advance = machine.route.advance
    machine.route.advance = lambda now: advance(now) if machine.round > 1 else []
    run.run()
    member = next(peer for peer in GROUP if peer != LEAD)
    first = run.world.nodes[member].closed[1]
    assert run.world.nodes[member].closed_at[1] < WINDOW + 2
    assert len(first.averages) == 6
    assert {each.chunks for each in first.contributions} == {(3, 4, 5)}
    assert run.learners[member].starts[1] == pytest.approx(mean_without(*GROUP))
    both_trainings = 2 * NAMES.index(member)
    assert run.learners[member].shared[1] == pytest.approx(mean_without(*GROUP) + both_trainings)


@pytest.mark.thorough
def test_a_slow_trainer_does_not_cost_its_group_the_round():
    def make_learner(number, seconds):
        return Adder(number, 2 * WINDOW if NAMES[int(number)] == LEAD else seconds)

    run = grouped(make_learner=make_learner)
    run.run()
    assert rounded_values(run) == means([LEAD])
    assert all(node.closed_at[1] < 0.8 * WINDOW for p, node in run.world.nodes.items() if p != LEAD)


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize("late_group", [0, 1])
@pytest.mark.parametrize("seconds", [0.9 * WINDOW, 1.5 * WINDOW])
def test_a_late_group_takes_the_total_that_exists_and_hands_in_its_weights(late_group, seconds):
    groups = Groups(NAMES, TopologyTerms("groups", 3, 2, (), (), groups=2, sections=2), 0)
    late = groups.members[late_group]

    def make_learner(number, usual):
        return Adder(number, seconds if NAMES[int(number)] in late else usual)

    run = reducing(NAMES, 2, topology="groups", groups=2, make_learner=make_learner)
    run.run()
    total = mean_without(*late)
    assert all(run.learners[peer].starts[1:] == [] for peer in late)
    handed_in = [number + total * (peer not in late) for number, peer in enumerate(NAMES)]
    assert list(rounded_values(run)) == pytest.approx([np.mean(handed_in)], abs=1e-3)


@pytest.mark.thorough
@pytest.mark.parametrize("cheat", ["shift", "omit", "double"])
def test_a_lead_that_signs_a_wrong_total_is_outvoted_and_named(cheat, monkeypatch):
    cheat_at(Level.TOTAL, cheat, monkeypatch)
    run = grouped()
    run.run()
    assert rounded_values(run) == means(())
    for peer in NAMES:
        assert {(each.member, each.used) for each in rejections(run, peer)} == {(LEAD, False)}


@pytest.mark.thorough
def test_a_delegate_that_changes_the_average_of_its_group_is_named_by_that_group(monkeypatch):
    cheat_at(Level.COPY, "shift", monkeypatch)
    run = grouped()
    run.run()
    for peer in GROUP:
        assert [(each.member, each.chunks, each.used) for each in rejections(run, peer)] == [
            (LEAD, 3, True)
        ]


def test_only_delegates_can_sign_a_total():
    delegates = set(SECTIONS.delegates(0).values())
    assert {peer for peer in NAMES if SECTIONS.may_sign(peer, 0)} == delegates


@pytest.mark.thorough
def test_a_delegate_with_a_far_slower_uplink_does_not_sign_totals():
    run = grouped(uplinks=dict.fromkeys(NAMES, 1_000_000) | {LEAD: 100_000})

    run.run()

    known = run.world.nodes[LEAD].manifests.values()
    assert LEAD not in {each.owner for each in known if each.level is Level.TOTAL}
    assert rounded_values(run) == means(())
    assert all(node.closed[1].closed_by == "complete" for node in run.world.nodes.values())


def test_uplinks_change_the_order_of_a_committee_only_if_all_are_known():
    live, (lead, second, third) = dict.fromkeys(NAMES, 1), SECTIONS.of(0)

    def order(uplinks):
        return SectionCommittees(0, 1, 6, GROUPS, live, None, uplinks).of(0)

    assert order({lead: 10, second: 60, third: 100}) == (second, third, lead)
    assert order({lead: 10, third: 100}) == (lead, second, third)
