"""A network on virtual time that carries the messages between the exchange machines of many peers.

Messages are encoded and decoded as on a real network. Two neighbours share two streams, one for the
requests of each, and a stream delivers in order. Gossip reaches all peers after twice the latency,
or none. The network checks that every request is answered exactly once. A run depends only on the
arguments, so it can be repeated.
"""

import hashlib
import heapq
import itertools
import random
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from p2pfl_torrent.core.errors import LocalProtocolError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.exchange.exchange_state import ExchangePolicy
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId, Sign
from p2pfl_torrent.core.round.context import Context
from p2pfl_torrent.core.round.plan import Plan, make_plan
from p2pfl_torrent.core.round.round_merger import RoundMerger
from p2pfl_torrent.core.routes import route_of
from p2pfl_torrent.core.secure_sums.secure_rounds import SecureRounds
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.core.transfer.manifest import ChunkEntry, block_hashes
from p2pfl_torrent.core.transfer.messages import (
    FRAME_HEADER,
    Delivery,
    Message,
    Piece,
    Reject,
    Request,
    decode_body,
    encode_message,
    parse_frame_header,
)
from p2pfl_torrent.core.transfer.standing_requests import split_into_pieces
from p2pfl_torrent.core.transfer.uploader import Upload
from simulation.coroutines import run_task
from simulation.simulated_jobs import do_job
from simulation.simulated_links import Links
from simulation.simulated_node import SimulatedNode
from simulation.simulated_storage import (
    FunctionRanker,
    SimulatedStorage,
    StoredWeights,
)

MIN_TICK = 0.005  # seconds between two timer calls, as in ``ExchangeDriver``
MAX_CONTROL = 1 << 20
JOB_SECONDS = 0.01  # to compute some averages or sums
SIGNED_ROUNDS = 4  # rounds whose verified chunks are cached
# As in ``ExchangeDriver``:
WAKES_WRITERS = (
    ev.FromFetcher,
    ev.FetcherClosed,
    ev.Tick,
    ev.UpdateReady,
    ev.UpdateAhead,
    ev.ChunksAveraged,
)


def sign_as(peer: str) -> Sign:
    """Return a function that signs as a peer, for ``verify``. Simulated peers need no keys."""
    return lambda message: hashlib.sha256(peer.encode() + message).digest()


def verify(peer: PeerId, message: bytes, signature: bytes) -> bool:
    """Whether a signature was made by ``sign_as`` for this peer."""
    return signature == hashlib.sha256(peer.encode() + message).digest()


@dataclass
class SimulatedStream:
    """A stream on which ``fetcher`` sends requests, and ``holder`` answers them.

    Attributes:
        last_question, last_answer: when the latest message of each direction arrives.
        unread: for each end, the messages that a partition or a frozen process holds back.
    """

    fetcher: PeerId
    holder: PeerId
    open_requests: set[int] = field(default_factory=set)
    is_open: bool = True
    last_question: float = 0.0
    last_answer: float = 0.0
    unread: defaultdict[PeerId, deque[ev.ExchangeEvent]] = field(
        default_factory=lambda: defaultdict(deque)
    )


class SimulatedNetwork:
    """Peers, the links between them, and the virtual time.

    Args:
        gossip: whether gossip is delivered.
        on_closed: called for each round that a peer has closed, after ``SimulatedNode.closed`` was
            set.
        on_missed: called for each round that a peer has missed.

    Attributes:
        now: seconds since the start.
        fed: number of events that the machines have handled.
    """

    def __init__(
        self,
        *,
        genesis: Genesis,
        layout: Layout,
        links: Links,
        policy: ExchangePolicy | None = None,
        gossip: bool = True,
        seed: int = 0,
        on_closed: Callable[[SimulatedNode, ev.CloseRound], object] = lambda node, close: None,
        on_missed: Callable[[SimulatedNode, int], object] = lambda node, round: None,
    ) -> None:
        self.now = 0.0
        self.genesis = genesis
        self.layout = layout
        self.links = links
        self.gossip = gossip
        self.rng = random.Random(seed)
        self.nodes: dict[PeerId, SimulatedNode] = {}
        self.fed = 0
        self._policy = policy if policy is not None else ExchangePolicy()
        self._on_closed = on_closed
        self._on_missed = on_missed
        self._streams: dict[tuple[PeerId, PeerId], SimulatedStream] = {}
        self._signed: dict[tuple[UpdateId, int], bytes] = {}
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._handlers: dict[type[Any], Callable[[Any, Any], None]] = {
            ev.ToHolder: self._send_to_holder,
            ev.ToFetcher: self._send_to_fetcher,
            ev.PublishManifest: self._gossip,
            ev.PublishAvailability: self._gossip,
            ev.StoreManifest: self._store_manifest,
            ev.StoreBlocks: self._store_blocks,
            ev.StoreComplete: self._complete_chunk,
            ev.AverageChunks: self._start_job,
            ev.SumChunks: self._start_job,
            ev.SignSeal: self._start_job,
            ev.DeleteFiles: self._start_job,
            ev.Drop: self._drop,
            ev.CloseRound: self._close_round,
            ev.MissedRound: self._miss_round,
            ev.ReportEvent: self._report,
            ev.LogDecision: lambda node, effect: None,
        }

    # --- peers and connections ---------------------------------------------------------------

    def add(self, peer: PeerId, uplink: int = 0) -> SimulatedNode:
        """Add a peer without connections. An earlier one with this name is replaced.

        Args:
            uplink: the bytes per second that it announces; 0 for none.
        """
        machine = ExchangeMachine(
            route=route_of(self.genesis.terms),
            local=peer,
            genesis=self.genesis,
            layout=self.layout,
            policy=replace(self._policy, uplink=uplink),
            verify=verify,
            rng=random.Random(f"{peer}{self.rng.random()}"),
        )
        node = self.nodes[peer] = self._node(peer, machine)
        return node

    def _node(self, peer: PeerId, machine: ExchangeMachine) -> SimulatedNode:
        return SimulatedNode(peer, machine)

    def link(self, a: PeerId, b: PeerId) -> None:
        """Connect two peers. Streams that are still open are replaced."""
        for fetcher, holder in ((a, b), (b, a)):
            replaced = self._streams.get((fetcher, holder))
            if replaced is not None:
                replaced.is_open = False
            self._streams[fetcher, holder] = SimulatedStream(fetcher, holder)
        for x, y in ((a, b), (b, a)):
            self.feed(x, ev.HolderOpened(y))
            self.feed(x, ev.FetcherOpened(y))

    def unlink(self, a: PeerId, b: PeerId) -> None:
        """Close the connection between two peers; both notice it."""
        for x, y in ((a, b), (b, a)):
            stream = self._streams.pop((x, y), None)
            if stream is None:
                continue
            stream.is_open = False
            for end, event in (
                (stream.fetcher, ev.HolderClosed(stream.holder)),
                (stream.holder, ev.FetcherClosed(stream.fetcher)),
            ):
                if not self.nodes[end].killed:
                    self.feed(end, event)

    def is_linked(self, a: PeerId, b: PeerId) -> bool:
        """Whether two peers have a connection."""
        return (a, b) in self._streams

    def is_answering(self, a: PeerId, b: PeerId) -> bool:
        """Whether peer ``b`` answers requests of ``a``."""
        return not self.nodes[b].killed

    def kill(self, peer: PeerId) -> None:
        """Kill a peer. Its neighbours notice that the connection is closed."""
        self.nodes[peer].killed = True
        for a, b in list(self._streams):
            if peer in (a, b) and (a, b) in self._streams:
                self.unlink(a, b)

    def members(self, live: Iterable[PeerId], dead: Iterable[PeerId] = (), since: int = 1) -> None:
        """Tell all peers who the members are, and that they take part from round ``since`` on."""
        roster = ev.RosterUpdated(dict.fromkeys(live, since), frozenset(dead))
        for node in list(self.nodes.values()):
            if not node.killed:
                self.feed(node.name, roster)

    # --- time --------------------------------------------------------------------------------

    def feed(self, peer: PeerId, event: ev.ExchangeEvent) -> list[ev.ExchangeEffect]:
        """Pass an event to a peer's machine, and apply the effects that it returns."""
        node = self.nodes[peer]
        effects = node.machine.handle(event, self.now + node.ahead)
        self.fed += 1
        self._fed(node, effects)
        for effect in effects:
            self._apply(node, effect)
        if isinstance(event, WAKES_WRITERS):
            self._pump(node)
        self._plan_tick(node)
        return effects

    def _fed(self, node: SimulatedNode, effects: list[ev.ExchangeEffect]) -> None:
        """Called with the effects of each event before they are applied; for subclasses."""

    def clock(self, node: SimulatedNode) -> float:
        """Return the time on a peer's own clock."""
        return self.now + node.ahead

    def at(self, when: float, action: Callable[[], None]) -> None:
        """Call a function at a time."""
        heapq.heappush(self._queue, (when, next(self._order), action))

    def later(self, node: SimulatedNode, seconds: float, action: Callable[[], object]) -> None:
        """Call a function in a peer's process after some time."""
        self.at(self.now + seconds, lambda: self.run_in(node, action))

    def run_in(self, node: SimulatedNode, action: Callable[[], object]) -> None:
        """Call a function in a peer's process, unless that was killed."""
        if not node.killed:
            action()

    def run_until(self, condition: Callable[[], bool], limit: float = 300.0) -> None:
        """Let time pass until a condition holds.

        Raises:
            LocalProtocolError: it does not hold after ``limit`` seconds, or when no event is left.
        """
        end = self.now + limit
        while not condition():
            if not self._queue:
                raise LocalProtocolError(f"no event is left at {self.now:.3f} s")
            if self._queue[0][0] > end:
                raise LocalProtocolError(f"the condition does not hold after {limit} s")
            self._step()

    def run(self, seconds: float) -> None:
        """Let time pass, and handle the events of that time."""
        end, queue = self.now + seconds, self._queue
        while queue and queue[0][0] <= end:
            self.now, _, action = heapq.heappop(queue)
            action()
        self.now = end

    def _step(self) -> None:
        self.now, _, action = heapq.heappop(self._queue)
        action()

    def _plan_tick(self, node: SimulatedNode) -> None:
        wakeup = node.machine.next_wakeup(self.now + node.ahead) - node.ahead
        due = max(self.now + MIN_TICK, wakeup)
        if node.tick_at <= self.now or due < node.tick_at:
            node.tick_at = due
            self.at(due, lambda: self._tick(node, due))

    def _tick(self, node: SimulatedNode, due: float) -> None:
        if node.tick_at == due and not node.killed:
            node.tick_at = -1.0
            self.feed(node.name, ev.Tick())

    # --- effects -----------------------------------------------------------------------------

    def _apply(self, node: SimulatedNode, effect: ev.ExchangeEffect) -> None:
        self._handlers[type(effect)](node, effect)

    def _send_to_holder(self, node: SimulatedNode, effect: ev.ToHolder) -> None:
        self._request(node.name, effect.peer, effect.message)

    def _send_to_fetcher(self, node: SimulatedNode, effect: ev.ToFetcher) -> None:
        self._answer(node.name, effect.peer, effect.message)

    def _store_manifest(self, node: SimulatedNode, effect: ev.StoreManifest) -> None:
        update = effect.manifest.update
        node.manifests[update] = effect.manifest
        node.complete.setdefault(update, set())

    def _store_blocks(self, node: SimulatedNode, effect: ev.StoreBlocks) -> None:
        stop = effect.offset + len(effect.data)
        file = node.file(effect.update, effect.chunk)
        assert isinstance(file, bytearray)  # a complete chunk gets no new blocks
        file[effect.offset : stop] = effect.data

    def _start_job(self, node: SimulatedNode, job: ev.Job) -> None:
        async def work() -> None:
            if not node.killed and self.nodes[node.name] is node:
                merger = node.rounds.merger if node.rounds else self._plain_merger(node)
                for event in await do_job(job, node, merger):
                    self._job_done(node, event)

        self.later(node, JOB_SECONDS, lambda: run_task(work()))

    def _job_done(self, node: SimulatedNode, event: ev.ExchangeEvent) -> None:
        self.feed(node.name, event)

    def _plain_merger(self, node: SimulatedNode) -> RoundMerger:
        """Return a merger for a node that runs no rounds of its own, and has only its start."""
        weights = StoredWeights({node.machine.round - 1: (node.start_hash, node.start or {})})
        storage = SimulatedStorage(self.plan, node, weights, random.Random(0))
        return RoundMerger(self.context(node, storage, FunctionRanker(lambda *_: [])))

    @cached_property
    def plan(self) -> Plan:
        """The plan of the swarm's rounds."""
        return make_plan(self.genesis, self.layout)

    def context(
        self,
        node: SimulatedNode,
        storage: SimulatedStorage,
        ranker: FunctionRanker,
        sums: SecureRounds | None = None,
    ) -> Context:
        """Return what the stages of a round need of a node."""
        return Context(
            plan=self.plan,
            local=node.name,
            sign=sign_as(node.name),
            registry=node.machine.registry,
            storage=storage,
            ranker=ranker,
            emit=node.events.append,
            sums=sums,
        )

    def _drop(self, node: SimulatedNode, effect: ev.Drop) -> None:
        self.at(self.now, lambda: self.unlink(node.name, effect.peer))

    def _close_round(self, node: SimulatedNode, effect: ev.CloseRound) -> None:
        if effect.round in node.closed:
            raise LocalProtocolError(f"{node.name} closed round {effect.round} twice")
        node.closed[effect.round], node.closed_at[effect.round] = effect, self.now
        self._on_closed(node, effect)

    def _miss_round(self, node: SimulatedNode, effect: ev.MissedRound) -> None:
        node.missed.append(effect.round)
        self._on_missed(node, effect.round)

    def _report(self, node: SimulatedNode, effect: ev.ReportEvent) -> None:
        node.events.append(effect.event)

    def _complete_chunk(self, node: SimulatedNode, effect: ev.StoreComplete) -> None:
        entry = node.machine.registry[effect.update].manifest.entries[effect.chunk]
        signed = self.as_signed(effect.update, effect.chunk, entry, node)
        if signed is None:
            raise LocalProtocolError(
                f"{node.name} stored chunk {effect.chunk} without verifying it"
            )
        # All peers share the bytes of a chunk, or large swarms would not fit into memory.
        node.blocks[effect.update, effect.chunk] = signed
        node.complete.setdefault(effect.update, set()).add(effect.chunk)

    def as_signed(
        self, update: UpdateId, chunk: int, entry: ChunkEntry, node: SimulatedNode
    ) -> bytes | None:
        """Return a peer's file of a chunk, or None if it differs from what the owner signed.

        Each chunk is hashed once for all peers.
        """
        data = node.read(update, chunk)
        signed = self._signed.get((update, chunk))
        if signed == data:
            return signed
        if block_hashes(data, self.layout.block_size) != entry.blocks:
            return None
        self._signed[update, chunk] = data
        if len(self._signed) > SIGNED_ROUNDS * len(self.nodes) * len(self.layout.chunks):
            del self._signed[next(iter(self._signed))]
        return data

    def _gossip(
        self, node: SimulatedNode, effect: ev.PublishManifest | ev.PublishAvailability
    ) -> None:
        if not self.gossip:
            return
        for other in self.nodes.values():
            if other is node:
                continue
            if isinstance(effect, ev.PublishManifest):
                event: ev.ExchangeEvent = ev.ManifestGossip(node.name, effect.data)
            elif (other.name, node.name) in self._streams:
                event = ev.AvailabilityGossip(node.name, effect.data)
            else:
                continue
            arrives = self.now + 2 * self.links.latency(node.name, other.name)
            self._deliver(arrives, other, event)

    def _request(self, fetcher: PeerId, holder: PeerId, message: Message) -> None:
        stream = self._streams.get((fetcher, holder))
        if stream is None:
            return
        if isinstance(message, Request):
            if message.number in stream.open_requests:
                raise LocalProtocolError(f"{fetcher} sent request {message.number} twice")
            stream.open_requests.add(message.number)
        arrives = self.now + self.links.latency(fetcher, holder)
        stream.last_question = max(stream.last_question, arrives)
        event = ev.FromFetcher(fetcher, encode_and_decode(message))
        self._deliver(stream.last_question, self.nodes[holder], event, stream)

    def _answer(
        self, holder: PeerId, fetcher: PeerId, message: Message, arrives: float | None = None
    ) -> None:
        stream = self._streams.get((fetcher, holder))
        if stream is None:
            return
        if isinstance(message, (Piece, Reject)):
            if message.number not in stream.open_requests:
                raise LocalProtocolError(
                    f"{holder} answered {message.number} twice, or without a request"
                )
            stream.open_requests.remove(message.number)
        elif isinstance(message, Delivery):
            count = len(split_into_pieces(message.chunks, self.layout.block_size))
            stream.open_requests.update(range(message.number, message.number + count))
        if arrives is None:
            arrives = self.now + self.links.latency(holder, fetcher)
        stream.last_answer = max(stream.last_answer, arrives)
        event = ev.FromHolder(holder, encode_and_decode(message))
        self._deliver(stream.last_answer, self.nodes[fetcher], event, stream)

    def _deliver(
        self,
        when: float,
        node: SimulatedNode,
        event: ev.ExchangeEvent,
        stream: SimulatedStream | None = None,
    ) -> None:
        self.at(when, lambda: self._arrive(node, event, stream))

    def _arrive(
        self, node: SimulatedNode, event: ev.ExchangeEvent, stream: SimulatedStream | None
    ) -> None:
        is_current = self.nodes.get(node.name) is node  # and not replaced by a restart
        if is_current and not node.killed and (stream is None or stream.is_open):
            if isinstance(event, ev.FromHolder) and isinstance(event.message, Piece):
                node.payload_bytes += len(event.message.data)
            self.feed(node.name, event)

    # --- uploads -----------------------------------------------------------------------------

    def _pump(self, node: SimulatedNode) -> None:
        """Start the next upload on each stream that is free."""
        for peer in node.machine.uploader.ready_fetchers(self.clock(node)):
            stream = self._streams.get((peer, node.name))
            upload = (
                node.machine.next_upload(peer, self.clock(node)) if stream is not None else None
            )
            if isinstance(upload, Upload):
                data = bytes(node.blocks[upload.update, upload.chunk])
                data = data[upload.offset : upload.offset + upload.size]
                if node.corrupts:
                    data = bytes([data[0] ^ 1]) + data[1:]
                self._upload(node, upload, data)
            elif isinstance(upload, Reject):
                self._answer(node.name, peer, upload)
                self.at(self.now, lambda: self._pump(node))

    def _upload(self, node: SimulatedNode, upload: Upload, data: bytes) -> None:
        stream = self._streams[upload.peer, node.name]
        free, arrives = self.links.carry(node.name, upload.peer, len(data), self.now)
        fetcher = self.nodes[upload.peer]
        fetcher.receives_until = max(fetcher.receives_until, arrives)

        def sent() -> None:
            if node.killed or not stream.is_open:
                return
            node.machine.uploader.finish_upload(upload.peer, upload.size, self.clock(node))
            self._answer(node.name, upload.peer, Piece(upload.number, data), arrives)
            self._pump(node)

        self.at(free, sent)

    def unanswered_by(self, fetcher: PeerId, holder: PeerId) -> int:
        """Return the number of requests of one peer that another has not answered."""
        stream = self._streams.get((fetcher, holder))
        return len(stream.open_requests) if stream is not None else 0

    def unanswered(self) -> int:
        """Return the number of requests that are not answered."""
        return sum(len(stream.open_requests) for stream in self._streams.values())


def encode_and_decode(message: Message) -> Message:
    """Return a message as its receiver decodes it."""
    head, payload = encode_message(message)
    kind, size = parse_frame_header(head[: FRAME_HEADER.size], MAX_CONTROL)
    body = head[FRAME_HEADER.size :]
    if payload:
        body += payload
    if size != len(body):
        raise LocalProtocolError(
            f"the header of a frame announces {size} bytes, but it has {len(body)}"
        )
    return decode_body(kind, body)
