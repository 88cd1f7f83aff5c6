"""All members suspend the same leads, and only those that keep failing several of them."""

from __future__ import annotations

import pytest

from p2pfl_torrent.core.routes.reduce.lead_watch import MAX_MESSAGES, ComplaintBook
from p2pfl_torrent.core.transfer.messages import Complaints, decode_body, encode_message


def suspended_rounds(complaints, members="abcd"):
    """Return the rounds in which `a` does not lead, given the rounds of which each complains."""
    book = ComplaintBook("observer")
    for member, rounds in complaints.items():
        book.add(member, Complaints(tuple(("a", round) for round in rounds)))
    live = dict.fromkeys(members, 1)
    return [round for round in range(1, 60) if "a" in book.suspended(live, round)]


@pytest.mark.parametrize(
    ("complaints", "expected"),
    [
        ({"b": [2, 3], "c": [2, 3]}, range(4, 20)),
        ({"b": [2, 3], "c": [3]}, range(4, 20)),
        ({"b": [3, 20], "c": [3, 20]}, range(21, 37)),
        ({"b": [2], "c": [2], "d": [2]}, []),
        ({"b": [2, 30], "c": [2, 30]}, []),
        ({"b": [2, 2, 3, 3, 4, 4]}, []),
        ({"b": [2, 4], "c": [3, 5]}, []),
        ({"b": [2, 3], "gone": [2, 3]}, []),
    ],
    ids=[
        "twice", "a witness", "again after its return", "once", "twice, long apart",
        "one member", "different rounds", "no live member",
    ],
)  # fmt: skip
def test_a_lead_is_suspended_after_repeated_complaints(complaints, expected):
    assert suspended_rounds(complaints) == list(expected)


@pytest.mark.parametrize(("voters", "is_suspended"), [("bc", False), ("bcd", True)])
def test_a_large_swarm_needs_a_third_of_its_members(voters, is_suspended):
    rounds = suspended_rounds(dict.fromkeys(voters, (2, 3)), members="abcdefghij")
    assert bool(rounds) is is_suspended


def test_a_members_message_stays_valid_however_often_it_complains():
    book = ComplaintBook("a")
    for round in range(1, 100):
        book.complain([f"a long name {number}" for number in range(10)], round)
    frame, _ = encode_message(book.own)
    assert decode_body(0, frame[5:]).failures[-1] == ("g name 9", 99)


def test_a_member_cannot_make_a_peer_choose_leads_without_limit():
    book = ComplaintBook("a")
    taken = [book.add("b", Complaints((("c", round),))) for round in range(1, 50)]
    assert sum(taken) == MAX_MESSAGES
