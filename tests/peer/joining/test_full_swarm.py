"""A swarm that has seen as many keys as it takes."""

from contextlib import aclosing

import pytest
import trio

from p2pfl_torrent.core.errors import JoinError
from p2pfl_torrent.core.membership import member_table
from p2pfl_torrent.core.user_events import MemberChanged, WaitingForAbsent, WarningIssued
from p2pfl_torrent.peer.node.experiments import idle_sites
from tests.peer.swarms import Member, config, swarm, until

LONG = {"federate": {"total_round_num": 10_000}}

pytestmark = pytest.mark.filterwarnings("ignore:The swarm has seen:UserWarning")


async def slowly(member, round):
    await trio.sleep(1)


async def visit(first, state_dir=""):
    """Take part until this peer has counted in a round."""
    idle_sites.reset()  # each visitor stands for a new process
    visitor = Member(config(2, list(first.peer.addrs), state_dir, LONG), 3)
    async with visitor.peer as peer, aclosing(peer.rounds()) as rounds:
        async for round in rounds:
            visitor._train(round)
            if len((await peer.exchange(num_samples=1)).counted) == 3:
                return


async def test_a_new_key_is_refused_until_all_have_restarted(tmp_path, monkeypatch):
    monkeypatch.setattr(member_table, "MAX_MEMBERS", 5)
    async with swarm(2, state_dirs=tmp_path, before_exchange=slowly, **LONG) as [first, _]:
        await until(lambda: bool(first.reports))
        for state_dir in (str(tmp_path / "kept"), "", ""):
            await visit(first, state_dir)
        [warning] = [each for each in first.events_of(WarningIssued) if each.topic == "keys"]
        assert "5 of the 5 keys" in warning.message
        with pytest.raises(
            JoinError, match=r"the swarm is full: it takes 5 keys.*stop all members"
        ):
            await visit(first)
        await visit(first, str(tmp_path / "kept"))
        reached = first.reports[-1].round
    async with swarm(2, state_dirs=tmp_path, before_exchange=slowly, **LONG) as [first, _]:
        await until(lambda: bool(first.reports))
        assert first.reports[0].round > reached
        await visit(first)


@pytest.mark.seeds(4)
async def test_a_key_that_left_just_before_the_restart_is_not_awaited(tmp_path):
    def has_seen_it_leave(member):
        return any(each.change == "left" for each in member.events_of(MemberChanged))

    async with swarm(2, state_dirs=tmp_path, before_exchange=slowly, **LONG) as members:
        await until(lambda: bool(members[0].reports))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(visit, members[0])
            await until(lambda: all(map(has_seen_it_leave, members)))
            nursery.cancel_scope.cancel()
    async with swarm(2, state_dirs=tmp_path, before_exchange=slowly, **LONG) as [first, _]:
        await until(lambda: bool(first.reports or first.events_of(WaitingForAbsent)))
        assert not first.events_of(WaitingForAbsent)
