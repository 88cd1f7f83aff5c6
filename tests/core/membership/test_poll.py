"""Counting votes: ties and majorities."""

from itertools import permutations

from p2pfl_torrent.core.membership.poll import Poll


def test_the_most_common_value_wins():
    poll = Poll(enumerate("abb"))
    assert poll.winner == "b"
    assert poll.voters == {"a": [0], "b": [1, 2]}


def test_a_tie_has_the_same_winner_in_any_order():
    assert {Poll(enumerate(values)).winner for values in permutations("abbcc")} == {"b"}


def test_leaders_keep_the_order_of_their_first_votes():
    assert Poll(enumerate("acbbc")).leaders == ["c", "b"]
