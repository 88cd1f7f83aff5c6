"""In each phase, the simulation finds a wait that is silent, too long, or deaf to its advice."""

from dataclasses import replace

import pytest

from p2pfl_torrent.core import user_events as events
from p2pfl_torrent.core.exchange import waiting
from p2pfl_torrent.core.exchange.pace import Pace
from simulation.fault_injector import parse_fault
from simulation.seed_runner import run
from simulation.simulated_run import Case
from simulation.virtual_peer import VirtualPeer
from simulation.wait_watch import WaitEvent
from simulation.waiting_invariants import NAMES
from tests.simulation.exemptions import describe_exemptions

pytestmark = pytest.mark.thorough


def case_of(peers, *faults, rounds=2, scenario="calm", **options):
    usual = {"deadline": False, "absence_timeout": 300, "chunks": 2, "spares_peers": False}
    return Case(scenario, peers, rounds, 0, tuple(map(parse_fault, faults)), **usual | options)


LONG_JOIN = {"changes": {"federate.join_timeout": 300}}
WAITS = {
    "joining": ("joining", case_of(3, "0.45 freeze 0.5 200", **LONG_JOIN)),
    "gathering": (
        "joining",
        case_of(3, "2 door 0 0", "8 stop 0 400", *["8 stop 0 20"] * 2, **LONG_JOIN),
    ),
    "sum": (
        "summing",
        case_of(3, "3 gone 0 0", makes_sums=True, changes={"federate.overlap": True}),
    ),
    "exchange": ("exchanging", case_of(3, "3 gone 0 0")),
    "too few": ("exchanging", case_of(2, "3 gone 0 0")),
    "too few in a sum": ("summing", case_of(2, "1.6 gone 0 0", makes_sums=True)),
    "leaving": (
        "leaving",
        case_of(3, "30 gone 0 0", "30 crash 0 20", changes={"bittorrent.linger": 300}),
    ),
}


def misprint(monkeypatch, change):
    emit = VirtualPeer.emit

    def wrong(peer, event):
        emit(peer, change(event) if isinstance(event, WaitEvent) else event)

    monkeypatch.setattr(VirtualPeer, "emit", wrong)


@pytest.mark.first_level
@pytest.mark.parametrize("go_on_after", [None, 40])
@pytest.mark.parametrize("name", WAITS)
def test_the_limit_or_the_advice_ends_a_wait(name, go_on_after):
    result = run(replace(WAITS[name][1], go_on_after=go_on_after))
    assert (result.violation, result.skipped) == ("", ())


@pytest.mark.parametrize("name", WAITS)
def test_a_silent_wait_is_found(name, monkeypatch):
    call, case = WAITS[name]
    misprint(monkeypatch, lambda event: events.Left(""))
    assert f"without a printed reason while {call}" in run(case).violation


@pytest.mark.parametrize("name", WAITS)
def test_a_wait_past_its_limit_is_found(name, monkeypatch):
    call, case = WAITS[name]
    misprint(monkeypatch, lambda event: replace(event, in_seconds=35))
    assert f"past its printed limit while {call}" in run(case).violation


@pytest.mark.parametrize("name", list(WAITS)[1:])  # a new run has no such advice
def test_advice_without_effect_is_found(name, monkeypatch):
    call, case = WAITS[name]
    monkeypatch.setattr(Pace, "go_on", lambda self, members: None)
    assert (
        f"go-on has not ended a wait while {call}" in run(replace(case, go_on_after=40)).violation
    )


def test_impatience_is_found_also_after_a_long_fault(monkeypatch):
    case = case_of(3, "20 crash 0 400", "960 crash 0 170", rounds=7, scenario="absence")
    result = run(case)
    assert (result.violation, result.exemptions["counts_who_returns"]) == ("", "long fault")
    right = waiting._for_absent
    monkeypatch.setattr(
        waiting, "_for_absent", lambda facts, goal: right(facts, goal) if facts.round < 3 else ()
    )
    assert "was not waited for" in run(case).violation


def test_both_of_two_peers_fail_and_a_further_fault_waits_for_a_victim():
    case = case_of(2, "3 crash 0 20", "4 stop 0 20", "5 freeze 0 9", "6 decimate 0 5")
    assert len(run(replace(case, spares_peers=True)).skipped) == 3
    result = run(case)
    assert (result.violation, result.skipped) == ("", ())


def test_the_summary_has_the_share_of_runs_without_each_invariant():
    runs = [run(case_of(2, deadline=deadline)).exemptions for deadline in (False, True)]
    lines = list(describe_exemptions(NAMES, runs))
    assert "  explains_its_waits: 0.0%" in lines
    assert "  counts_who_returns: 50.0% (deadline 50.0%)" in lines
