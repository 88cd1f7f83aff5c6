"""A member that is awaited only from the next round on had no data, unless it was away."""

import pytest

from p2pfl_torrent.core.exchange.attendance import DataGaps


def excused(gaps, round, lacking="b", publishers="a", unawaited="a", awaits_absent=False):
    return gaps.close_round(
        round, set(lacking), set(publishers), unawaited=set(unawaited), awaits_absent=awaits_absent
    )


@pytest.fixture
def gaps():
    """After round 1, in which a and b have counted."""
    gaps = DataGaps()
    gaps.update({"a": 1, "b": 1}, 0)
    assert not excused(gaps, 1, lacking="", publishers="ab")
    return gaps


def test_a_member_may_announce_several_rounds_before_this_peer_has_closed_them(gaps):
    gaps.update({"a": 1, "b": 4}, 2)
    assert [excused(gaps, round) for round in (2, 3, 4)] == [{"b"}, {"b"}, set()]


def test_a_member_whose_update_came_too_late_had_data(gaps):
    gaps.update({"a": 1, "b": 3}, 2)
    assert not excused(gaps, 2, publishers="ab")


def test_a_seal_shows_a_lack_of_data_before_the_announcement_arrives(gaps):
    assert excused(gaps, 2, unawaited="b") == {"b"}


@pytest.mark.parametrize("awaits_absent", [False, True])
def test_an_interrupted_member_had_no_data_only_if_the_round_has_waited(gaps, awaits_absent):
    gaps.update({"a": 1}, 2)
    gaps.update({"a": 1, "b": 3}, 2)
    assert bool(excused(gaps, 2, awaits_absent=awaits_absent)) == awaits_absent
    gaps.update({"a": 1, "b": 4}, 3)
    assert excused(gaps, 3) == {"b"}


@pytest.mark.parametrize("awaits_absent", [False, True])
def test_a_member_that_returns_after_the_others_went_on_was_away(gaps, awaits_absent):
    gaps.update({"a": 1}, 2)
    assert not excused(gaps, 2, awaits_absent=awaits_absent)
    gaps.update({"a": 1, "b": 5}, 3)
    assert not excused(gaps, 3, awaits_absent=awaits_absent)
    assert not excused(gaps, 4, awaits_absent=awaits_absent)


def test_a_newcomer_that_is_too_late_for_its_first_round_was_away(gaps):
    gaps.update({"a": 1, "b": 1, "c": 2}, 2)
    gaps.update({"a": 1, "b": 1, "c": 3}, 2)
    assert not excused(gaps, 2, lacking="c", publishers="ab", awaits_absent=True)
