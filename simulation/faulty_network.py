"""A simulated network with faults: partitions, lost gossip, frozen processes and wrong clocks.

Its peers connect to each other as real ones do, and try again if that fails. What a stream carries
arrives in order and is never lost, since real transports send it again: it arrives once both peers
run and can reach each other. Gossip may be lost, duplicated or reordered.
"""

import hashlib
import math
import struct
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.membership.overlay_topology import Neighbours, overlay_seed, round_overlay
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.manifest import Manifest
from simulation.simulated_network import (
    SimulatedNetwork,
    SimulatedStream,
)
from simulation.simulated_node import SimulatedNode
from simulation.simulated_process import SimulatedProcess

PING = 1.0  # seconds between two pings on a connection, as in ``ExchangeDriver``
DIAL_TIMEOUT = 10.0  # seconds
FIRST_RETRY, MAX_RETRY = 0.05, 5.0  # seconds between two dials, as in ``ExchangeDriver``
AWAKE_SECONDS = 60.0  # after a fault or a change of a roster, in which all rosters become right
MAX_OVERLAYS = 256  # cached
_EVENT = struct.Struct("<dIB")


@dataclass(frozen=True, slots=True)
class GossipFaults:
    """How unreliable gossip is.

    Attributes:
        loss, duplicated: probability that a message is lost, or delivered twice.
        max_delay: seconds by which a message is delayed at most, so that others overtake it.
    """

    loss: float = 0.0
    duplicated: float = 0.0
    max_delay: float = 0.0


class NetworkChecker(Protocol):
    """What a network tells its ``InvariantChecker``."""

    def killed(self, process: SimulatedProcess) -> None: ...
    def averages_signed(self, process: SimulatedProcess, manifest: Manifest) -> None: ...
    def event_handled(
        self, process: SimulatedProcess, effects: Collection[ev.ExchangeEffect]
    ) -> None: ...


class FaultyNetwork(SimulatedNetwork):
    """A network on which peers join, fail and restart by themselves.

    Args:
        make_process: creates the process of a peer around its exchange machine.
        may_rest: whether pings and the timers of failure detection stop while nothing changes.
            They would take most of the time of a run with long trainings.
        others: the arguments of ``SimulatedNetwork``.

    Attributes:
        checker: is called for each event.
        connected: the peers to which each peer has a connection, in the order of connecting.
    """

    checker: NetworkChecker

    def __init__(
        self,
        *,
        gossip_faults: GossipFaults,
        make_process: Callable[[PeerId, ExchangeMachine], SimulatedProcess],
        may_rest: bool = False,
        **others: Any,
    ) -> None:
        super().__init__(
            **others,
            on_closed=SimulatedNode.exchange_over,
            on_missed=lambda node, round: node.exchange_over(ev.MissedRound(round)),
        )
        self._make_process = make_process
        self._gossip_faults = gossip_faults
        self.connected: dict[PeerId, dict[PeerId, None]] = {}
        self._overlays: dict[tuple[tuple[PeerId, ...], int], Neighbours] = {}
        self._sides: dict[PeerId, int] = {}
        self._held_back: list[tuple[PeerId, PeerId, Callable[[], None]]] = []
        self._trace = hashlib.sha256()
        self._numbers: dict[object, int] = {}
        self._awake_until = AWAKE_SECONDS if may_rest else math.inf
        self._resting: list[Callable[[], None]] = []
        self.at(PING, self._ping)

    def process(self, peer: PeerId) -> SimulatedProcess:
        """Return the latest process of a peer."""
        node = self.nodes[peer]
        assert isinstance(node, SimulatedProcess)
        return node

    def running(self) -> list[SimulatedProcess]:
        """Return all processes that are neither killed nor frozen."""
        found = [self.process(peer) for peer in self.nodes]
        return [process for process in found if not process.killed and not process.frozen]

    def _node(self, peer: PeerId, machine: ExchangeMachine) -> SimulatedNode:
        return self._make_process(peer, machine)

    def overlay(self, roster: tuple[PeerId, ...], round: int) -> Neighbours:
        """Return the neighbours of each member. Peers with the same roster share the result."""
        terms = self.genesis.terms
        key = roster, overlay_seed(terms.seed, terms.topology, round)
        if key not in self._overlays:
            if len(self._overlays) >= MAX_OVERLAYS:
                self._overlays.clear()
            self._overlays[key] = round_overlay(roster, terms, round)
        return self._overlays[key]

    # --- resting -----------------------------------------------------------------------------

    def rests(self, resume: Callable[[], None]) -> bool:
        """Whether a periodic task should stop. If so, ``wake`` calls ``resume``."""
        if is_resting := self.now > self._awake_until:
            self._resting.append(resume)
        return is_resting

    def wake(self, seconds: float = 0.0) -> None:
        """Run all periodic tasks for some time, and for ``AWAKE_SECONDS`` more."""
        self._awake_until = max(self._awake_until, self.now + seconds + AWAKE_SECONDS)
        resting, self._resting = self._resting, []
        for resume in resting:
            resume()

    # --- the trace ---------------------------------------------------------------------------

    def _record(self, process: SimulatedProcess, kind: type[ev.ExchangeEvent]) -> None:
        """Add an event to the trace."""
        number = self._numbers.setdefault(kind, len(self._numbers)) & 0xFF
        self._trace.update(_EVENT.pack(self.now, process.number, number))

    def trace_hash(self) -> str:
        """Return a hash of all events with their times: two runs with the same hash are equal."""
        return self._trace.hexdigest()

    # --- partitions, frozen processes and clocks -----------------------------------------------

    def reaches(self, a: PeerId, b: PeerId) -> bool:
        """Whether no partition separates two peers."""
        return self._sides.get(a, 0) == self._sides.get(b, 0)

    @property
    def is_partitioned(self) -> bool:
        """Whether some peers cannot reach others."""
        return bool(self._sides)

    def partition(self, side: Iterable[PeerId]) -> None:
        """Separate some peers from all others."""
        self._sides = dict.fromkeys(side, 1)

    def heal(self) -> None:
        """End the partition, and deliver what was sent during it."""
        self._sides = {}
        held_back, self._held_back = self._held_back, []
        for a, b, action in held_back:
            self.at(self.now + self.links.latency(a, b), action)

    def run_in(self, node: SimulatedNode, action: Callable[[], object]) -> None:
        """Call a function in a process: later if it is frozen, and never if it was killed."""
        assert isinstance(node, SimulatedProcess)
        if node.frozen:
            node.waiting.append(action)
        elif not node.killed:
            action()

    def _job_done(self, node: SimulatedNode, event: ev.ExchangeEvent) -> None:
        process = self.process(node.name)
        if isinstance(event, ev.ChunksAveraged) and event.manifest is not None:
            self.checker.averages_signed(process, event.manifest)
        if not process.killed:
            self.feed(process.name, event)

    def freeze(self, process: SimulatedProcess) -> None:
        """Stop a process as SIGSTOP does: its connections stay open."""
        process.frozen = True

    def thaw(self, process: SimulatedProcess) -> None:
        """Let a frozen process continue with what has arrived in the meantime."""
        process.frozen, process.thawed_at = False, self.now
        waiting, process.waiting = process.waiting, []
        for action in waiting:
            self.run_in(process, action)
        if not process.killed:
            self._pump(process)

    def advance_clock(self, process: SimulatedProcess, seconds: float) -> None:
        """Set the clock of one process forward."""
        process.ahead += seconds
        if not process.killed:
            self._plan_tick(process)

    # --- connections -------------------------------------------------------------------------

    def update_connections(self, process: SimulatedProcess) -> None:
        """Connect a peer to its neighbours, and close the connections that neither end needs."""
        wanted = process.wanted_neighbours()
        for peer in sorted(wanted):
            self._dial(process, peer, FIRST_RETRY)
        for peer in sorted(self.connected.get(process.name, {}).keys() - wanted):
            other = self.process(peer)
            if not other.killed and process.name not in other.wanted_neighbours():
                self.unlink(process.name, peer)

    def _dial(self, process: SimulatedProcess, peer: PeerId, retry: float) -> None:
        if peer in process.dialling or peer in self.connected.get(process.name, {}):
            return
        process.dialling.add(peer)
        seconds = 4 * self.links.latency(process.name, peer)
        if self.is_silent(process.name, peer):
            seconds = DIAL_TIMEOUT
        self.later(process, seconds, lambda: self._dialled(process, peer, retry))

    def is_silent(self, a: PeerId, b: PeerId) -> bool:
        """Whether peer ``a`` would get no reply from ``b``, not even a refused connection."""
        other = self.nodes.get(b)
        is_frozen = isinstance(other, SimulatedProcess) and other.frozen
        return other is None or is_frozen or not self.reaches(a, b)

    def is_answering(self, a: PeerId, b: PeerId) -> bool:
        """Whether peer ``b`` answers requests of ``a``."""
        return not self.is_silent(a, b) and not self.nodes[b].killed

    def _dialled(self, process: SimulatedProcess, peer: PeerId, retry: float) -> None:
        process.dialling.discard(peer)
        if peer not in process.wanted_neighbours() or peer in self.connected.get(process.name, {}):
            return
        if (
            self.is_answering(process.name, peer)
            and process.accepts(peer)
            and self.process(peer).accepts(process.name)
        ):
            self.link(process.name, peer)
            return
        process.connection_lost(peer)
        pause = retry * process.rng.uniform(0.75, 1.25)
        self.later(process, pause, lambda: self._redial(process, peer, min(MAX_RETRY, 2 * retry)))

    def _redial(self, process: SimulatedProcess, peer: PeerId, retry: float) -> None:
        if peer in process.wanted_neighbours():
            self._dial(process, peer, retry)

    def link(self, a: PeerId, b: PeerId) -> None:
        """Connect two peers. Each sends the other its membership record."""
        self.connected.setdefault(a, {})[b] = None
        self.connected.setdefault(b, {})[a] = None
        for x, y in ((a, b), (b, a)):
            self.process(x).receive_hello(y, self.process(y).membership.record())
        super().link(a, b)
        for x in (a, b):
            self.feed(x, ev.Tick())

    def unlink(self, a: PeerId, b: PeerId) -> None:
        """Close the connection between two peers; both notice it."""
        for x, y in ((a, b), (b, a)):
            self.connected.get(x, {}).pop(y, None)
        super().unlink(a, b)

    def _break_connection(self, a: PeerId, b: PeerId, stream: SimulatedStream) -> None:
        """Close a connection that failed, unless it was replaced. Its ends dial again."""
        if self._streams.get((a, b)) is not stream:
            return
        self.unlink(a, b)
        for x, y in ((a, b), (b, a)):
            process = self.process(x)
            if y in process.wanted_neighbours():
                self.run_in(process, lambda p=process, y=y: self._reconnect(p, y))  # type: ignore[misc]

    def _reconnect(self, process: SimulatedProcess, peer: PeerId) -> None:
        process.connection_lost(peer)
        self._redial(process, peer, FIRST_RETRY)

    def _drop(self, node: SimulatedNode, effect: ev.Drop) -> None:
        """Close the connection to a peer that violated the protocol, and ban it for some time."""
        process = self.process(node.name)
        process.banned[effect.peer] = process.now + effect.seconds
        stream = self._streams.get((node.name, effect.peer))
        if stream is not None:
            self.at(self.now, lambda: self._break_connection(node.name, effect.peer, stream))

    def kill(self, peer: PeerId) -> None:
        """Kill a peer's process. Its neighbours notice it as soon as they can be reached."""
        process = self.process(peer)
        process.disk.absences = process.machine.state.pace.absences.save(process.now)
        process.killed = True
        self.checker.killed(process)
        for other in list(self.connected.get(peer, {})):
            stream = self._streams[other, peer]
            self._when_reachable(
                other,
                peer,
                lambda o=other, s=stream: self._break_connection(o, peer, s),  # type: ignore[misc]
            )

    def _when_reachable(self, a: PeerId, b: PeerId, action: Callable[[], None]) -> None:
        if self.reaches(a, b):
            self.at(self.now + self.links.latency(a, b), action)
        else:
            self._held_back.append((a, b, action))

    def _ping(self) -> None:
        """Let both ends of each connection know, once a second, that the other one is alive."""
        if self.rests(self._ping):
            return
        self.at(self.now + PING, self._ping)
        for a, others in self.connected.items():
            one = self.process(a)
            for b in others:
                if a < b and self.reaches(a, b):
                    other = self.process(b)
                    if not (one.killed or one.frozen or other.killed or other.frozen):
                        round_trip = 2 * self.links.latency(a, b)
                        one.mark_seen(b, round_trip)
                        other.mark_seen(a, round_trip)

    # --- events and messages -----------------------------------------------------------------

    def feed(self, peer: PeerId, event: ev.ExchangeEvent) -> list[ev.ExchangeEffect]:
        """Pass an event to a peer's machine, as soon as its process runs."""
        process = self.process(peer)
        if process.frozen:
            # Closed connections come first: they may have been replaced in the meantime.
            is_close = isinstance(event, ev.HolderClosed | ev.FetcherClosed)
            position = 0 if is_close else len(process.waiting)
            process.waiting.insert(position, lambda: self._feed_late(process, event))
            return []
        self._record(process, type(event))
        return super().feed(peer, event)

    def _fed(self, node: SimulatedNode, effects: list[ev.ExchangeEffect]) -> None:
        self.checker.event_handled(self.process(node.name), effects)

    def _feed_late(self, process: SimulatedProcess, event: ev.ExchangeEvent) -> None:
        if self.nodes[process.name] is process:
            self.feed(process.name, event)

    def _pump(self, node: SimulatedNode) -> None:
        assert isinstance(node, SimulatedProcess)
        if not node.frozen:
            super()._pump(node)

    def _arrive(
        self, node: SimulatedNode, event: ev.ExchangeEvent, stream: SimulatedStream | None
    ) -> None:
        assert isinstance(node, SimulatedProcess)
        if stream is not None:
            stream.unread[node.name].append(event)
            self._read_oldest(node, stream)
        elif node.frozen:
            node.waiting.append(lambda: self._arrive(node, event, None))
        else:
            super()._arrive(node, event, None)

    def _read_oldest(self, process: SimulatedProcess, stream: SimulatedStream) -> None:
        """Pass on the oldest unread message of a stream, as soon as its receiver can read it."""
        sender = stream.holder if stream.fetcher == process.name else stream.fetcher
        if process.frozen:
            process.waiting.append(lambda: self._read_oldest(process, stream))
        elif not self.reaches(process.name, sender):
            again = partial(self._read_oldest, process, stream)
            self._held_back.append((sender, process.name, again))
        else:
            if stream.is_open and not process.killed:
                process.mark_seen(sender)
            super()._arrive(process, stream.unread[process.name].popleft(), stream)

    def _gossip(
        self, node: SimulatedNode, effect: ev.PublishManifest | ev.PublishAvailability
    ) -> None:
        for peer in self.nodes:
            if isinstance(effect, ev.PublishManifest):
                event: ev.ExchangeEvent = ev.ManifestGossip(node.name, effect.data)
            elif peer in self.connected.get(node.name, {}):
                event = ev.AvailabilityGossip(node.name, effect.data)
            else:
                continue
            self.gossip_to(node.name, peer, lambda p, e=event: self._deliver(self.now, p, e))  # type: ignore[misc]

    def publish_manifest(self, process: SimulatedProcess, manifest: bytes) -> None:
        """Gossip a manifest that the peer's machine does not know of."""
        self._gossip(process, ev.PublishManifest(manifest))

    def gossip_to(
        self, sender: PeerId, peer: PeerId, deliver: Callable[[SimulatedProcess], None]
    ) -> None:
        """Deliver a gossip message to one peer: once, twice or not at all."""
        process = self.process(peer)
        if peer == sender or process.killed or not self.reaches(sender, peer):
            return
        faults, chance = self._gossip_faults, self.rng.random()
        if chance < faults.loss:
            return
        for _ in range(1 + (chance > 1.0 - faults.duplicated)):
            delay = 2 * self.links.latency(sender, peer) + self.rng.random() * faults.max_delay
            self.at(self.now + delay, lambda: deliver(process))
