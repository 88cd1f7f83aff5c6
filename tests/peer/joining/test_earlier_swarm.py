"""A site that has stopped finds the members that have kept running, also those behind NAT."""

import pytest
import trio

from p2pfl_torrent.peer.joining.earlier_swarm import SEARCH_SECONDS, EarlierSwarm
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.peer.node.local_peer import open_local_peer
from p2pfl_torrent.store import load_genesis
from tests.peer.network.test_hidden_members import bootstrap_nodes, hidden_member
from tests.peer.swarms import Member, config, until


class Running:
    """A member that trains without end in round 2, until it is stopped."""

    def __init__(self, nursery, member):
        self.member = member
        self._scope = trio.CancelScope()
        self._has_ended = trio.Event()
        nursery.start_soon(self._run)

    async def _run(self):
        async def train(member, round):
            if round == 2:
                await trio.sleep_forever()

        with self._scope:
            await self.member.take_part(train)
        self._has_ended.set()

    async def stop(self):
        self._scope.cancel()
        await self._has_ended.wait()
        await trio.sleep(5)


async def has_gone_on(member):
    state_dir = member.node.state_dir
    async with open_local_peer(member.node.config, EventFeed(), state_dir) as local:
        return await EarlierSwarm(local, load_genesis(state_dir)).has_gone_on()


async def until_round_2(*running):
    await until(lambda: all(each.member.reports for each in running))
    await trio.sleep(5)


async def test_a_member_that_cannot_be_dialled_is_found_when_it_dials(tmp_path):
    async with trio.open_nursery() as nursery:
        first = Running(nursery, Member(config(2, [], str(tmp_path), {}), 1))
        await until(lambda: bool(first.member.peer.addrs))
        await until_round_2(first, Running(nursery, hidden_member(2, first.member.peer.addrs)))
        await first.stop()

        assert await has_gone_on(first.member)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("does_other_run", [True, False])
async def test_hidden_members_are_asked_through_the_node_which_does_not_count(
    tmp_path, does_other_run
):
    async with bootstrap_nodes(1, 1e7) as nodes, trio.open_nursery() as nursery:
        first = Running(nursery, hidden_member(1, nodes, str(tmp_path)))
        second = Running(nursery, hidden_member(2, nodes))
        await until_round_2(first, second)
        await first.stop()
        if not does_other_run:
            await second.stop()
        began = trio.current_time()

        assert await has_gone_on(first.member) == does_other_run
        assert trio.current_time() - began < (5 if does_other_run else SEARCH_SECONDS + 5)
        nursery.cancel_scope.cancel()


async def test_a_member_that_has_restarted_since_does_not_count(tmp_path):
    def member(number, bootstrap):
        return Member(config(2, list(bootstrap), str(tmp_path / str(number)), {}), number)

    async with trio.open_nursery() as nursery:
        first = Running(nursery, member(1, []))
        await until(lambda: bool(first.member.peer.addrs))
        second = Running(nursery, member(2, first.member.peer.addrs))
        await until_round_2(first, second)
        for each in (first, second):
            await each.stop()
        again = Running(nursery, member(2, first.member.peer.addrs))
        await until(lambda: again.member.node.snapshot() is not None)

        assert not await has_gone_on(first.member)
        nursery.cancel_scope.cancel()
