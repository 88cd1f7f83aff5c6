"""Membership drivers that are connected in memory, under a mock clock."""

import random
from collections.abc import Sequence, Set

import trio

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.member_messages import (
    MemberRequest,
    MemberResponse,
    decode_member_request,
    decode_member_response,
    encode_member_message,
)
from p2pfl_torrent.core.membership.membership_effects import Member
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.membership.overlay_topology import neighbours
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import Genesis, RoundTerms, Terms, TopologyTerms
from p2pfl_torrent.core.user_events import MemberChanged
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.drivers.membership_driver import MembershipDriver
from p2pfl_torrent.overlay.swarm_registry import SwarmRegistry
from simulation.simulated_network import sign_as, verify

BOOTSTRAP = PeerId("bootstrap")
TRIP = 0.01


def terms(name: str = "swarm", total: int = 5) -> Terms:
    rounds = RoundTerms(total, 3, 2, 60.0, 60.0, 30.0, 0.5, 0.7, 2, 3, 1000)
    star = TopologyTerms("star", 3, 2, (), ())
    return Terms(name, "swarm", "fedavg", 1, "model", "layout", star, rounds)


def genesis(run_id: str = "run", name: str = "swarm", total: int = 5) -> Genesis:
    return Genesis(terms(name, total), run_id, "a", "0" * 64)


class World:
    """All peers of a test, and a bootstrap node."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self.genesis = genesis()
        self.peers: dict[PeerId, FakePeer] = {}
        self.registry: SwarmRegistry | None = SwarmRegistry(verify, trio.current_time)
        self.answers = 0

    def start(self, name: str, joined_round: int = 1) -> FakePeer:
        """Start a peer that joins through the bootstrap node."""
        peer = self.peers[PeerId(name)] = FakePeer(self, PeerId(name))
        self.nursery.start_soon(peer.run)
        peer.driver.set_ready(joined_round)
        return peer

    async def answer_of(
        self, peer: PeerId, question: MemberRequest, sender: PeerId
    ) -> MemberResponse:
        await trio.sleep(TRIP)
        asked = decode_member_request(encode_member_message(question))
        if peer == BOOTSTRAP:
            if self.registry is None:
                raise EdgeClosedError("connection refused")
            answer = self.registry.answer(asked, sender)
        else:
            other = self.peers.get(peer)
            if other is None or other.killed:
                raise EdgeClosedError("connection refused")
            if other.frozen:
                await trio.sleep_forever()
            answer = other.driver.answer(asked, sender)
        self.answers += 1
        await trio.sleep(TRIP)
        return decode_member_response(encode_member_message(answer))

    def rosters(self) -> set[str]:
        """The rosters of the running peers, as strings. One element if they all agree."""
        return {
            "".join(sorted(member.peer for member in peer.roster))
            for peer in self.peers.values()
            if peer.runs
        }

    async def agree_on(self, names: str, within: float) -> float:
        """Wait until all running peers have these members; returns how many seconds that took."""
        began = trio.current_time()
        with trio.move_on_after(within):
            while self.rosters() != {names}:  # noqa: ASYNC110 - a view has no event to offer
                await trio.sleep(0.05)
            return trio.current_time() - began
        raise AssertionError(f"{self.rosters()} and not {names} after {within} s")


class FakePeer:
    """A driver with edges and pings, as a node has them."""

    def __init__(self, world: World, peer: PeerId) -> None:
        self.world = world
        self.peer = peer
        self.killed = self.frozen = False
        self.other_bytes = 0  # sent by protocols that are not modelled
        self.roster: tuple[Member, ...] = ()
        self.neighbours: frozenset[PeerId] = frozenset()
        self.changes: list[str] = []
        self.faults: list[str] = []
        self.other_swarms: list[tuple[bytes, PeerId]] = []
        self._scope = trio.CancelScope()
        machine = Membership(
            local=peer,
            addrs=[f"/memory/{peer}"],
            swarm=world.genesis.swarm_id,
            seed=1,
            sign=sign_as(peer),
            verify=verify,
            rng=random.Random(peer),
            now=trio.current_time(),
            entry_points=[(BOOTSTRAP, ("/memory/bootstrap",))],
        )
        self.driver = MembershipDriver(
            machine,
            world.genesis,
            self,
            on_change=self._changed,
            on_roster=self._draw,
            on_fault=lambda by, reason: self.faults.append(f"{by}: {reason}"),
            on_other_swarm=lambda told, by: self.other_swarms.append((told.genesis, by)),
        )

    @property
    def runs(self) -> bool:
        return not self.killed and not self.frozen

    async def run(self) -> None:
        with self._scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.driver.run)
                nursery.start_soon(self._ping)

    def kill(self) -> None:
        """Kill the peer as SIGKILL does: its edges break and its tasks end."""
        self.killed = True
        self._scope.cancel()
        for other in self.world.peers.values():
            if other.runs and self.peer in other.neighbours:
                other.driver.edge_lost(self.peer)

    # --- MemberNetwork ---

    async def request(
        self, peer: PeerId, addrs: Sequence[str], question: MemberRequest, timeout: float
    ) -> MemberResponse:
        if self.frozen:
            await trio.sleep_forever()
        try:
            return await self.world.answer_of(peer, question, self.peer)
        except RemoteProtocolError as error:  # the other peer reports a fault and resets the stream
            raise EdgeClosedError("reset") from error

    def num_received(self, peer: PeerId) -> int:
        return self.world.peers[peer].other_bytes

    async def gossip(self, data: bytes, holders: Set[PeerId]) -> None:
        if self.frozen:
            return
        for peer in sorted(self.neighbours - holders):
            self.world.nursery.start_soon(self._carry, self.world.peers[peer], data)

    async def _carry(self, to: FakePeer, data: bytes) -> None:
        await trio.sleep(TRIP)
        if to.runs:
            to.driver.gossip_received(data, self.peer)

    # --- what a node does ---

    def _changed(self, event: MemberChanged) -> None:
        self.changes.append(f"{event.member} {event.change}")

    def _draw(self, roster: tuple[Member, ...]) -> None:
        self.roster = roster
        drawn = neighbours([member.peer for member in roster], self.world.genesis.terms.topology, 1)
        self.neighbours = drawn.get(self.peer, frozenset())
        self.driver.watch(self.neighbours)

    async def _ping(self) -> None:
        while True:
            await trio.sleep(1.0)
            for peer in self.neighbours:
                other = self.world.peers[peer]
                if self.runs and other.runs:
                    self.driver.mark_seen(peer, 2 * TRIP)
                    other.driver.mark_seen(self.peer, 2 * TRIP)
