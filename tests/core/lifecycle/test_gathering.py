"""Whom a peer waits for before it trains, and when it goes on."""

import msgspec
import pytest

from p2pfl_torrent.core.lifecycle.gathering import Gathering, Step, members_needed, next_step
from p2pfl_torrent.core.terms.genesis import RoundTerms
from tests.drivers.member_drivers import genesis

TERMS: RoundTerms = msgspec.structs.replace(
    genesis("run").terms.rounds, client_num=8, min_members=2
)


@pytest.mark.parametrize(
    ("recent", "needed"),
    [
        ([], 8),  # a new run waits for all
        ([8, 8, 8], 8),
        ([7, 7, 7], 7),  # one had left for good
        ([8, 3, 2], 8),  # the last ones of the day did a round by themselves
        ([2, 2, 2], 4),  # and at least half of them must be back
        ([9, 9, 9], 8),
    ],
)
def test_members_needed(recent: list[int], needed: int) -> None:
    assert members_needed(TERMS, recent) == needed


def step(
    own: int,
    ready: tuple[int, ...] = (),
    waiting: tuple[int, ...] = (),
    furthest: int = 0,
    late: bool = False,
    needed: int = 8,
) -> Step:
    return next_step(Gathering(own, ready, waiting), furthest, needed, TERMS, late=late)


def test_a_run_that_is_going_on_is_entered_at_once() -> None:
    assert step(own=4, ready=(1,), furthest=4) is Step.RESUME
    assert step(own=4, ready=(1,), furthest=6) is Step.TAKE_OVER
    assert step(own=0, ready=(1,), furthest=1) is Step.TAKE_OVER


def test_a_new_run_begins_when_all_are_ready() -> None:
    assert step(own=1, ready=(1,) * 6) is Step.WAIT
    assert step(own=1, ready=(1,) * 7) is Step.BEGIN
    assert step(own=0, ready=(1,) * 7) is Step.WAIT  # it has no weights yet


def test_a_new_run_begins_with_fewer_in_the_end() -> None:
    assert step(own=1, ready=(1,), late=True) is Step.BEGIN
    assert step(own=1, late=True) is Step.GIVE_UP
    assert step(own=0, ready=(1,) * 7, late=True) is Step.GIVE_UP


def test_members_that_start_again_wait_for_each_other() -> None:
    assert step(own=4, waiting=(4,) * 6) is Step.WAIT
    assert step(own=4, waiting=(4,) * 7) is Step.BEGIN
    assert step(own=4, waiting=(4,) * 6 + (0,)) is Step.BEGIN  # a newcomer gets the weights then
    assert step(own=4, ready=(4,), waiting=(4,)) is Step.BEGIN  # another one has begun
    assert step(own=4, late=True) is Step.BEGIN  # alone: others find it there


def test_a_peer_that_is_behind_waits_for_the_others_to_begin() -> None:
    assert step(own=3, waiting=(4,) * 7) is Step.WAIT
    assert step(own=5, waiting=(4,) * 7) is Step.BEGIN


def test_the_last_round_waits_for_the_result_of_a_peer_that_has_finished_it() -> None:
    last = TERMS.total
    assert step(own=last, waiting=(last + 1,), needed=2) is Step.WAIT
    assert step(own=last, waiting=(last,), needed=2) is Step.BEGIN
    assert step(own=last + 1, waiting=(last,), needed=2) is Step.BEGIN
    assert step(own=last, waiting=(last + 1,), needed=2, late=True) is Step.BEGIN
