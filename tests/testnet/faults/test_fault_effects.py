"""The combined effect of overlapping faults on a peer."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from testnet.faults.fault_effects import (
    LASTING_ACTIONS,
    LEAST_RATE,
    FaultEffect,
    active_faults,
    combined_effect,
)
from testnet.faults.timeline import Action, ActionKind
from testnet.plans.plan import Limits, LinkShape
from tests.testnet.plans import a_plan

PLAN = a_plan(3)
ONE = ("peer-1",)


def after(*actions: Action, peer: str = "peer-1") -> FaultEffect:
    return combined_effect(peer, active_faults(actions))


def test_slow_links_multiply_and_losses_add_up() -> None:
    found = after(
        Action("a", "slow_link", ONE, value=0.5),
        Action("b", "slow_link", ONE, value=0.1),
        Action("c", "lossy_link", ONE, value=0.5),
        Action("d", "lossy_link", ONE, value=0.5),
    )
    link = found.link(PLAN.peer("peer-1"))
    assert (link.up, link.down) == pytest.approx((5e4, 1e5))
    assert link.loss == pytest.approx(0.75)
    assert link.delay == 0.02


def test_unlimited_links_stay_unlimited_and_slow_ones_keep_a_minimum() -> None:
    found = after(Action("a", "slow_link", ONE, value=1e-6))
    peer = a_plan(1, link=LinkShape(up=None, down=1e6)).peer("peer-1")
    assert (found.link(peer).up, found.link(peer).down) == (None, LEAST_RATE)


def test_throttling_never_raises_a_limit() -> None:
    peer = PLAN.peer("peer-1")
    assert after(Action("a", "cpu_throttle", ONE, value=8.0)).limits(peer, 2).cpus == 0.5
    assert after(Action("a", "cpu_throttle", ONE, value=0.1)).limits(peer, 2).cpus == 0.1
    drained = after(Action("a", "battery_drain", ONE, value=0.5))
    assert drained.limits(peer, 2).cpus == 0.25
    unlimited = a_plan(1, limits=Limits()).peer("peer-1")
    assert drained.limits(unlimited, 2).cpus == 1.0
    assert FaultEffect().limits(unlimited, 2) == Limits()


def test_partitions_affect_both_sides_and_heal_ends_them_all() -> None:
    cuts = [
        Action("a", "partition", ONE, ("peer-2",)),
        Action("b", "partition", ("peer-3",), ONE),
        Action("c", "freeze", ONE),
    ]
    assert after(*cuts).cut == {"peer-2", "peer-3"}
    assert after(*cuts, peer="peer-2").cut == {"peer-1"}
    assert after(*cuts, Action("h", "heal", ())) == FaultEffect(frozen=True)


def test_a_peer_frozen_twice_thaws_when_both_faults_have_ended() -> None:
    twice = [Action("a", "freeze", ONE), Action("b", "freeze", ONE)]
    assert after(*twice, Action("a", "freeze", ONE, ends=True)).frozen
    assert not after(*twice, *(Action(n, "freeze", ONE, ends=True) for n in "ab")).frozen


def test_a_restarted_peer_has_a_full_battery() -> None:
    assert (
        after(Action("a", "battery_drain", ONE, value=0.1), Action("a", "kill", ONE))
        == FaultEffect()
    )


ACTIONS = st.lists(
    st.builds(
        Action,
        fault=st.sampled_from("abcde"),
        what=st.sampled_from(sorted(LASTING_ACTIONS)),
        peers=st.just(ONE),
        others=st.just(("peer-2",)),
        value=st.floats(0.01, 0.9),
        ends=st.booleans(),
    ),
    max_size=20,
)


@given(actions=ACTIONS)
def test_ended_faults_have_no_effect(actions: list[Action]) -> None:
    what: ActionKind = "freeze"
    ended = [Action(name, what, ONE, ends=True) for name in "abcde"]
    assert after(*actions, *ended) == FaultEffect()
    assert after(*actions, *ended).link(PLAN.peer("peer-1")) == PLAN.peer("peer-1").link
