"""The local health multiplier: how a peer notices that it is overloaded."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl_torrent.core.membership.local_health import (
    MAX_MULTIPLIER,
    NUM_RECENT_REQUESTS,
    LocalHealth,
)


def late_peer() -> LocalHealth:
    """Return the health of a peer whose own work delays every third tick."""
    health = LocalHealth()
    for gap in [0.25, 0.25, 1.0] * 7:
        health.record_tick(gap, 0.25)
    assert health.is_late
    return health


def test_a_peer_that_keeps_up_has_a_multiplier_of_one() -> None:
    health = LocalHealth()
    for _ in range(50):
        health.request_finished(in_time=True)
        health.record_tick(0.25, 0.25)
    assert health.multiplier == 1.0


def test_one_dead_neighbour_does_not_raise_the_multiplier() -> None:
    health = late_peer()
    for number in range(100):
        health.request_finished(in_time=number % 3 != 0)
    assert health.multiplier == 1.0


def test_a_few_requests_are_not_enough_to_raise_it() -> None:
    health = late_peer()
    for _ in range(NUM_RECENT_REQUESTS - 1):
        health.request_finished(in_time=False)
    assert health.multiplier == 1.0


def test_timeouts_raise_the_multiplier_and_answers_lower_it() -> None:
    health = late_peer()
    for _ in range(40):
        health.request_finished(in_time=False)
    assert health.multiplier == MAX_MULTIPLIER
    for _ in range(10):
        health.request_finished(in_time=True)
    assert health.multiplier == 1.0


def test_a_disconnected_peer_with_punctual_ticks_has_a_multiplier_of_one() -> None:
    health = LocalHealth()
    for _ in range(40):
        health.request_finished(in_time=False)
        health.record_tick(0.265, 0.25)
    assert health.multiplier == 1.0


def test_late_ticks_alone_raise_the_multiplier() -> None:
    health = LocalHealth()
    for _ in range(8):
        health.record_tick(2.0, 0.25)
    assert 2.0 < health.multiplier <= MAX_MULTIPLIER
    for _ in range(16):
        health.record_tick(0.25, 0.25)
    assert health.multiplier == 1.0


def test_a_peer_that_always_waits_for_a_core_is_patient_before_any_request_times_out() -> None:
    health = LocalHealth()
    for _ in range(8):
        health.record_tick(0.25 + 0.1, 0.25)
    assert health.multiplier == pytest.approx(5)
    assert not health.is_failing  # so it still notices a killed neighbour at once


def test_a_single_long_computation_does_not_raise_the_multiplier() -> None:
    health = LocalHealth()
    for gap in [0.25] * 7 + [1.25]:
        health.record_tick(gap, 0.25)
    assert health.multiplier == 1.0


@given(
    st.lists(
        st.one_of(st.booleans(), st.floats(min_value=0.0, max_value=1e9)),
        max_size=200,
    )
)
def test_the_multiplier_stays_within_its_bounds(events: list[bool | float]) -> None:
    health = LocalHealth()
    for event in events:
        if isinstance(event, bool):
            health.request_finished(in_time=event)
        else:
            health.record_tick(event, 0.25)
        assert 1.0 <= health.multiplier <= MAX_MULTIPLIER
