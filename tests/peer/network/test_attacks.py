"""Attacks by strangers on a peer of a running swarm: the peer and the swarm must keep working."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from benchmarks.attacks.stock_attacks import ATTACKS, CRASHES, Target
from p2pfl_torrent.core.membership.member_messages import PROTOCOL_ID as MEMBERS
from p2pfl_torrent.core.transfer.messages import PROTOCOL_ID as CHUNK
from p2pfl_torrent.core.user_events import EdgeChanged, PeerDropped
from p2pfl_torrent.drivers.edges import MAX_WAITING_ANSWERS
from p2pfl_torrent.protocols.state_protocol import PROTOCOL_ID as STATE
from tests.peer.strangers import (
    ANSWERS,
    FAULTS,
    FLOODS,
    HALVES,
    REFUSED,
    answer_always,
    connected_stranger,
    facts,
    flood,
    hello,
    receive_until,
    send,
    stay_silent,
)
from tests.peer.swarms import TEST_TIMEOUT, Member, all_done, swarm, until

ROUNDS = 3

UNREQUESTED = 8  # messages without a request: a manifest, its availability, announcements


class Pair:
    """Two peers that wait at certain moments, so that a test can attack one of them.

    In round 2, both train until ``trained`` is set. Then the victim exchanges, but the other peer
    does not, until ``exchanged`` is set.
    """

    def __init__(self) -> None:
        self.trained = trio.Event()
        self.exchanged = trio.Event()
        self.waiting = 0
        self.victim: Member
        self.second: Member

    async def before_exchange(self, member: Member, round: int) -> None:
        if round == 2:
            self.waiting += 1
            await self.trained.wait()
            if member is self.second:
                await self.exchanged.wait()

    async def let_exchange(self) -> None:
        """Wait until the victim waits for the other peer's update."""
        self.trained.set()
        await until(lambda: self.victim.peer.statistics().phase == "exchanging")

    async def check_still_serves(self) -> None:
        """Check that the victim answers requests, and that the edge between the two never broke."""
        claims = await self.second.swarm_member.life.runtime._state_fetcher.ask_claims(
            [self.victim.id]
        )
        assert claims.keys() == {self.victim.id}
        for one, other in ((self.victim, self.second), (self.second, self.victim)):
            assert [e.change for e in one.events_of(EdgeChanged) if e.neighbour == other.id] == [
                "open"
            ]

    async def cleaned_up(self, tasks: int) -> None:
        """Wait until an attack has left nothing behind: neither tasks nor connections."""
        await until(lambda: num_tasks() <= tasks)
        connected = self.victim.node.local.host.connected_peers
        await until(lambda: connected() == {self.second.id})


@asynccontextmanager
async def running_pair() -> AsyncIterator[Pair]:
    """A pair in round 2. At the end of the block, it finishes all rounds."""
    pair = Pair()
    async with swarm(
        2,
        before_exchange=pair.before_exchange,
        federate={"total_round_num": ROUNDS},
        security={"admission": "open"},  # so that the attacker can do what a member can
    ) as members:
        pair.victim, pair.second = members
        await until(lambda: pair.waiting == 2)
        yield pair
        pair.trained.set()
        pair.exchanged.set()
        await all_done(members)
    ours, theirs = (member.reports for member in members)
    assert [report.round for report in ours] == [1, 2, 3]
    for report, other in zip(ours, theirs, strict=True):
        assert report.model_hash == other.model_hash
        for each in (report, other):
            assert each.closed_by == "complete"
            assert each.completeness == 1.0
            assert len(each.owners) == 2


def num_tasks() -> int:
    """Number of tasks in this program, which runs all peers and strangers."""
    return trio.lowlevel.current_statistics().tasks_living


@pytest.mark.real_time
@pytest.mark.thorough
async def test_a_peer_survives_what_crashes_a_stock_host(skipping_clock) -> None:
    async with running_pair() as pair:
        topics = sorted(pair.victim.node.local.gossip.topics)
        assert len(topics) == 3
        targets = [
            Target(pair.victim.peer.addrs[0], topic, protocol)
            for topic, protocol in zip(topics, (CHUNK, MEMBERS, STATE), strict=True)
        ]
        for moment in ("training", "exchanging"):
            tasks = num_tasks()
            for name, attack in ATTACKS.items():
                async with trio.open_nursery() as nursery:
                    for target in targets if name in CRASHES else targets[:1]:
                        nursery.start_soon(attack, target)
                await pair.check_still_serves()
            assert pair.victim.peer.statistics().phase == moment
            await pair.cleaned_up(tasks)
            if moment == "training":
                await pair.let_exchange()


@pytest.mark.real_time
@pytest.mark.thorough
async def test_a_peer_that_breaks_a_protocol_is_disconnected(skipping_clock) -> None:
    async with running_pair() as pair:
        about, tasks = facts(pair.victim), num_tasks()
        for name, (protocol, data) in FAULTS.items():
            async with connected_stranger(pair.victim) as stranger:
                stream = await send(stranger, pair.victim, protocol, data(about))
                await receive_until(stream, b"\xff never sent")
            await assert_dropped(pair, stranger.peer_id, name)
        for name, data in ANSWERS.items():
            async with connected_stranger(pair.victim) as stranger:
                answer_always(stranger, data(about))
                await send(stranger, pair.victim, CHUNK, hello(about, wanted=True))
                await assert_dropped(pair, stranger.peer_id, name)
        await pair.check_still_serves()
        await pair.cleaned_up(tasks)


async def assert_dropped(pair: Pair, stranger: str, why: str) -> None:
    with trio.move_on_after(TEST_TIMEOUT / 6):
        await until(lambda: stranger in {e.peer for e in pair.victim.events_of(PeerDropped)})
    assert stranger in {event.peer for event in pair.victim.events_of(PeerDropped)}, why


@pytest.mark.real_time
@pytest.mark.thorough
async def test_mistaken_and_incomplete_requests_are_no_offence(skipping_clock) -> None:
    async with running_pair() as pair:
        about, tasks = facts(pair.victim), num_tasks()
        for name, (protocol, data, answer) in REFUSED.items():
            async with connected_stranger(pair.victim) as stranger:
                stream = await send(stranger, pair.victim, protocol, data(about))
                assert answer in await receive_until(stream, answer), name
        for protocol, data in HALVES.values():
            async with connected_stranger(pair.victim) as stranger:
                stream = await send(stranger, pair.victim, protocol, data(about))
                await stream.close()
                await receive_until(stream, b"\xff never sent")
        await pair.check_still_serves()
        assert not pair.victim.events_of(PeerDropped)
        await pair.cleaned_up(tasks)


@asynccontextmanager
async def flooded(victim: Member) -> AsyncIterator[None]:
    """Strangers that send requests without reading the answers, and others that send nothing."""
    about, host = facts(victim), victim.node.local.host
    async with trio.open_nursery() as nursery:
        for protocol, opening, data in FLOODS.values():
            nursery.start_soon(flood, victim, protocol, opening(about), data(about))
        for protocol in (CHUNK, MEMBERS, STATE):
            nursery.start_soon(stay_silent, victim, protocol, 20)
        await until(lambda: len(host.connected_peers()) == 1 + len(FLOODS) + 3)
        yield
        edges = victim.exchange_driver.edges.values()
        # At most MAX_WAITING + 1 requests are read, and one of them may have two answers. Messages
        # sent without a request are added.
        most = MAX_WAITING_ANSWERS + 1 + UNREQUESTED
        assert max(len(edge.upload.queue) for edge in edges if edge.upload) <= most
        nursery.cancel_scope.cancel()


@pytest.mark.real_time
@pytest.mark.thorough
async def test_floods_and_silent_streams_block_no_one() -> None:
    async with running_pair() as pair:
        tasks = num_tasks()
        async with flooded(pair.victim):
            for _ in range(5):
                await pair.check_still_serves()
        await pair.cleaned_up(tasks)
        async with flooded(pair.victim):
            await pair.let_exchange()
            pair.exchanged.set()
            await until(lambda: len(pair.victim.reports) >= 2)
        assert not pair.victim.events_of(PeerDropped)  # none of this breaks a rule
