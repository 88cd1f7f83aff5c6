"""When a round's exchange deadline is set and extended."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl_torrent.core.exchange.round_clock import RoundClock
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import DeadlineSet
from tests.core.swarm_world import terms

FOUR = {PeerId(name) for name in "abcd"}


def clock(**about: float) -> RoundClock:
    return RoundClock(terms(train_timeout=100.0, exchange_timeout=30.0, **about), 1, 1000.0)


def test_a_quorum_sets_the_deadline_once() -> None:
    ours = clock()
    assert ours.advance(FOUR, 1001.0) is None
    ours.add_publisher(PeerId("a"))
    assert ours.advance(FOUR, 1002.0) is None
    ours.add_publisher(PeerId("b"))
    assert ours.advance(FOUR, 1003.0) == DeadlineSet(1, 30.0, "quorum")
    ours.add_publisher(PeerId("c"))
    assert ours.advance(FOUR, 1004.0) is None
    assert [ours.is_over(now) for now in (1032.9, 1033.0)] == [False, True]


def test_only_live_members_count_for_the_quorum() -> None:
    ours = clock()
    for name in "axyz":
        ours.add_publisher(PeerId(name))
    assert ours.advance(FOUR, 1001.0) is None
    ours.add_publisher(PeerId("b"))
    assert ours.advance(FOUR, 1002.0) is not None


def test_a_smaller_swarm_needs_a_smaller_quorum() -> None:
    ours = clock(quorum=1.0)
    for name in "ab":
        ours.add_publisher(PeerId(name))
    assert ours.advance(FOUR, 1001.0) is None
    assert ours.advance({PeerId("a"), PeerId("b")}, 1002.0) is not None


def test_the_training_deadline_sets_the_exchange_deadline_too() -> None:
    ours = clock()
    assert ours.next_wakeup() == 1100.0
    assert ours.advance(FOUR, 1099.0) is None
    assert ours.advance(FOUR, 1100.0) == DeadlineSet(1, 30.0, "train_timeout")
    assert ours.next_wakeup() == 1130.0


def test_the_deadline_is_extended_once_by_half() -> None:
    ours = clock()
    with pytest.raises(AssertionError):
        ours.extend(1001.0)
    ours.advance(FOUR, 1100.0)
    assert ours.extend(1130.0) == DeadlineSet(1, 15.0, "extension")
    assert not ours.is_over(1144.0)
    with pytest.raises(AssertionError):
        ours.extend(1145.0)


@given(st.integers(0, 200), st.floats(0, 1))
def test_one_manifest_is_never_a_quorum(live: int, share: float) -> None:
    need = clock(quorum=share).quorum(live)
    assert need >= 2
    assert need >= share * live
    assert need <= max(2, live)


def test_the_deadline_is_put_off_until_an_average_is_possible() -> None:
    rounds = terms(exchange_timeout=10.0, train_timeout=1000.0)
    members = {PeerId(name) for name in "abc"}
    patient, lucky = (RoundClock(rounds, 1, 0.0, least=3) for _ in range(2))
    for each in (patient, lucky):
        each.add_publisher(PeerId("a"))
        each.add_publisher(PeerId("b"))
        assert each.advance(members, 5.0) is None
    lucky.add_publisher(PeerId("c"))

    assert lucky.advance(members, 12.0).in_seconds == 10.0
    assert patient.next_wakeup() == 1000.0
    assert patient.advance(members, 1000.0).in_seconds == 10.0
