"""Secure sums are exact, or there are none: with deaths, restarts, and members that cheat."""

from collections import Counter
from collections.abc import Callable
from itertools import product

import numpy as np
import pytest
from msgspec.structs import replace

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.secure_sums.fixed_point import Rounding
from p2pfl_torrent.core.secure_sums.sum_messages import (
    MAX_LISTS,
    Deal,
    Ready,
    Shares,
    Signatures,
    SumResponse,
    Unavailable,
)
from tests.core.sum_world import SumWorld, finish, hashed


@pytest.mark.parametrize("size", [3, 4, 5, 10])
def test_the_average_is_exact_and_nobody_waits(size: int) -> None:
    world = SumWorld(size)
    world.mask()
    average = world.average()
    world.assert_exact(average, range(size))
    assert average is not None
    expected = np.average(world.trained, axis=0, weights=world.weights)
    np.testing.assert_allclose(average.slices[0], expected, atol=1e-6)
    assert world.timeouts == 0
    assert {world.sums(member).missing_owners() for member in range(size)} == {()}


def test_a_lead_opens_more_chunks_than_fit_into_a_request() -> None:
    world = SumWorld(3, chunks=MAX_LISTS + 1)
    world.mask()
    files = {
        chunk: {world.peers[owner]: files[chunk] for owner, files in world.files.items()}
        for chunk in range(MAX_LISTS + 1)
    }
    averages = finish(world.members[1].average(world.round, files, world.start))
    merged = np.concatenate([averages[chunk].slices[0] for chunk in files])
    np.testing.assert_allclose(merged, np.average(world.trained, 0, world.weights), atol=1e-6)


@pytest.mark.parametrize("size", [3, 4])
def test_nobody_waits_for_a_deal_that_a_restart_has_lost(size: int) -> None:
    world = SumWorld(size)
    dealer = size - 1
    # Only member 0 lacks the deal, so the others have no further request for the dealer.
    ask = world.ask
    world.ask = lambda *message: None if message[:2] == (0, dealer) else ask(*message)
    world.members[1].machine.finish_training()
    world.run()
    assert dealer in world.sums(1).member.deals.keys() - world.sums(0).member.deals.keys()
    world.restart(dealer)
    world.ask = ask
    for _ in range(10):  # requests without an effect are repeated, at least once a second
        world.run()
    assert all(member.machine.is_paired() for member in world.members)
    world.mask()
    assert world.timeouts == 0
    if world.needed < size:
        world.assert_exact(world.average(), range(dealer))


def steps_of(size: int, member: int) -> int:
    """The number of messages that a member sends or receives in a round without faults."""
    world = SumWorld(size)
    world.mask()
    world.average()
    return sum(member in message[:2] for message in world.transcript)


def round_with_deaths(size: int, deaths: dict[int, int], *, noticed: bool) -> SumWorld:
    world = SumWorld(size)
    world.steps_left.update(deaths)
    world.notices_deaths = noticed
    world.mask()
    return world


@pytest.mark.thorough
@pytest.mark.parametrize("noticed", [True, False])
@pytest.mark.parametrize(
    ("size", "who"), [(4, 1), (4, 3), pytest.param(6, 2, marks=pytest.mark.slow)]
)
def test_a_member_may_die_after_any_message(size: int, who: int, noticed: bool) -> None:
    counted = set()
    for steps in range(steps_of(size, who) + 1):
        world = round_with_deaths(size, {who: steps}, noticed=noticed)
        assert world.files.keys() | {who} == set(range(size)), steps
        world.assert_exact(world.average(), world.files)
        assert world.timeouts == 0 or not noticed
        counted.add(who in world.files)
    assert counted == {True, False}


@pytest.mark.slow
@pytest.mark.parametrize("noticed", [True, False])
def test_two_of_seven_may_die_at_any_time(noticed: bool) -> None:
    steps = range(0, steps_of(7, 1) + 9, 9)
    for first, second in product(steps, steps):
        world = round_with_deaths(7, {1: first, 6: second}, noticed=noticed)
        assert world.files.keys() >= {0, 2, 3, 4, 5}, (first, second)
        world.assert_exact(world.average(), world.files)


@pytest.mark.thorough
@pytest.mark.parametrize("size", [3, 4])
def test_if_too_many_die_there_is_no_average_rather_than_a_wrong_one(size: int) -> None:
    opened: Counter[bool] = Counter()
    steps = [*range(0, steps_of(size, 1), 5), 10**6]
    for first, second in product(steps, steps):
        world = round_with_deaths(size, {1: first, 2: second}, noticed=True)
        average = world.average()
        opened[average is not None] += 1
        if average is not None:
            world.assert_exact(average, world.files)
        assert world.timeouts == 0
    assert opened[True] > 0
    assert opened[False] > 0


def test_a_file_that_did_not_arrive_is_left_out_and_every_member_reports_it() -> None:
    world = SumWorld(5)
    world.mask()
    world.assert_exact(world.average(owners=[0, 1, 3, 4]), [0, 1, 3, 4])
    world.begin(8)
    assert {member.machine.missing_before for member in world.members} == {(world.peers[2],)}
    world.begin(9)
    assert {member.machine.missing_before for member in world.members} == {()}


@pytest.mark.parametrize(("absent", "is_warned"), [(1, True), (0, False)])
def test_a_member_that_is_shown_no_list_reports_itself(absent: int, is_warned: bool) -> None:
    world = SumWorld(5, absent)
    world.mask()
    world.steps_left[4] = 0  # the lead sends it nothing more
    assert (world.average(owners=range(4)) is not None) == is_warned
    assert world.sums(4).missing_owners() == ((world.peers[4],) if is_warned else ())


@pytest.mark.parametrize(("num_tiny", "is_reported"), [(0, False), (1, False), (2, True)])
def test_an_owner_reports_if_most_changes_round_to_zero(num_tiny: int, is_reported: bool) -> None:
    world = SumWorld(3)
    world.trained[0] = world.start["w"] + [*[1e-9] * num_tiny, *[1.0] * (3 - num_tiny), 0.0]
    world.trained[1] = world.start["w"]
    world.mask()
    reported = [bool(member.rounding[world.round].mostly_lost) for member in world.members]
    assert reported == [is_reported, False, False]


def test_where_nobody_may_be_absent_a_sum_has_everybody() -> None:
    world = SumWorld(5, absent=0)
    world.mask()
    assert world.average(owners=range(4)) is None
    world.assert_exact(world.average(), range(5))


def test_a_successor_opens_the_list_that_was_signed_for_a_dead_lead() -> None:
    world = SumWorld(5)
    world.mask()
    for member in (1, 2):
        assert world.signature(member, range(4))
    world.steps_left[0] = 0
    assert world.average(lead=1, owners=[1, 2, 3, 4]) is None  # a listed file is missing
    world.assert_exact(world.average(lead=1), range(4))


def test_two_leads_open_the_same_list_or_none() -> None:
    world = SumWorld(5)
    world.mask()
    for lead in (0, 1):
        world.assert_exact(world.average(lead), range(5))
    world = SumWorld(5)
    world.mask()
    for member in (3, 4):
        assert world.signature(member, range(4))
    assert world.average(lead=0) is None
    assert world.average(lead=3) is None
    assert world.timeouts == 0


# --- restarts ----------------------------------------------------------------------------------


def test_a_member_that_restarts_sits_out_the_rest_of_the_round() -> None:
    world = SumWorld(5)
    world.mask()
    signatures = [(member, world.signature(member, range(5))) for member in range(5)]
    world.restart(2)
    assert finish(world.members[2].mask(world.start, world.start, 1)) is None
    assert not world.signature(2, range(4))
    assert not world.shares(2, signatures)
    assert world.average(lead=2) is None
    world.assert_exact(world.average(), range(5))  # its update from before the restart counts
    world.begin(8)
    world.mask()
    world.assert_exact(world.average(), range(5))
    assert world.timeouts == 0


def test_a_restart_before_anybody_has_finished_training_costs_nothing() -> None:
    world = SumWorld(3)
    world.run()
    world.restart(1)
    world.mask()
    world.assert_exact(world.average(), range(3))


def test_a_member_that_restarts_with_an_old_disk_gets_no_shares_again() -> None:
    world = SumWorld(5)
    world.mask([0, 1, 3, 4])
    world.disks[2] = 0
    world.restart(2)
    world.mask([2])
    assert world.sums(2).member.deals.keys() == {2}
    world.assert_exact(world.average(), [0, 1, 3, 4])


def test_the_masks_of_a_round_are_used_once() -> None:
    world = SumWorld(3)
    world.mask()
    assert finish(world.members[0].mask(world.start, world.start, 1)) is None


def test_members_that_are_a_round_behind_are_waited_for_but_not_those_ahead() -> None:
    world = SumWorld(4)
    world.members[3].machine.begin_round(8, hashed("base"))
    world.mask(range(3))
    assert (world.files.keys(), world.timeouts) == ({0, 1, 2}, 0)
    world = SumWorld(4)
    world.members[3].machine.begin_round(6, hashed("base"))
    world.mask(range(3))
    assert (world.files.keys(), world.timeouts) == ({0, 1, 2}, 3)


def test_an_update_from_other_weights_is_left_out() -> None:
    world = SumWorld(5)
    world.members[4].machine.begin_round(7, hashed("other base"))
    world.mask()
    world.assert_exact(world.average(), range(4))


# --- members that cheat ------------------------------------------------------------------------


def false_shares(response: SumResponse) -> SumResponse:
    if not isinstance(response, Shares):
        return response
    return Shares(tuple(tuple((d, hashed(d)) for d, _ in each) for each in response.shares))


def false_signatures(response: SumResponse) -> SumResponse:
    return Signatures((bytes(64),)) if isinstance(response, Signatures) else response


def weak_key(response: SumResponse) -> SumResponse:
    if not isinstance(response, Deal):
        return response
    return Deal(tuple(replace(chunk, public_key=bytes(32)) for chunk in response.chunks))


@pytest.mark.parametrize("forged", [false_shares, false_signatures])
def test_false_answers_of_two_members_are_left_out(
    forged: Callable[[SumResponse], SumResponse],
) -> None:
    world = SumWorld(7)
    world.forge = dict.fromkeys((1, 2), forged)
    world.mask()
    world.assert_exact(world.average(owners=range(6)), range(6))


def test_a_member_with_a_useless_key_stops_nobody() -> None:
    world = SumWorld(5)
    world.forge[1] = weak_key
    world.mask()
    world.assert_exact(world.average(), [0, 2, 3, 4])


def test_a_member_that_claims_to_hold_no_deals_stops_nobody() -> None:
    world = SumWorld(5)
    world.members[1].machine.finish_training()
    world.steps_left.update(dict.fromkeys((0, 2, 3, 4), 0))
    world.run()
    world.steps_left.update(dict.fromkeys(range(5), 10**6))
    world.sums(1).pairing.ready = lambda: Ready(7, 0)  # type: ignore[method-assign]
    world.mask([0, 2, 3, 4])
    world.assert_exact(world.average(), [0, 2, 3, 4])


@pytest.mark.parametrize("damage", ["cut", "signature", "partners"])
def test_a_malformed_file_is_left_out(damage: str) -> None:
    world = SumWorld(5)
    world.mask()
    file = world.files[3][0]
    world.files[3][0] = {
        "cut": file[:-1],
        "signature": file[:8] + bytes(64) + file[72:],
        "partners": b"\xff" + file[1:],
    }[damage]
    world.assert_exact(world.average(), [0, 1, 2, 4])


def test_masks_that_do_not_cancel_give_no_average() -> None:
    world = SumWorld(4)
    world.mask()
    world.files[3][0] = world.files[3][0][:72] + hashed("noise")[:24]
    assert world.average() is None


@pytest.mark.parametrize("response", [Deal(()), Signatures(()), Shares(())])
def test_a_response_that_does_not_fit_its_request_is_a_violation(response: SumResponse) -> None:
    for replaced in (Deal, Signatures, Shares):
        world = SumWorld(3)
        world.forge[1] = lambda true: response if isinstance(true, replaced) else true  # noqa: B023
        with pytest.raises(RemoteProtocolError):
            world.mask()
            world.average()


def test_a_member_without_secrets_is_not_asked_again() -> None:
    world = SumWorld(4)
    world.forge[3] = lambda _: Unavailable(is_final=True)
    world.mask(range(3))
    world.assert_exact(world.average(), range(3))
    assert world.members[0].machine.next_request(3) is None


def test_a_lost_bias_is_not_reported_if_its_layer_learns() -> None:
    lost = ["key.bias", "slow.weight", "slow.bias", "frozen.bias"]
    rounding = Rounding(changed=Counter(["key.weight", *lost]), lost=Counter(lost))
    assert rounding.mostly_lost == lost[1:]
