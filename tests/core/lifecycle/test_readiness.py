"""From which round on a peer lets the others wait for it."""

import math

import pytest
from msgspec import structs

from p2pfl_torrent.core.lifecycle.readiness import (
    CaughtUp,
    Resumed,
    SitsOut,
    Standing,
    TookOver,
    TooLate,
    awaited_from,
)
from p2pfl_torrent.core.membership.activity import Stance
from tests.core.exchange.test_waiting import TERMS

DEADLINE = {"terms": structs.replace(TERMS, written=("exchange_timeout",))}
SAMPLING = {"terms": structs.replace(TERMS, sample=2)}
RESTARTED = {"is_restored": True, "is_patient": True}
JOINS = TookOver(5, expected_in=0, was_ready=False)
RETURNS = CaughtUp(5, missed=3, behind=1, was_away=True)
CASES = {
    "a restart keeps the position": ({"announced_before": 2}, Resumed(5, furthest=5), 2),
    "the others are a round behind": ({}, Resumed(5, furthest=4), 4),
    "a newcomer delays nobody": ({}, JOINS, 6),
    "a secure sum needs the newcomer": ({"has_secure_sums": True, "others": [1, 6]}, JOINS, 5),
    "the round was kept open": ({"stances": {Stance.AWAITED}}, JOINS, 5),
    "the round is probably open": (RESTARTED, JOINS, 5),
    "the others have given it up": (RESTARTED | {"stances": {Stance.GIVEN_UP}}, JOINS, 6),
    "a deadline keeps no round open": (RESTARTED | DEADLINE, JOINS, 6),
    "all have restarted together": ({}, JOINS._replace(expected_in=5), None),
    "it was not drawn so far": (SAMPLING, JOINS._replace(was_ready=True), None),
    "it has skipped a round": ({}, RETURNS, 5),
    "it has missed only one round": ({}, RETURNS._replace(missed=4), None),
    "it was away, with a deadline": (DEADLINE, RETURNS, 7),
    "it was slow, with a deadline": (DEADLINE, RETURNS._replace(was_away=False), None),
    "it has no data": ({}, SitsOut(5), 6),
    "it is not drawn": ({"may_train": False}, SitsOut(5), None),
    "collecting has ended": ({}, TooLate(5), 6),
    "a stuck peer stays out": ({"announced": math.inf}, TooLate(5), None),
}


@pytest.mark.parametrize("name", CASES)
def test_the_first_awaited_round(name):
    facts, occasion, round = CASES[name]
    standing = Standing(**{"terms": TERMS, "total": 10, "announced": 1} | facts)
    assert awaited_from(standing, occasion) == round
