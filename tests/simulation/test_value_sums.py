"""Sums of values on virtual time. The simulated programs check that each result is exact."""

import pytest

from p2pfl_torrent.core.value_sums import messages
from p2pfl_torrent.core.value_sums.places import Place, Stage
from simulation.fault_injector import Fault
from simulation.simulated_requests import SimulatedRequests
from simulation.simulated_run import Case, SimulatedRun

BEFORE, AFTER = Place(0, Stage.BEFORE), Place(2, Stage.AFTER)
WINDOW = 20.0  # the time-out of the scenario


def study(*faults, peers=5, rounds=1, mode="reduce", **options):
    return SimulatedRun(Case("calm", peers, rounds, 0, faults, mode, makes_sums=True, **options))


def common_result(run, place):
    first, *others = run.study.results[place].values()
    assert first is not None
    assert all(other == first for other in others)
    return first


def kill_at_request(monkeypatch, run, victim, place, kind, *, back_after):
    """Kill a peer just after the first request of a kind has reached it or, if it leads, left."""
    answer, pending = SimulatedRequests._answer, [victim]
    run.study.is_faultless = False
    run.checker.open_faults += 1

    def restart():
        run.start(victim)
        run._injector.num_open -= 1

    def answer_and_kill(requests, sender, data):
        if requests._everybody is not run.study.sum_requests:  # it is about the record
            return answer(requests, sender, data)
        request, now = messages.decode_request(data), run.network.now
        is_due = isinstance(request, kind) and request.place == place
        if is_due and pending and victim in (sender, requests._process.name):
            pending.clear()
            run.network.at(now, lambda: run.network.kill(victim))
            if back_after is not None:
                run._injector.num_open += 1
                run.network.at(now + back_after, restart)
        return answer(requests, sender, data)

    monkeypatch.setattr(SimulatedRequests, "_answer", answer_and_kill)
    return pending


@pytest.mark.thorough
@pytest.mark.parametrize(
    "options",
    [
        {"mode": "auto"},
        {"mode": "swarm", "changes": {"topology.type": "ring"}},
        {"peers": 9, "group_size": 3},
        {"secure_sums": True},
        {"changes": {"federate.overlap": True}},
    ],
    ids=["auto", "ring", "groups", "masked", "overlap"],
)
def test_all_get_the_same_sums_before_between_and_after_the_rounds(options):
    run = study(rounds=2, **options)
    assert run.run().violation == ""
    assert [(place.round, place.stage) for place in sorted(run.study.results)] == [
        (0, Stage.BEFORE),
        (2, Stage.EXCHANGED),
        (3, Stage.EXCHANGED),
        (3, Stage.AFTER),
    ]
    for place in run.study.results:
        result = common_result(run, place)
        assert result.owners == tuple(result.shown) == tuple(sorted(run.network.nodes))


STEPS = [
    (is_masked, kind)
    for is_masked in (False, True)
    for kind in (messages.Offer, messages.Collect, messages.Unmask, messages.Result)
    if is_masked or kind is not messages.Unmask
]


@pytest.mark.slow
@pytest.mark.parametrize("place", [BEFORE, AFTER], ids=["before", "after"])
@pytest.mark.parametrize("victim", ["p000", "p003"], ids=["lead", "owner"])
@pytest.mark.parametrize(("is_masked", "kind"), STEPS)
def test_a_peer_that_is_killed_and_starts_again_is_in_the_sum(
    monkeypatch, is_masked, kind, victim, place
):
    run = study(secure_sums=is_masked)
    pending = kill_at_request(monkeypatch, run, victim, place, kind, back_after=8.0)
    assert run.run().violation == ""
    assert not pending
    assert len(run.study.results[place]) == len(common_result(run, place).owners) == 5


@pytest.mark.parametrize(("is_masked", "kind"), STEPS)
def test_a_dead_owner_costs_one_time_out(monkeypatch, is_masked, kind):
    run = study(secure_sums=is_masked)
    kill_at_request(monkeypatch, run, "p003", BEFORE, kind, back_after=None)
    run.network.run(WINDOW + 4)
    has_sent_values = kind is messages.Unmask or kind is messages.Result
    assert len(run.study.results[BEFORE]) >= 4
    assert len(common_result(run, BEFORE).owners) == 4 + has_sent_values


def test_a_lead_that_dies_while_it_unmasks_leaves_no_second_sum(monkeypatch):
    run = study(secure_sums=True)
    kill_at_request(monkeypatch, run, "p000", BEFORE, messages.Unmask, back_after=None)
    run.network.run(5 * WINDOW)
    assert list(run.study.results[BEFORE].values()) == [None] * 4


@pytest.mark.thorough
@pytest.mark.parametrize("fault", [Fault(9.0, "join", 0.0, 0.0), Fault(9.0, "wipe", 0.0, 2.0)])
def test_a_late_or_wiped_peer_gets_the_first_result(fault):
    run = study(fault, rounds=5)
    assert run.run().violation == ""
    assert len(run.study.results[BEFORE]) == len(run.network.nodes)
    assert len(common_result(run, BEFORE).owners) == 5
    assert len(common_result(run, Place(6, Stage.AFTER)).owners) == len(run.network.nodes)
