"""Whose model a peer takes, and whose merge it follows."""

from collections import Counter
from functools import cache, partial
from itertools import permutations, product

import pytest

from p2pfl_torrent.core.lifecycle.model_votes import (
    Claim,
    has_majority,
    is_attested,
    is_leading,
    leading_model,
    quorum_round,
    rank_neighbours_states,
    rank_states,
)
from p2pfl_torrent.core.peers import PeerId

MEMBERS = [PeerId(f"member {number:02}") for number in range(20)]


def claims(*rounds: int, own_model: bool) -> dict[PeerId, Claim]:
    """Claims of the first members, either of one shared model or each of its own."""
    return {
        MEMBERS[place]: Claim(round, bytes([round % 256, place if own_model else 0]) * 16)
        for place, round in enumerate(rounds)
    }


def test_one_members_word_moves_nothing() -> None:
    alone = claims(7, 7, 7, 999_999, 6, own_model=True)
    assert quorum_round(alone, 0.5) == 7
    found = rank_states(alone, 1, MEMBERS[:5], 0.5)
    assert {state.round for state, _ in found} == {7, 6}
    assert not any(attested for _, attested in found)
    assert quorum_round(claims(999_999, own_model=True), 0.5) == 999_999  # there is nobody else
    assert quorum_round({}, 0.5) == 0


def test_of_own_models_only_those_of_neighbours_are_taken() -> None:
    found = rank_neighbours_states(claims(5, 6, 9, 9, 9, own_model=True), 5, MEMBERS[:2], 0.5)
    assert [(state.round, attested) for state, attested in found] == [(6, False), (5, False)]


def test_one_neighbour_cannot_send_a_peer_to_a_round_that_nobody_else_has_reached() -> None:
    found = rank_neighbours_states(claims(999, 6, 7, 7, own_model=True), 5, MEMBERS[:2], 0.5)
    assert [state.round for state, _ in found] == [6]


def test_attested_weights_come_before_those_of_later_rounds() -> None:
    found = rank_states(claims(7, 7, 7, 8, own_model=False), 1, MEMBERS[:4], 0.5)
    assert found[0][0].round == 7
    assert found[0][1]


def test_of_equal_claims_the_first_member_decides() -> None:
    told = claims(7, 7, 7, own_model=True)
    near_first = [MEMBERS[2], MEMBERS[0], MEMBERS[1]]
    found = rank_states(told, 1, near_first, 0.5)
    assert [state for state, _ in found] == [told[peer] for peer in near_first]


def test_a_tie_between_final_models_goes_to_the_lowest_hash() -> None:
    votes = {"a": b"y", "b": b"x", "c": b"z"}
    assert leading_model(votes) == b"x"
    assert leading_model(votes | {"d": b"z"}) == b"z"


# --- every order of arrival, against naive twins that see all claims ------------------------------

HONEST = (b"b", b"d")  # the models of two sides of a split
LIES = (b"a", b"c", b"e", *HONEST)  # with a hash below, between and above the honest ones


def is_of_most(model, models):
    return models.count(model) > len(models) / 2


def has_quorum(model, models):
    return models.count(model) >= len(models) / 2


def is_most_common(model, models, winner_of_ties=None):
    most = max(map(models.count, models))
    tied = sorted(each for each in models if models.count(each) == most)
    return model == (winner_of_ties if winner_of_ties in tied else tied[0])


TWINS = {
    "final": (is_leading, is_most_common),
    "majority": (has_majority, is_of_most),
    "state": (partial(is_attested, quorum=0.5), has_quorum),
}


def arrivals():
    """Yield the claims of up to five members, of which one lies, in every order."""
    for members in range(2, 6):
        for honest, lie in product(product(HONEST, repeat=members - 1), LIES):
            for order in set(permutations((*honest, lie))):
                yield order, lie


@cache
def possible_results(twin, model, arrived, members):
    """Return what the twin could decide, whatever the missing members claim."""
    missing = members - len(arrived)
    models = {model, *arrived, b"0", *(b"new %d" % number for number in range(missing))}
    twins = [twin]
    if twin is is_most_common and missing:  # no tie is decided before all have voted
        twins = [partial(twin, winner_of_ties=each) for each in models]
    rests = product(models, repeat=missing)
    return {each(model, [*arrived, *rest]) for rest in rests for each in twins}


@pytest.mark.parametrize("name", TWINS)
def test_a_vote_is_won_exactly_when_no_missing_claim_can_change_it(name) -> None:
    rule, twin = TWINS[name]
    for order, lie in set(arrivals()):
        for model, count in product({*HONEST, lie}, range(1, len(order) + 1)):
            arrived = order[:count]
            results = possible_results(twin, model, tuple(sorted(arrived)), len(order))
            is_won = rule(model, len(order), dict(enumerate(arrived)))
            assert is_won == (results == {True}), (model, order, count)


@pytest.mark.parametrize("name", TWINS)
def test_one_liar_never_wins_against_members_that_agree(name) -> None:
    rule, _ = TWINS[name]
    for order, lie in set(arrivals()):
        if Counter(order) == {lie: 1, HONEST[0]: len(order) - 1} and len(order) > 2:
            for count in range(1, len(order) + 1):
                assert not rule(lie, len(order), dict(enumerate(order[:count])))
