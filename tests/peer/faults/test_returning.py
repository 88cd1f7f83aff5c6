"""In which round the others wait again for a peer that missed one."""

import pytest
import trio

from p2pfl_torrent.core.lifecycle import hand_in
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.everybody import EverybodyRoute
from tests.peer.swarms import TEST_TIMEOUT, Member, all_done, swarm, until

MISSED = 1
TORRENT = {"timeout": 1.0}


def waited_from(member: Member, other: PeerId) -> int:
    """The first round in which ``member`` waits for another peer, by its roster."""
    return member.swarm_member.connection.neighbourhood.members[other].joined_round


async def run_rounds(*, declared_dead: bool, expected: int) -> None:
    """The first of three members misses round 1 and catches up in round 2.

    A third round follows: for the last one, a member that returns would not train again.
    """
    others_are_ahead, seen = trio.Event(), trio.Event()
    ahead = 0

    async def before_exchange(member: Member, round: int) -> None:
        nonlocal ahead
        first, *others = members
        if member is not first:
            if round == MISSED + 1:
                ahead += 1
                if ahead == len(others):
                    others_are_ahead.set()
                with trio.fail_after(TEST_TIMEOUT):
                    await seen.wait()
        elif round == MISSED:
            await others_are_ahead.wait()
            await trio.sleep(TORRENT["timeout"])  # its own deadline may have begun later
            if declared_dead:  # as after refuting its death
                first.swarm_member.life.membership.away_at = trio.current_time()
        elif round == MISSED + 1:
            await until(lambda: all(waited_from(other, first.id) == expected for other in members))
            seen.set()

    async with swarm(
        3, before_exchange=before_exchange, federate={"total_round_num": 3}, bittorrent=TORRENT
    ) as members:
        await all_done(members)
    assert members[0].reports[0].late


@pytest.mark.thorough
async def test_a_slow_member_keeps_its_place(skipping_clock, monkeypatch) -> None:
    monkeypatch.setattr(hand_in, "MAX_FIRST_ROUNDS", 0)  # so that it trains again in round 2
    await run_rounds(declared_dead=False, expected=1)


@pytest.mark.thorough
@pytest.mark.parametrize("is_link_slow", [False, True])
async def test_members_wait_for_a_returned_member_from_the_next_round_on(
    is_link_slow, skipping_clock, monkeypatch
) -> None:
    # On loopback, the machine's load would decide whether the link counts as slow.
    monkeypatch.setattr(EverybodyRoute, "on_training_ended", lambda route, now: is_link_slow)
    await run_rounds(declared_dead=True, expected=MISSED + 2)
