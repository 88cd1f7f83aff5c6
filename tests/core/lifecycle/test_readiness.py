"""From which round on a peer lets the others wait for it."""

from operator import methodcaller
from types import SimpleNamespace

import pytest
from msgspec import structs

from p2pfl_torrent.core.exchange.sampling import Draw
from p2pfl_torrent.core.lifecycle.readiness import Readiness
from p2pfl_torrent.core.membership.activity import Stance
from tests.core.exchange.test_waiting import TERMS

DEADLINE = {"terms": structs.replace(TERMS, written=("exchange_timeout",))}
SAMPLING = {"terms": structs.replace(TERMS, sample=2)}
RESTARTED = {"is_restored": True, "is_patient": True}
NOT_DRAWN = Draw(5, frozenset("a"), frozenset(), frozenset({"a", "local"}))


def joins(expected_in=0, was_ready=False):
    return methodcaller("join", 5, expected_in, was_ready=was_ready)


def returns(missed=3, was_away=True):
    return methodcaller("catch_up", 5, missed, behind=1, was_away=was_away)


CASES = {
    "a restart keeps the position": ({"announced_before": 2}, methodcaller("resume", 5, 5), 2),
    "the others are a round behind": ({}, methodcaller("resume", 5, furthest=4), 4),
    "a newcomer delays nobody": ({}, joins(), 6),
    "a secure sum needs the newcomer": ({"has_secure_sums": True, "others": [1, 6]}, joins(), 5),
    "the round was kept open": ({"stances": {Stance.AWAITED}}, joins(), 5),
    "the round is probably open": (RESTARTED, joins(), 5),
    "the others have given it up": (RESTARTED | {"stances": {Stance.GIVEN_UP}}, joins(), 6),
    "a deadline keeps no round open": (RESTARTED | DEADLINE, joins(), 6),
    "all have restarted together": ({}, joins(expected_in=5), None),
    "it was not drawn so far": (SAMPLING, joins(was_ready=True), None),
    "it has skipped a round": ({}, returns(), 5),
    "it has missed only one round": ({}, returns(missed=4), None),
    "it was away, with a deadline": (DEADLINE, returns(), 7),
    "it was slow, with a deadline": (DEADLINE, returns(was_away=False), None),
    "it has no data": ({}, methodcaller("sit_out", 5), 6),
    "it is not drawn": ({"draw": NOT_DRAWN}, methodcaller("sit_out", 5), None),
    "collecting has ended": ({}, methodcaller("excuse", 5), 6),
    "a stuck peer stays out": ({"is_member": False}, methodcaller("excuse", 5), None),
}


def readiness_of(
    set_ready, *, terms=TERMS, is_member=True, announced_before=0, others=(), stances=(),
    is_restored=False, is_patient=False, draw=None, has_secure_sums=False,
):  # fmt: skip
    """Return the readiness of a peer that is awaited from round 1 of 10, if it is a member."""
    first_rounds = dict(enumerate(others)) | ({"local": 1} if is_member else {})
    roster = [SimpleNamespace(peer=peer, joined_round=each) for peer, each in first_rounds.items()]
    pace = SimpleNamespace(
        stances_on_this_peer=lambda: stances,
        absences=SimpleNamespace(is_restored=is_restored),
        patience_seconds=60.0 * is_patient,
    )
    sums = SimpleNamespace(secure_sums=has_secure_sums or None)
    state = SimpleNamespace(local="local", round_terms=terms, terms=sums, draw=draw, pace=pace)
    membership = SimpleNamespace(roster=roster.copy, joined_before=announced_before)
    return Readiness(SimpleNamespace(set_ready=set_ready), state, membership, lambda: 10)


@pytest.mark.parametrize("name", CASES)
def test_the_first_awaited_round(name):
    facts, report, round = CASES[name]
    announced = []
    report(readiness_of(announced.append, **facts))
    assert announced == ([] if round is None else [round])
