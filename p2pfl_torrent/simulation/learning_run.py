"""Runs a whole federation on virtual time: peers train, exchange their updates, and average them.

The exchange machines, chunk files, manifests and averages are those of real peers. Links, gossip
and the duration of training are modelled. All peers learn of a member's death or return at the same
time, and can look up the weights that any update was trained from.

``core.lifecycle`` is not used here, unlike in ``virtual_peer``. It needs a membership machine,
votes and downloads for each peer: more code than the loop below. Their timing and random numbers
would also change the results of every experiment.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from p2pfl_torrent.core.membership.overlay_topology import neighbours, overlay_seed
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file, encode_chunk_file
from p2pfl_torrent.core.model.chunking import TensorSlice, slice_of
from p2pfl_torrent.core.model.delayed_average import apply_delayed_average
from p2pfl_torrent.core.model.tensors import Array, Arrays, model_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.reduce.carry_over import averaged_chunks, carry_over, counted_chunks
from p2pfl_torrent.core.rounds import exchange_events as ev
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import UpdateId
from p2pfl_torrent.simulation.simulated_learner import Learner, Training
from p2pfl_torrent.simulation.simulated_network import SimulatedNetwork
from p2pfl_torrent.simulation.simulated_node import SimulatedNode
from p2pfl_torrent.simulation.simulated_updates import average_round, sign_update

DETECTION_DELAY = 5.0  # seconds until all peers know that one has died


@dataclass(frozen=True, slots=True)
class Outcome:
    """How one round ended at one peer.

    Attributes:
        at: virtual seconds since the start.
        completeness: share of the announced bytes that arrived and were verified, without this
            peer's own update; 1 if nothing was announced.
        payload_bytes: received in pieces since the peer's start, with duplicates.
        model_hash: of the new weights.
        taken_over: the peer missed the round, and the weights are another peer's.
    """

    peer: PeerId
    round: int
    at: float
    completeness: float
    payload_bytes: int
    model_hash: bytes
    taken_over: bool


@dataclass(slots=True)
class _BackgroundTraining:
    """Training of the next round during an exchange.

    Attributes:
        exchanged_round: the round that is exchanged.
        start: the weights published for it, from which training continues.
    """

    exchanged_round: int
    start: Arrays
    is_done: bool = False


class LearningRun:
    """Peers that learn together on a simulated network.

    With ``Terms.overlap``, each round is exchanged while the next one is trained. With the
    aggregator ``scaffold``, the network's layout must contain control variates, and all learners
    must be a ``CorrectedLearner``.

    Args:
        make_world: creates the network. Its arguments are the handlers for closed and for missed
            rounds.
        start: the initial weights of all peers. Control variates and moments begin with zeros.
        told: called with the merged model each time a peer has finished a round.
        published: called when a peer has signed its update of a round, before others receive it.

    Attributes:
        world: the simulated network.
        rounds: the round that each peer is in.
        outcomes: of all finished rounds, in order of time.
    """

    def __init__(
        self,
        make_world: Callable[
            [
                Callable[[SimulatedNode, ev.CloseRound], object],
                Callable[[SimulatedNode, int], object],
            ],
            SimulatedNetwork,
        ],
        learners: Mapping[PeerId, Learner],
        start: Arrays,
        told: Callable[[Outcome, Arrays], object] = lambda outcome, arrays: None,
        published: Callable[[PeerId, int], object] = lambda peer, round: None,
    ) -> None:
        self.world = make_world(self._closed, self._missed)
        self.learners = dict(learners)
        self.rounds: dict[PeerId, int] = {}
        self.outcomes: list[Outcome] = []
        self._on_outcome = told
        self._on_published = published
        terms = self.world.genesis.terms
        self._aggregator = make_aggregator(terms.aggregator, terms.aggregation)
        spec = self.world.layout.spec
        self._training = Training(self.learners, self._aggregator, spec, terms)
        self._state_spec = self._aggregator.state_spec(spec)
        first = self._aggregator.first_state(spec, start)
        self._states: dict[PeerId, Arrays] = dict.fromkeys(self.learners, first)
        self._terms = terms.rounds
        self._delivered: dict[PeerId, dict[int, list[Array]]] = {}
        self._unsent: dict[PeerId, Arrays] = {}
        self._trained: dict[PeerId, Arrays] = {}  # in mode reduce, until the round is over
        self._carried: dict[PeerId, Arrays] = {}  # what to train from instead of the common weights
        self._starts: dict[bytes, Arrays] = {}
        self._overlaps = terms.overlap
        self._background: dict[PeerId, _BackgroundTraining] = {}
        self._missed_rounds: dict[PeerId, int] = {}  # of peers that still need newer weights
        self._edges: set[frozenset[PeerId]] = set()
        self._overlay_round = 1
        for peer in self.learners:
            self.world.add(peer)
        self._draw_overlay()

    @property
    def models(self) -> dict[PeerId, Arrays]:
        """The merged weights of each peer, without control variates and moments."""
        return {peer: self._model(state) for peer, state in self._states.items()}

    def _model(self, state: Arrays) -> Arrays:
        return {tensor.name: state[tensor.name] for tensor in self._training.model_spec.tensors}

    def _exchanged(self, state: Arrays) -> Arrays:
        return {tensor.name: state[tensor.name] for tensor in self.world.layout.spec.tensors}

    # --- training and publishing -------------------------------------------------------------

    def run(self, limit: float = 1e6) -> None:
        """Run until all live peers have finished all rounds.

        Raises:
            LocalProtocolError: they have not within ``limit`` virtual seconds.
        """
        self.world.members(self.learners)
        for peer in self.learners:
            self._begin(peer, 1, caught_up=False)
        self.world.run_until(self._is_over, limit)

    def _is_over(self) -> bool:
        return all(
            self.rounds[peer] > self._terms.total
            for peer, node in self.world.nodes.items()
            if not node.killed
        )

    def _begin(self, peer: PeerId, round: int, *, caught_up: bool) -> None:
        node = self.world.nodes[peer]
        self.rounds[peer], node.start = round, self._states[peer]
        if round > self._overlay_round:
            self._overlay_round = round
            self._draw_overlay()
        forgotten = node.prune(round, self._terms)
        self.world.feed(peer, ev.RoundOpened(round, forgotten, caught_up))
        background = self._background.get(peer)
        if round <= self._terms.total and (background is None or background.is_done):
            seconds = 0.0
            if background is None:
                seconds = self.learners[peer].training_seconds(round)
            self.world.at(self.world.now + seconds, lambda: self._publish(node, round))

    def _train_in_background(self, node: SimulatedNode, round: int, published: Arrays) -> None:
        """Train the next round while this one is exchanged, except after the last round."""
        self._background.pop(node.name, None)
        if not self._overlaps or round >= self._terms.total:
            return
        background = self._background[node.name] = _BackgroundTraining(round, published)
        seconds = self.learners[node.name].training_seconds(round + 1)
        self.world.at(
            self.world.now + seconds, lambda: self._background_training_done(node, background)
        )

    def _background_training_done(
        self, node: SimulatedNode, background: _BackgroundTraining
    ) -> None:
        if self._background.get(node.name) is background and self._is_current(node):
            background.is_done = True
            reached = self.rounds[node.name]
            if background.exchanged_round < reached <= self._terms.total:
                self._publish(node, reached)

    def _is_current(self, node: SimulatedNode) -> bool:
        """Whether a node was not replaced by a restart."""
        return self.world.nodes[node.name] is node

    def _publish(self, node: SimulatedNode, round: int) -> None:
        peer, layout = node.name, self.world.layout
        if node.killed or not self._is_current(node) or self.rounds[peer] != round:
            return
        start = self._exchanged(self._states[peer])
        earlier = node.machine.registry.find(peer, round)
        if earlier is not None:  # from before a restart: a second update would be equivocation
            if self._overlaps:
                trained, _ = self._training.train(peer, round, start)
                self._train_in_background(node, round, trained)
            self.world.feed(peer, ev.UpdateReady(earlier.manifest))
            return
        background = self._background.get(peer)
        trained_from = self._carried.pop(peer, start) if background is None else background.start
        trained, num_samples = self._training.train(peer, round, trained_from)
        if background is not None:
            trained = apply_delayed_average(layout.spec, start, background.start, trained)
        delivered = self._delivered.get(peer)

        def last_delivered(chunk: int) -> Sequence[Array]:
            if delivered is not None:
                return delivered[chunk]
            tensors = layout.spec.tensors
            return [
                slice_of(start[tensors[part.tensor].name], part)
                for part in layout.chunks[chunk].slices
            ]

        ranks = self.learners[peer].ranks(layout, trained, last_delivered)
        base_hash = self._remember_start(self._states[peer])
        files = self._encoded(peer, trained, start)
        manifest = sign_update(
            self.world,
            node,
            round,
            files,
            base_hash=base_hash,
            num_samples=num_samples,
            ranks=ranks,
        )
        self._training.publishes(peer, trained)
        if node.machine.route.has_committees:
            self._trained[peer] = trained
        self._delivered[peer] = {
            chunk: decode_chunk_file(layout, chunk, data, start) for chunk, data in enumerate(files)
        }
        self._on_published(peer, round)
        self._train_in_background(node, round, trained)
        self.world.feed(peer, ev.UpdateReady(manifest))

    def _encoded(self, peer: PeerId, trained: Arrays, start: Arrays) -> list[bytes]:
        """Encode all chunks. What a lossy codec leaves out is added to the peer's next update."""
        layout = self.world.layout
        left = {name: np.zeros_like(array) for name, array in trained.items()}

        def keep_unsent(part: TensorSlice, rows: Array) -> None:
            slice_of(left[layout.spec.tensors[part.tensor].name], part)[...] = rows

        unsent = self._unsent.get(peer) if layout.compression.keeps_unsent else None
        files = [
            b"".join(encode_chunk_file(layout, k, trained, start, unsent, keep_unsent))
            for k in range(len(layout.chunks))
        ]
        self._unsent[peer] = left
        return files

    def _remember_start(self, start: Arrays) -> bytes:
        """Keep the weights that an update was trained from while the update can be merged."""
        digest = model_hash(self._state_spec, start)
        self._starts.pop(digest, None)
        self._starts[digest] = start
        rounds = max(self._terms.fill_max_age, self._terms.max_staleness) + 2
        while len(self._starts) > rounds * len(self.learners):
            del self._starts[next(iter(self._starts))]
        return digest

    # --- churn -------------------------------------------------------------------------------

    def kill(self, peer: PeerId) -> None:
        """Kill a peer's process; its disk stays."""
        self.world.kill(peer)
        self._missed_rounds.pop(peer, None)
        self._carried.pop(peer, None)
        self._background.pop(peer, None)
        self.world.at(self.world.now + DETECTION_DELAY, self._update_members)

    def restart(self, peer: PeerId) -> None:
        """Restart a killed peer with its disk, at the start of the round in which it died."""
        old = self.world.nodes[peer]
        node = self.world.add(peer)
        node.closed, node.closed_at = old.closed, old.closed_at
        node.manifests, node.blocks, node.complete = old.manifests, old.blocks, old.complete
        size = len(self.world.layout.chunks)
        for manifest in node.manifests.values():
            held = Bitfield.from_indices(size, node.complete[manifest.update])
            known = old.machine.registry.get(manifest.update)
            merged_in = known.merged_in if known is not None else None
            self.world.feed(peer, ev.Restored(manifest, held, {}, merged_in))
        self._edges = {edge for edge in self._edges if peer not in edge}
        self._update_members()
        self._begin(peer, self.rounds[peer], caught_up=False)

    def _update_members(self) -> None:
        nodes = self.world.nodes
        live = [peer for peer, node in nodes.items() if not node.killed]
        self.world.members(live, [peer for peer, node in nodes.items() if node.killed])
        self._draw_overlay()

    def _draw_overlay(self) -> None:
        """Connect the live peers as the overlay of the newest round says."""
        terms = self.world.genesis.terms
        live = [peer for peer, node in self.world.nodes.items() if not node.killed]
        seed = overlay_seed(terms.seed, terms.topology, self._overlay_round)
        overlay = neighbours(live, terms.topology, seed)
        wanted = {frozenset((a, b)) for a, near in overlay.items() for b in near}
        for edge in sorted(map(sorted, wanted - self._edges)):
            self.world.link(PeerId(edge[0]), PeerId(edge[1]))
        for edge in sorted(map(sorted, self._edges - wanted)):
            self.world.unlink(PeerId(edge[0]), PeerId(edge[1]))
        self._edges = wanted

    # --- the end of a round ------------------------------------------------------------------

    def _closed(self, node: SimulatedNode, close: ev.CloseRound) -> None:
        def base_of(update: UpdateId) -> Arrays | None:
            return self._starts.get(node.manifests[update].header.base_hash)

        start = self._states[node.name]
        merged, _ = average_round(self.world, node, close, start, self._aggregator, base_of)
        self._finish_round(node, close.round, merged, close.completeness, taken_over=False)

    def _missed(self, node: SimulatedNode, round: int) -> None:
        self._missed_rounds[node.name] = round
        self._take_over_weights()

    def _take_over_weights(self) -> None:
        """Give each peer that missed a round the weights of the peer that is furthest ahead."""
        for peer, round in list(self._missed_rounds.items()):
            ahead = [
                other
                for other, reached in self.rounds.items()
                if reached > round and not self.world.nodes[other].killed and other != peer
            ]
            if ahead:
                del self._missed_rounds[peer]
                source = min(ahead, key=lambda other: (-self.rounds[other], other))
                node = self.world.nodes[peer]
                finished = self.rounds[source] - 1
                self._finish_round(node, finished, self._states[source], 0.0, taken_over=True)

    def _finish_round(
        self,
        node: SimulatedNode,
        round: int,
        state: Arrays,
        completeness: float,
        *,
        taken_over: bool,
    ) -> None:
        peer = node.name
        self._carry_over(node, state)
        self._states[peer] = state
        outcome = Outcome(
            peer=peer,
            round=round,
            at=self.world.now,
            completeness=completeness,
            payload_bytes=node.payload_bytes,
            model_hash=model_hash(self._state_spec, state),
            taken_over=taken_over,
        )
        self.outcomes.append(outcome)
        self._on_outcome(outcome, self._model(state))
        # Not at once: the effects of the machine are still being applied.
        self.world.at(self.world.now, lambda: self._begin_next(node, round + 1, taken_over))

    def _carry_over(self, node: SimulatedNode, state: Arrays) -> None:
        """Keep what a peer has learned if the averages lack it, as a real peer does."""
        peer, round = node.name, self.rounds[node.name]
        trained, own = self._trained.pop(peer, None), node.machine.registry.find(peer, round)
        if trained is None or own is None:
            return
        counted: Collection[int] = averaged_chunks(node.machine.registry, own)
        if round in node.closed:
            counted = counted_chunks(node.closed[round], peer)
        start = self._states[peer]
        self._carried[peer] = carry_over(self.world.layout, state, start, trained, counted)

    def _begin_next(self, node: SimulatedNode, round: int, caught_up: bool) -> None:
        if not node.killed and self._is_current(node):
            self._begin(node.name, round, caught_up=caught_up)
            self._take_over_weights()
