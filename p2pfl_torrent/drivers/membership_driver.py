"""Drives one membership machine: its timers, probes, synchronisation and gossip.

The node that owns the driver reports what it receives on the chunk streams, and builds the overlay
from the roster. No method fails because of data from another peer, unless its docstring says so.
"""

from collections.abc import Callable, Iterable, Sequence, Set
from typing import Protocol

import trio

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.activity import Activity
from p2pfl_torrent.core.membership.member_messages import (
    Alive,
    HasMet,
    Join,
    MemberRequest,
    MemberResponse,
    Mismatch,
    Probe,
    Refused,
    Statements,
    Sync,
    Welcome,
    answer_sync,
    check_room,
    check_terms,
    first_sync,
    has_other_schedule,
    second_sync,
)
from p2pfl_torrent.core.membership.membership_effects import (
    ActivityChanged,
    DownlinkChanged,
    DuplicateIdentity,
    GossipStatements,
    Member,
    MembershipEffect,
    ReportMemberChange,
    SyncWith,
)
from p2pfl_torrent.core.membership.membership_effects import ProbeMember as ProbeEffect
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.membership.statement_relay import StatementRelay
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import (
    Genesis,
    Terms,
    decode_genesis,
    decode_terms,
    encode_terms,
)
from p2pfl_torrent.core.user_events import MemberChanged
from p2pfl_torrent.drivers.exchange_driver import TaskStatus
from p2pfl_torrent.drivers.interfaces import EdgeClosedError

MAX_PROBES = 16  # at once; each may need a connection, whose handshake takes some 10 ms of CPU time
MAX_SYNCS = 16  # members with which statements are compared at a time
MIN_CONCURRENT = 2  # limit of both on an overloaded peer
MAX_QUEUED_SYNCS = 64  # peers to synchronise with, including those that wait; gossip carries the
# same statements
GOSSIP_PAUSE = 0.1  # seconds between two batches of statements, for a peer that keeps up
LEAVE_TIMEOUT = 2.0
ANNOUNCE_TIMEOUT = 2.0


class MemberNetwork(Protocol):
    """Sends requests and gossip to other members."""

    async def request(
        self, peer: PeerId, addrs: Sequence[str], request: MemberRequest, timeout: float
    ) -> MemberResponse:
        """Send a request on a new stream, connecting first if necessary, and return the response.

        Raises:
            EdgeClosedError: the peer cannot be reached, or did not respond within ``timeout``
                seconds.
            RemoteProtocolError: the response is malformed.
        """
        ...

    async def gossip(self, data: bytes, holders: Set[PeerId]) -> None:
        """Send a batch of statements to a few connected peers, but not to those that have it."""
        ...

    def num_received(self, peer: PeerId) -> int:
        """Return a number that grows whenever anything arrives from a peer, by any protocol."""
        ...


def _ignore_other_swarm(welcome: Welcome, via: PeerId) -> None:
    """Default of ``on_other_swarm``."""


def _ignore_fault(peer: PeerId, reason: str) -> None:
    """Default of ``on_fault``."""


def _ignore_shared_identity(addrs: Sequence[str]) -> None:
    """Default of ``on_shared_identity``."""


class MembershipDriver:
    """Runs the membership machine of one peer.

    Args:
        terms: those of the genesis, with the schedule that is configured now.
        on_change: called for every change to report to the user. Must return quickly and not raise.
        on_roster: called with every new roster. Must return quickly and not raise.
        on_fault: called with a peer that violated the protocol, and the reason.
        on_other_swarm: called when a peer is in, or knows, another swarm with compatible terms.
        on_shared_identity: called with the addresses of another process that uses this peer's key.
        on_join: called with each request to join, and its sender. Must return quickly.
        on_activity: called with each change of a member's activity or downlink. Must return
            quickly.
        on_proposal: called with the genesis that a newcomer proposes, and the newcomer. Returns
            whether this peer moves to that swarm.

    Attributes:
        machine: the membership machine. Read it freely, but change it only through this driver.
        on_unrest: called after each tick at which the machine is not calm. Must return quickly.
    """

    def __init__(
        self,
        machine: Membership,
        genesis: Genesis,
        network: MemberNetwork,
        *,
        terms: Terms | None = None,
        on_change: Callable[[MemberChanged], None],
        on_roster: Callable[[tuple[Member, ...]], None],
        on_fault: Callable[[PeerId, str], None] = _ignore_fault,
        on_other_swarm: Callable[[Welcome, PeerId], None] = _ignore_other_swarm,
        on_shared_identity: Callable[[Sequence[str]], None] = _ignore_shared_identity,
        on_join: Callable[[Join, PeerId], None] = lambda join, sender: None,
        on_activity: Callable[[ActivityChanged | DownlinkChanged], None] = lambda change: None,
        on_proposal: Callable[[Genesis, PeerId], bool] = lambda genesis, sender: False,
        clock: Callable[[], float] = trio.current_time,
    ) -> None:
        self.machine = machine
        self._on_join = on_join
        self._on_activity = on_activity
        self._on_proposal = on_proposal
        self.on_unrest: Callable[[], None] = lambda: None
        self._sleep = trio.CancelScope()  # until the next tick
        self._has_stopped = False
        self._genesis = genesis
        self._met: set[PeerId] = set()  # the members from which anything has arrived directly
        self._terms = terms or genesis.terms
        self._network = network
        self._on_change = on_change
        self._on_roster = on_roster
        self._on_fault = on_fault
        self._on_other_swarm = on_other_swarm
        self._on_shared_identity = on_shared_identity
        self._clock = clock
        self._nursery: trio.Nursery | None = None
        self._deferred: list[MembershipEffect] = []
        self._syncing: dict[PeerId, SyncWith | None] = {}
        self._probe_limit = trio.CapacityLimiter(MAX_PROBES)
        self._sync_limit = trio.CapacityLimiter(MAX_SYNCS)
        self._relay = StatementRelay(machine.member_table)
        self._gossip_queued = trio.Event()

    async def run(self, *, task_status: TaskStatus = trio.TASK_STATUS_IGNORED) -> None:
        """Run the machine until cancelled. Effects wait until then."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._publish)
            deferred, self._deferred = self._deferred, []
            self._apply(deferred)
            task_status.started()
            try:
                while True:
                    self._apply(self.machine.tick(self._clock()))
                    if not self.machine.is_calm:
                        self.on_unrest()
                    seconds = max(0.0, self.machine.next_tick - self._clock())
                    with trio.move_on_after(seconds) as self._sleep:
                        await trio.sleep_forever()
            finally:
                self._nursery = None
                self._has_stopped = True

    async def leave(self) -> None:
        """Announce that this peer leaves. Returns when some peers know, or after two seconds."""
        effects = self.machine.leave()
        with trio.move_on_after(LEAVE_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for effect in effects:
                    if isinstance(effect, SyncWith):
                        nursery.start_soon(self._synchronise_with, effect)
                    elif isinstance(effect, GossipStatements):
                        self._relay.add(effect.data, self.machine.local)
                while batch := self._relay.take_batch():
                    await self._network.gossip(*batch)
        self._apply(
            [effect for effect in effects if not isinstance(effect, SyncWith | GossipStatements)]
        )

    # --- events from the node ------------------------------------------------------------------

    def set_activity(self, activity: Activity | None) -> None:
        """See ``Membership.set_activity``."""
        self._apply(self.machine.set_activity(activity))

    def set_downlink(self, rate: int) -> None:
        """See ``Membership.set_downlink``."""
        self._apply(self.machine.set_downlink(rate))

    def set_classes(self, entry: str) -> None:
        """See ``Membership.set_classes``."""
        self._apply(self.machine.set_classes(entry))

    def set_no_path(self, member: PeerId | None) -> None:
        """See ``Membership.set_no_path``."""
        self._apply(self.machine.set_no_path(member))

    def set_spread(self, seconds: float) -> None:
        """See ``Membership.set_spread``."""
        self._apply(self.machine.set_spread(seconds))

    def set_ready(self, joined_round: int) -> None:
        """See ``Membership.set_ready``."""
        self._apply(self.machine.set_ready(joined_round))

    def moved(self, addrs: Sequence[str]) -> None:
        """See ``Membership.moved``."""
        self._apply(self.machine.moved(addrs))

    async def introduce(self, node: PeerId, addrs: Sequence[str]) -> None:
        """Exchange statements with a bootstrap node or a member, and return when that is done."""
        effect = SyncWith(node, tuple(addrs), self.machine.policy.sync_timeout)
        for _ in range(2):  # the first time, it may only learn of the swarm
            await self._synchronise_with(effect)

    async def announce_to(self, members: Iterable[PeerId]) -> None:
        """Send this peer's record to members. Returns when they have it, or after two seconds."""
        request = Probe(self._genesis.swarm_id, self.machine.record())
        timeout = self.machine.policy.sync_timeout
        with trio.move_on_after(ANNOUNCE_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for peer in members:
                    addrs = self.machine.addrs(peer)
                    nursery.start_soon(self._request, peer, addrs, request, timeout)

    def round_changed(self, round: int) -> None:
        """See ``Membership.round_changed``."""
        self.machine.round_changed(round)

    def watch(self, neighbours: Iterable[PeerId]) -> None:
        """See ``Membership.watch``."""
        self.machine.watch(neighbours, self._clock())

    def mark_seen(self, peer: PeerId, round_trip: float | None = None) -> None:
        """See ``Membership.mark_seen``."""
        self.machine.mark_seen(peer, self._clock(), round_trip)
        if peer in self.machine.member_table:
            self._met.add(peer)

    def admission_changed(self, peer: PeerId) -> None:
        """See ``Membership.admission_changed``."""
        self._apply(self.machine.admission_changed(peer))

    def edge_lost(self, peer: PeerId) -> None:
        """See ``Membership.edge_lost``."""
        self._apply(self.machine.edge_lost(peer))

    def expect_circuit(self, peer: PeerId) -> None:
        """See ``Membership.expect_circuit``."""
        self.machine.expect_circuit(peer, self._clock())

    def gossip_received(self, data: bytes, via: PeerId) -> None:
        """Handle statements that a connected peer has gossiped, and pass the new ones on."""
        if self._receive(data, via):
            self._queue_gossip(data, via)

    def record_received(self, data: bytes, sender: PeerId) -> None:
        """Handle a peer's record from its Hello, or statements from a Welcome."""
        self._receive(data, sender)

    def answer(self, request: MemberRequest, sender: PeerId) -> MemberResponse:
        """This member's response to a request of the members protocol.

        Raises:
            RemoteProtocolError: the request violates the protocol.
        """
        if isinstance(request, HasMet):  # no sign of life: the sender may not return
            has_met = request.swarm == self._genesis.swarm_id and sender in self._met
            return Alive(self.machine.record()) if has_met else Refused("this peer has not met it")
        self.mark_seen(sender)
        if isinstance(request, Join):
            self._on_join(request, sender)
            return self._answer_join(request, sender)
        if request.swarm != self._genesis.swarm_id:
            return Refused("this peer is in another swarm")
        self._apply(self.machine.receive_statements(request.news, sender, self._clock()))
        if isinstance(request, Sync):
            return answer_sync(self.machine.member_table, request)
        return Alive(self.machine.record())

    def _answer_join(self, join: Join, sender: PeerId) -> MemberResponse:
        refusal = check_terms(join, self._terms, self._genesis)
        if not self._terms.is_compatible(decode_terms(join.terms)):
            assert refusal is not None
            return refusal
        if join.genesis == self._genesis.encode():
            self._apply(self.machine.receive_statements(join.record, sender, self._clock()))
        elif join.record:  # a member of the other swarm, not a newcomer that proposes one
            self._on_other_swarm(Welcome(join.genesis, join.record), sender)
        elif join.genesis and self._on_proposal(decode_genesis(join.genesis), sender):
            return Welcome(join.genesis, b"")
        refusal = refusal or check_room(self.machine.member_table, sender)
        return refusal or Welcome(self._genesis.encode(), self.machine.statements())

    # --- applying effects ----------------------------------------------------------------------

    def _receive(self, data: bytes, sender: PeerId) -> bool:
        """Merge a batch of statements, and return whether it was valid."""
        try:
            effects = self.machine.receive_statements(data, sender, self._clock())
        except RemoteProtocolError as error:
            self._on_fault(sender, error.reason)
            return False
        self._apply(effects)
        return True

    def _queue_gossip(self, data: bytes, sender: PeerId) -> None:
        self._relay.add(data, sender)
        if self._relay.has_queued:
            self._gossip_queued.set()

    def _apply(self, effects: Iterable[MembershipEffect]) -> None:
        if self.machine.is_calm and self.machine.has_news:
            self._sleep.cancel()
        for effect in effects:
            if isinstance(effect, ReportMemberChange):
                self._on_change(effect.event)
            elif isinstance(effect, GossipStatements):
                self._queue_gossip(effect.data, self.machine.local)
            elif isinstance(effect, ProbeEffect | SyncWith):
                self._start(effect)
            elif isinstance(effect, ActivityChanged | DownlinkChanged):
                self._on_activity(effect)
            elif isinstance(effect, DuplicateIdentity):
                self._on_shared_identity(effect.addrs)
            else:
                self._on_roster(self.machine.roster())

    def _start(self, effect: ProbeEffect | SyncWith) -> None:
        if self._nursery is None:
            self._deferred.append(effect)
        elif isinstance(effect, ProbeEffect):
            self._nursery.start_soon(self._probe, effect)
        elif effect.peer in self._syncing:
            self._syncing[effect.peer] = effect  # synchronise once more after the current run
        elif len(self._syncing) < MAX_QUEUED_SYNCS:
            self._syncing[effect.peer] = None
            self._nursery.start_soon(self._sync, effect)

    async def _publish(self) -> None:
        while True:
            await self._gossip_queued.wait()
            self._gossip_queued = trio.Event()
            while batch := self._relay.take_batch():
                await self._network.gossip(*batch)
                await trio.sleep(GOSSIP_PAUSE * self.machine.health_multiplier)

    async def _probe(self, effect: ProbeEffect) -> None:
        ok = False
        async with self._probe_limit:
            request = Probe(self._genesis.swarm_id, effect.news)
            received_before = self._network.num_received(effect.peer)
            deadline = trio.current_time() + effect.timeout
            response = await self._request(effect.peer, effect.addrs, request, effect.timeout)
        if isinstance(response, Alive):
            ok = True
            self._receive(response.record, effect.peer)
        elif trio.current_time() >= deadline:
            # A peer that gets little processor time needs long for an answer, but is not silent.
            ok = self._network.num_received(effect.peer) > received_before
        self._apply(self.machine.probe_finished(effect.peer, ok, self._clock()))

    async def _sync(self, effect: SyncWith) -> None:
        next_sync: SyncWith | None = effect
        while next_sync is not None:
            async with self._sync_limit:
                await self._synchronise_with(next_sync)
            next_sync, self._syncing[effect.peer] = self._syncing[effect.peer], None
        del self._syncing[effect.peer]

    async def _synchronise_with(self, effect: SyncWith) -> None:
        """Exchange statements with a peer until both know the same. Takes one or two requests."""
        swarm, table = self._genesis.swarm_id, self.machine.member_table
        request: Sync | None = first_sync(swarm, table, effect.news)
        while request is not None:
            response = await self._request(effect.peer, effect.addrs, request, effect.timeout)
            if not isinstance(response, Statements):
                # A member may have moved to a swarm with another number of rounds.
                may_know_other = effect.peer not in table or self._genesis.has_open_rounds
                if isinstance(response, Refused) and may_know_other:
                    await self._register(effect)
                return
            self.mark_seen(effect.peer)
            self._receive(response.news, effect.peer)
            if request.fingerprints is not None:
                return
            try:
                request = second_sync(swarm, table, response)
            except RemoteProtocolError as error:
                self._on_fault(effect.peer, error.reason)
                return

    def _limit_concurrency(self) -> None:
        """Run fewer requests at once while responses arrive too late. Each timeout wastes work."""
        multiplier = self.machine.health_multiplier
        self._probe_limit.total_tokens = max(MIN_CONCURRENT, round(MAX_PROBES / multiplier))
        self._sync_limit.total_tokens = max(MIN_CONCURRENT, round(MAX_SYNCS / multiplier))

    async def _register(self, effect: SyncWith) -> None:
        """Introduce the swarm to a bootstrap node that does not know it (any more)."""
        genesis = self._genesis.encode()
        join = Join(encode_terms(self._genesis.terms), genesis, self.machine.record())
        response = await self._request(effect.peer, effect.addrs, join, effect.timeout)
        if isinstance(response, Mismatch) and has_other_schedule(response, self._terms):
            join = Join(response.terms, b"", b"")
            response = await self._request(effect.peer, effect.addrs, join, effect.timeout)
        if isinstance(response, Welcome):
            if response.genesis == genesis:
                self._receive(response.statements, effect.peer)
            else:
                self._on_other_swarm(response, effect.peer)

    async def _request(
        self, peer: PeerId, addrs: Sequence[str], request: MemberRequest, timeout: float
    ) -> MemberResponse | None:
        response: MemberResponse | None = None
        with trio.move_on_after(timeout) as scope:
            try:
                response = await self._network.request(peer, addrs, request, timeout)
            except EdgeClosedError:
                pass  # the peer cannot be reached; the caller handles the missing response
            except RemoteProtocolError as error:
                self._on_fault(peer, error.reason)
        late = scope.cancelled_caught or trio.current_time() >= scope.deadline
        self.machine.request_finished(in_time=not late)
        self._limit_concurrency()
        # A dial that calls ``introduce`` can outlive the swarm, whose store is closed by then.
        return None if self._has_stopped else response
