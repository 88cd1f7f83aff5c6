"""A process of a simulated peer: its machines for exchange and membership, and their connections.

It does what the network code of a real peer does: it passes messages to the machines, applies the
effects of the membership machine, and keeps connections to the neighbours. The rest of the process,
the user's program with its training, is a ``VirtualPeer``. A peer that restarts gets a new process.
"""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Protocol

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.membership.membership_effects import (
    ActivityChanged,
    DownlinkChanged,
    DuplicateIdentity,
    GossipStatements,
    Member,
    MembershipEffect,
    ProbeMember,
    ReportMemberChange,
    RosterChanged,
    SyncWith,
)
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.membership.overlay_topology import REDRAW_INTERVAL, Neighbours
from p2pfl_torrent.core.membership.reconnect_schedule import CHECK_INTERVAL, ReconnectSchedule
from p2pfl_torrent.core.peers import PeerId
from simulation.simulated_node import SimulatedNode

LEAVE_SECONDS = 1.0  # for which a leaving peer still runs, so that its farewell is sent


class ProcessNetwork(Protocol):
    """What a process needs of its ``FaultyNetwork``."""

    now: float

    def later(
        self, process: SimulatedProcess, seconds: float, action: Callable[[], None]
    ) -> None: ...
    def feed(self, peer: PeerId, event: ev.ExchangeEvent) -> object: ...
    def kill(self, peer: PeerId) -> None: ...
    def is_answering(self, a: PeerId, b: PeerId) -> bool: ...
    def rests(self, resume: Callable[[], None]) -> bool: ...
    def wake(self) -> None: ...
    def overlay(self, roster: tuple[PeerId, ...], round: int) -> Neighbours: ...
    def update_connections(self, process: SimulatedProcess) -> None: ...


class ProcessRpc(Protocol):
    """What a process needs of its ``MembershipRpc``."""

    def gossip(self, sender: SimulatedProcess, data: bytes) -> None: ...
    def request(self, process: SimulatedProcess, effect: ProbeMember | SyncWith) -> None: ...


class RestingMembership(Membership):
    """A membership machine whose ticks may be left out while nothing fails."""

    def resume(self, now: float) -> None:
        """Go on as if there had been ticks all along, not as after a pause of the process."""
        self._last_tick = self.next_tick = now


@dataclass(eq=False, kw_only=True)
class SimulatedProcess(SimulatedNode):
    """One process of a peer that finds the other members by itself.

    Attributes:
        number: of the peer; each process of a peer has the same.
        round: that the peer trains for or exchanges; 0 before the first.
        thawed_at: when the process last continued after it was frozen, by the network's time.
        joined_at: when it began to look for members, by its own clock.
        most_members: the largest number of members it has seen.
        has_found_round: whether another member said that it is in a round.
        has_finished: whether its program has got the final model.
        has_left: whether it has left the swarm.
        has_waited_in_vain: whether its last wait has ended with too few members.
        has_lied: whether a fault ever made it corrupt pieces, sign two updates or cheat.
        equivocates: whether it signs two updates for each round at the moment.
        hang_seconds: for which its program hangs in the next training.
        hangs_until: when the last hang ends, by the network's time.
        first_round: in which this process has begun.
        waiting: events that arrived while it was frozen.
        members: the roster.
        banned: peers that violated the protocol, and until when no connection to them is made.
    """

    network: ProcessNetwork
    rpc: ProcessRpc
    membership: RestingMembership
    rng: random.Random
    number: int
    round: int = 0
    frozen: bool = False
    thawed_at: float = float("-inf")
    joined_at: float = 0.0
    most_members: int = 0
    has_found_round: bool = False
    has_finished: bool = False
    has_left: bool = False
    has_waited_in_vain: bool = False
    has_lied: bool = False
    equivocates: bool = False
    hang_seconds: float = 0.0
    hangs_until: float = float("-inf")
    first_round: int = 0
    waiting: list[Callable[[], object]] = field(default_factory=list)
    members: dict[PeerId, Member] = field(default_factory=dict)
    dialling: set[PeerId] = field(default_factory=set)
    banned: dict[PeerId, float] = field(default_factory=dict)
    _overlay_neighbours: frozenset[PeerId] = frozenset()
    _former_neighbours: set[PeerId] = field(default_factory=set)
    _is_redraw_planned: bool = False
    _drawn_at: float = float("-inf")
    _reconnect_at: float = 0.0

    @cached_property
    def _reconnect_schedule(self) -> ReconnectSchedule:
        return ReconnectSchedule(self.membership, lambda peer: not self.accepts(peer))

    @property
    def is_training(self) -> bool:
        """Whether it is in a round, or has finished the last one and serves others."""
        return self.round > 0 and not self.has_left

    @property
    def now(self) -> float:
        """The time on this process's clock."""
        return self.network.now + self.ahead

    def start_ticks(self) -> None:
        """Call the membership machine regularly from now on."""
        interval = self.membership.policy.tick
        self.network.later(self, self.rng.uniform(0, interval), self._tick)

    def _resume_ticks(self) -> None:
        self.membership.resume(self.now)
        self.start_ticks()

    def _tick(self) -> None:
        if self.network.rests(self._resume_ticks):
            return
        self.apply_effects(self.membership.tick(self.now))
        if self.now >= self._reconnect_at:
            self._reconnect_at = self.now + CHECK_INTERVAL
            self._reconnect()
        self.network.later(self, self.membership.policy.tick, self._tick)

    def _reconnect(self) -> None:
        """Dial a lost member. Here a dial fails at once, where TCP would go on trying."""
        if member := self._reconnect_schedule.begin_attempt(self.now):
            if self.network.is_answering(self.name, member):
                timeout = self.membership.policy.sync_timeout
                self.rpc.request(self, SyncWith(member, self.membership.addrs(member), timeout))
            self._reconnect_schedule.end_attempt(member)

    def leave(self) -> None:
        """Announce that the peer leaves, and end the process a moment later."""
        self.has_left = True
        self.apply_effects(self.membership.leave())
        self.network.later(self, LEAVE_SECONDS, lambda: self.network.kill(self.name))

    # --- connections -------------------------------------------------------------------------

    def wanted_neighbours(self) -> set[PeerId]:
        """Return the overlay neighbours, with those that were neighbours earlier in this round."""
        return self._former_neighbours | self._overlay_neighbours

    def accepts(self, peer: PeerId) -> bool:
        """Whether a peer is not banned."""
        return self.banned.get(peer, 0.0) <= self.now

    def mark_seen(self, peer: PeerId, round_trip: float | None = None) -> None:
        """Record that a peer has sent something, and the round-trip time if it was measured."""
        self.membership.mark_seen(peer, self.now, round_trip)
        if round_trip is not None:
            self.machine.picker.record_round_trip(peer, round_trip)

    def receive_hello(self, peer: PeerId, record: bytes) -> None:
        """Handle the first message on a connection, which holds the neighbour's record."""
        self.apply_effects(self.membership.receive_statements(record, peer, self.now))
        self.mark_seen(peer)

    def connection_lost(self, peer: PeerId) -> None:
        """Report to the membership machine that a connection failed or could not be opened."""
        self.apply_effects(self.membership.edge_lost(peer))

    def round_begun(self) -> None:
        """Close the connections that only the previous round needed."""
        self._former_neighbours.clear()
        self.network.update_connections(self)

    # --- members -----------------------------------------------------------------------------

    def apply_effects(self, effects: Iterable[MembershipEffect]) -> None:
        """Apply effects of the membership machine."""
        for effect in effects:
            if isinstance(effect, ReportMemberChange):
                if effect.event.change in ("dead", "left"):
                    self._former_neighbours.discard(effect.event.member)
                    self.network.update_connections(self)
            elif isinstance(effect, GossipStatements):
                self.rpc.gossip(self, effect.data)
            elif isinstance(effect, RosterChanged):
                self._roster_changed()
            elif isinstance(effect, ActivityChanged | DownlinkChanged):
                self.network.feed(self.name, effect)
            elif isinstance(effect, DuplicateIdentity):
                raise AssertionError(f"{self.name} takes its own records for another process's")
            else:
                self.rpc.request(self, effect)

    def _roster_changed(self) -> None:
        self.network.wake()
        self.members = {member.peer: member for member in self.membership.roster()}
        self.most_members = max(self.most_members, len(self.members))
        live = {peer: member.joined_round for peer, member in self.members.items()}
        machine = self.membership
        roster = ev.RosterUpdated(
            live,
            machine.dead(),
            machine.left(),
            away=machine.away(),
            finished=machine.finished(),
            former=machine.former(),
        )
        self.network.feed(self.name, roster)
        if not self._is_redraw_planned:
            self._is_redraw_planned = True
            wait = max(0.0, self._drawn_at + REDRAW_INTERVAL - self.network.now)
            self.network.later(self, wait, self._redraw)

    def _redraw(self) -> None:
        self._is_redraw_planned, self._drawn_at = False, self.network.now
        self.draw_overlay()

    def draw_overlay(self) -> None:
        """Connect to the neighbours that the overlay of the current members gives this peer."""
        if self.name not in self.members:
            return
        overlay = self.network.overlay(tuple(self.members), self.round)
        drawn = overlay.get(self.name, frozenset())
        self._former_neighbours |= {
            peer for peer in self._overlay_neighbours - drawn if peer in self.members
        }
        self._overlay_neighbours = drawn
        self.network.update_connections(self)
        self.membership.watch(drawn, self.now)
