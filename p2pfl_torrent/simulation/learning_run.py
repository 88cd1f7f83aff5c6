"""Runs a whole federation on virtual time: peers train, exchange their updates, and average them.

The exchange machines and the stages of the round are those of real peers. Links, gossip
and the duration of training are modelled. All peers learn of a member's death or return at the same
time, and can look up the weights that any update was trained from.

``core.lifecycle`` is not used here, unlike in ``virtual_peer``. It needs a membership machine,
votes and downloads for each peer: more code than the loop below. Their timing and random numbers
would also change the results of every experiment.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.membership.overlay_topology import neighbours, overlay_seed
from p2pfl_torrent.core.model.delayed_average import apply_delayed_average
from p2pfl_torrent.core.model.server_optimizers import first_state
from p2pfl_torrent.core.model.tensors import Arrays, model_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.carry_over import carry_over
from p2pfl_torrent.core.round.context import Context
from p2pfl_torrent.core.round.round_merger import RoundMerger
from p2pfl_torrent.core.round.update_maker import UpdateMaker
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.simulation.coroutines import run_now
from p2pfl_torrent.simulation.simulated_learner import Learner, check_learners, train
from p2pfl_torrent.simulation.simulated_network import SimulatedNetwork
from p2pfl_torrent.simulation.simulated_node import SimulatedNode
from p2pfl_torrent.simulation.simulated_storage import (
    FunctionRanker,
    SimulatedStorage,
    StoredWeights,
)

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
        uplinks: the bytes per second that peers announce, as with ``network.uplink``.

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
        uplinks: Mapping[PeerId, int] | None = None,
    ) -> None:
        self.world = make_world(self._closed, self._missed)
        self.learners = dict(learners)
        self.rounds: dict[PeerId, int] = {}
        self.outcomes: list[Outcome] = []
        self._on_outcome = told
        self._on_published = published
        self._uplinks = dict(uplinks or {})
        self._plan = plan = self.world.plan
        check_learners(self.learners, plan)
        first = first_state(plan.state, start)
        initial = model_hash(plan.state, first), first
        self._disks = {peer: StoredWeights({0: initial}) for peer in self.learners}
        self._states: dict[PeerId, tuple[bytes, Arrays]] = dict.fromkeys(self.learners, initial)
        self._contexts: dict[PeerId, Context] = {}
        self._terms = plan.terms.rounds
        self._carried: dict[PeerId, Arrays] = {}  # what to train from instead of the common weights
        self._background: dict[PeerId, _BackgroundTraining] = {}
        self._missed_rounds: dict[PeerId, int] = {}  # of peers that still need newer weights
        self._edges: set[frozenset[PeerId]] = set()
        self._overlay_round = 1
        for peer in self.learners:
            self._add(peer)
        self._draw_overlay()

    def _add(self, peer: PeerId) -> SimulatedNode:
        """Start a process of a peer."""
        node = self.world.add(peer, self._uplinks.get(peer, 0))
        layout, learner = self._plan.layout, self.learners[peer]
        rng = random.Random(f"noise {self._plan.terms.seed} {peer} {self.world.now}")
        storage = SimulatedStorage(self._plan, node, self._disks[peer], self._look_up, rng)
        ranker = FunctionRanker(lambda trained, last: learner.ranks(layout, trained, last))
        self._contexts[peer] = self.world.context(node, storage, ranker)
        node.merger = RoundMerger(self._contexts[peer])
        return node

    async def _look_up(
        self, state_hash: bytes, owners: Collection[PeerId], is_patient: bool
    ) -> Arrays | None:
        return next(filter(None, (disk.find(state_hash) for disk in self._disks.values())), None)

    @property
    def models(self) -> dict[PeerId, Arrays]:
        """The merged weights of each peer, without control variates and moments."""
        return {peer: self._model(state) for peer, (_, state) in self._states.items()}

    def _model(self, state: Arrays) -> Arrays:
        return {tensor.name: state[tensor.name] for tensor in self._plan.model.tensors}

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
        self.rounds[peer], (node.start_hash, node.start) = round, self._states[peer]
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
        if not self._plan.terms.overlap or round >= self._terms.total:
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
        peer = node.name
        if node.killed or not self._is_current(node) or self.rounds[peer] != round:
            return
        publisher, learner = UpdateMaker(self._contexts[peer]), self.learners[peer]
        base_hash, state = self._states[peer]
        start = self._carried.pop(peer, None) or self._exchanged(state)
        controls = publisher.controls.load_before(round)
        earlier = node.machine.registry.find(peer, round)
        if earlier is not None:  # from before a restart: a second update would be equivocation
            if self._plan.terms.overlap:
                trained, _ = train(learner, self._plan, round, start, controls)
                self._train_in_background(node, round, trained)
            self.world.feed(peer, ev.UpdateReady(earlier.manifest))
            return
        background = self._background.get(peer)
        trained_from = start if background is None else background.start
        trained, num_samples = train(learner, self._plan, round, trained_from, controls)
        if background is not None:
            trained = apply_delayed_average(self._plan.model, start, background.start, trained)
        offer = partial(node.machine.route.choose_offer, self.world.now)
        manifest = run_now(publisher.make(round, base_hash, trained, num_samples, offer))
        assert manifest is not None  # nothing is masked
        self._on_published(peer, round)
        self._train_in_background(node, round, trained)
        self.world.feed(peer, ev.UpdateReady(manifest))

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
        node = self._add(peer)
        node.closed, node.closed_at = old.closed, old.closed_at
        node.manifests, node.blocks, node.complete = old.manifests, old.blocks, old.complete
        size = self.world.layout.num_files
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
        assert node.merger is not None
        run_now(node.merger.merge(close, node.start_hash))
        self._finish_round(
            node, close.round, self._disks[node.name].checkpoints[close.round], close
        )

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
                self._disks[peer].save(finished, *self._states[source], self._plan.kept_checkpoints)
                self._finish_round(node, finished, self._states[source], None)

    def _finish_round(
        self,
        node: SimulatedNode,
        round: int,
        checkpoint: tuple[bytes, Arrays],
        close: ev.CloseRound | None,
    ) -> None:
        """Finish a round; without ``close``, with the checkpoint of another peer."""
        peer, (state_hash, state), taken_over = node.name, checkpoint, close is None
        (_, start), context = self._states[peer], self._contexts[peer]
        carried = run_now(
            carry_over(context, self.rounds[peer], start, self._exchanged(state), close)
        )
        if carried is not None:
            self._carried[peer] = carried
        self._states[peer] = checkpoint
        outcome = Outcome(
            peer=peer,
            round=round,
            at=self.world.now,
            completeness=0.0 if close is None else close.completeness,
            payload_bytes=node.payload_bytes,
            model_hash=state_hash,
            taken_over=taken_over,
        )
        self.outcomes.append(outcome)
        self._on_outcome(outcome, self._model(state))
        # Not at once: the effects of the machine are still being applied.
        self.world.at(self.world.now, lambda: self._begin_next(node, round + 1, taken_over))

    def _begin_next(self, node: SimulatedNode, round: int, caught_up: bool) -> None:
        if not node.killed and self._is_current(node):
            self._begin(node.name, round, caught_up=caught_up)
            self._take_over_weights()
