"""Which of the claimed weights are taken over."""

from __future__ import annotations

from p2pfl_torrent.core.exchange.state_votes import (
    Claim,
    quorum_round,
    rank_neighbours_states,
    rank_states,
)
from p2pfl_torrent.core.peers import PeerId

MEMBERS = [PeerId(f"member {number:02}") for number in range(20)]


def claims(*rounds: int, own_model: bool) -> dict[PeerId, Claim]:
    """Claims of the first members, either of one shared model or each of its own."""
    return {
        MEMBERS[place]: (round, bytes([round % 256, place if own_model else 0]) * 16)
        for place, round in enumerate(rounds)
    }


def test_one_members_word_moves_nothing() -> None:
    alone = claims(7, 7, 7, 999_999, 6, own_model=True)
    assert quorum_round(alone, 0.5) == 7
    found = rank_states(alone, 1, MEMBERS[:5], 0.5)
    assert {round for round, _, _ in found} == {7, 6}
    assert not any(attested for _, _, attested in found)
    assert quorum_round(claims(999_999, own_model=True), 0.5) == 999_999  # there is nobody else
    assert quorum_round({}, 0.5) == 0


def test_of_own_models_only_those_of_neighbours_are_taken() -> None:
    found = rank_neighbours_states(claims(5, 6, 9, 9, 9, own_model=True), 5, MEMBERS[:2], 0.5)
    assert [(round, attested) for round, _, attested in found] == [(6, False), (5, False)]


def test_one_neighbour_cannot_send_a_peer_to_a_round_that_nobody_else_has_reached() -> None:
    found = rank_neighbours_states(claims(999, 6, 7, 7, own_model=True), 5, MEMBERS[:2], 0.5)
    assert [round for round, _, _ in found] == [6]


def test_attested_weights_come_before_those_of_later_rounds() -> None:
    found = rank_states(claims(7, 7, 7, 8, own_model=False), 1, MEMBERS[:4], 0.5)
    assert found[0][0] == 7
    assert found[0][2]


def test_of_equal_claims_the_first_member_decides() -> None:
    told = claims(7, 7, 7, own_model=True)
    near_first = [MEMBERS[2], MEMBERS[0], MEMBERS[1]]
    found = rank_states(told, 1, near_first, 0.5)
    assert [base_hash for _, base_hash, _ in found] == [told[peer][1] for peer in near_first]
