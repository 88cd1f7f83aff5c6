"""Runs a whole federation on virtual time: peers train, exchange their updates, and average them.

Each peer is a ``TrainingPeer``, so its rounds, their overlap and its catching up are the code of
real peers. Links, gossip and the duration of training are modelled. So that only the exchange of
updates affects an experiment, all peers begin round 1 together, learn of a member's death or return
at the same time, and get other members' weights without delay.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from random import Random

from benchmarks.harness.simulated_learner import Learner, check_learners, train
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.lifecycle.runtime import TakenState
from p2pfl_torrent.core.membership.activity import Activity, Task
from p2pfl_torrent.core.membership.membership_effects import Member
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.membership.overlay_topology import round_overlay
from p2pfl_torrent.core.model.chunk_values import has_diverged
from p2pfl_torrent.core.model.server_optimizers import first_state
from p2pfl_torrent.core.model.tensors import Arrays, model_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.context import MeasureChanges
from p2pfl_torrent.core.round.round_merger import MergedRound
from p2pfl_torrent.core.round_report import RoundReport
from simulation.coroutines import run_task
from simulation.simulated_network import SimulatedNetwork, sign_as, verify
from simulation.simulated_node import SimulatedNode
from simulation.training_peer import TrainingPeer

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


class LearningRun:
    """Peers that learn together on a simulated network.

    With the aggregator ``scaffold``, the network's layout must contain control variates, and all
    learners must be a ``CorrectedLearner``.

    Args:
        make_world: creates the network. Its arguments are the handlers for closed and for missed
            rounds.
        start: the initial weights of all peers. Control variates and moments begin with zeros.
        told: called with the merged model each time a peer has finished a round.
        published: called when a peer publishes its update of a round, before others receive it.
        uplinks: the bytes per second that peers announce, as with ``network.uplink``.

    Attributes:
        world: the simulated network.
        roster: the members that all peers take to be alive.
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
        self.world = make_world(
            SimulatedNode.exchange_over,
            lambda node, round: node.exchange_over(ev.MissedRound(round)),
        )
        self.learners = dict(learners)
        self.roster = tuple(Member(peer, (), 1) for peer in self.learners)
        self.outcomes: list[Outcome] = []
        self.on_published = published
        self._on_outcome = told
        self._start = start
        self._uplinks = dict(uplinks or {})
        self._plan = plan = self.world.plan
        check_learners(self.learners, plan)
        self._awaited_from = dict.fromkeys(self.learners, 1)
        self._edges: set[frozenset[PeerId]] = set()
        self._overlay_round = 1
        self._activities: dict[PeerId, Activity | None] = {}
        self._peers: dict[PeerId, _LearningPeer] = {}
        first = first_state(plan.state, start)
        initial = model_hash(plan.state, first), first
        for peer in self.learners:
            node = self.world.add(peer, self._uplinks.get(peer, 0))
            node.disk.weights.checkpoints[0] = initial
            self._peers[peer] = _LearningPeer(self, node, start)
        self._draw_overlay()

    @property
    def rounds(self) -> dict[PeerId, int]:
        """The round that each peer is in."""
        return {peer: each.life.round for peer, each in self._peers.items()}

    @property
    def models(self) -> dict[PeerId, Arrays]:
        """The merged weights of each peer, without control variates and moments."""
        return {peer: self._model(node) for peer, node in self.world.nodes.items()}

    def _model(self, node: SimulatedNode) -> Arrays:
        _, state = node.disk.weights.checkpoints[max(node.disk.finished, default=0)]
        return {tensor.name: state[tensor.name] for tensor in self._plan.model.tensors}

    def run(self, limit: float = 1e6) -> None:
        """Run until all live peers have finished all rounds.

        Raises:
            LocalProtocolError: they have not within ``limit`` virtual seconds.
        """
        self._announce_roster()
        for peer in self._peers.values():
            peer.run()
        self.world.run_until(self._is_over, limit)

    def _is_over(self) -> bool:
        return all(peer.has_finished or peer.node.killed for peer in self._peers.values())

    # --- churn -------------------------------------------------------------------------------

    def kill(self, peer: PeerId) -> None:
        """Kill a peer's process; its disk stays."""
        self.world.kill(peer)
        self.world.at(self.world.now + DETECTION_DELAY, self._update_members)

    def restart(self, peer: PeerId) -> None:
        """Restart a killed peer with its disk, at the start of the round in which it died."""
        old = self.world.nodes[peer]
        node = self.world.add(peer, self._uplinks.get(peer, 0))
        node.closed, node.closed_at = old.closed, old.closed_at
        for event in node.restore_from(old):
            self.world.feed(peer, event)
        self._peers[peer] = _LearningPeer(self, node, self._start)
        self._edges = {edge for edge in self._edges if peer not in edge}
        self.set_activity(peer, None)
        for member, activity in self._activities.items():
            self.world.feed(peer, ev.ActivityChanged(member, activity))
        self._update_members()
        self._peers[peer].run()

    def _update_members(self) -> None:
        live = (peer for peer, node in self.world.nodes.items() if not node.killed)
        self.roster = tuple(
            Member(peer, (), self._awaited_from[peer]) for peer in live if not self._is_stuck(peer)
        )
        self._announce_roster()
        self._draw_overlay()

    def _announce_roster(self) -> None:
        live = {member.peer: member.joined_round for member in self.roster}
        dead = frozenset(p for p in self.learners if p not in live and not self._is_stuck(p))
        event = ev.RosterUpdated(live, dead, away=dead)
        for peer, node in self.world.nodes.items():
            if not node.killed:
                self.world.feed(peer, event)

    def _draw_overlay(self) -> None:
        """Connect the live peers as the overlay of the newest round says."""
        terms = self.world.genesis.terms
        live = [peer for peer, node in self.world.nodes.items() if not node.killed]
        overlay = round_overlay(live, terms, self._overlay_round)
        wanted = {frozenset((a, b)) for a, near in overlay.items() for b in near}
        for edge in sorted(map(sorted, wanted - self._edges)):
            self.world.link(PeerId(edge[0]), PeerId(edge[1]))
        for edge in sorted(map(sorted, self._edges - wanted)):
            self.world.unlink(PeerId(edge[0]), PeerId(edge[1]))
        self._edges = wanted

    # --- called by the peers -----------------------------------------------------------------

    def set_ready(self, peer: PeerId, round: int) -> None:
        """Announce to all peers from which round on they should wait for a member."""
        self._awaited_from[peer] = round
        self.roster = tuple(Member(m.peer, (), self._awaited_from[m.peer]) for m in self.roster)
        self._announce_roster()

    def set_downlink(self, member: PeerId, rate: int) -> None:
        """Announce a member's downlink to all peers that do not know it yet."""
        for peer, node in self.world.nodes.items():
            if not node.killed and node.machine.state.seen.downlinks.get(member, 0) != rate:
                self.world.feed(peer, ev.DownlinkChanged(member, rate))

    def set_activity(self, member: PeerId, activity: Activity | None) -> None:
        """Announce to all peers what a member is doing."""
        was_stuck, self._activities[member] = self._is_stuck(member), activity
        for peer, node in self.world.nodes.items():
            if not node.killed:
                self.world.feed(peer, ev.ActivityChanged(member, activity))
        if self._is_stuck(member) != was_stuck:
            self._update_members()

    def _is_stuck(self, member: PeerId) -> bool:
        return (
            activity := self._activities.get(member)
        ) is not None and activity.task is Task.STUCK

    def round_begins(self, round: int) -> None:
        """Draw the overlay of a round when the first peer begins it."""
        if round > self._overlay_round:
            self._overlay_round = round
            self._draw_overlay()

    def round_finished(
        self, node: SimulatedNode, round: int, completeness: float, *, taken_over: bool
    ) -> None:
        """Record the outcome of a round whose weights a peer has stored."""
        _, state_hash = node.disk.finished[round]
        outcome = Outcome(
            peer=node.name,
            round=round,
            at=self.world.now,
            completeness=completeness,
            payload_bytes=node.payload_bytes,
            model_hash=state_hash,
            taken_over=taken_over,
        )
        self.outcomes.append(outcome)
        self._on_outcome(outcome, self._model(node))


class _CommonMembership(Membership):
    """A membership machine that receives no statements: the run keeps one roster for all."""

    def __init__(self, run: LearningRun, peer: PeerId, rng: Random) -> None:
        genesis = run.world.genesis
        super().__init__(
            local=peer,
            addrs=(),
            swarm=genesis.swarm_id,
            seed=genesis.terms.seed,
            sign=sign_as(peer),
            verify=verify,
            rng=rng,
            now=run.world.now,
        )
        self._run = run

    def roster(self) -> tuple[Member, ...]:
        return self._run.roster


class _LearningPeer(TrainingPeer):
    """One process of a peer, which trains with its ``Learner``."""

    def __init__(self, run: LearningRun, node: SimulatedNode, start: Arrays) -> None:
        world, name = run.world, node.name
        membership = _CommonMembership(run, name, Random(name))
        rng = Random(f"noise {world.plan.terms.seed} {name} {world.now}")
        super().__init__(node, world, membership, start, rng)
        self.has_finished = False
        self._run = run
        self._learner = run.learners[name]

    def run(self) -> None:
        """Start the program, in the round after the last one that this peer has finished."""
        run_task(self._program())

    async def _program(self) -> None:
        last = max(self.disk.finished, default=0)
        self.life.begin(last + 1, self.disk.weights.checkpoints[last][0])
        await self._train_all_rounds()
        self.has_finished = True

    async def _train(self, model: Arrays, round: int) -> tuple[Arrays, int]:
        if not self.life.is_drawn:
            return model, 0
        await self.sleep(self._learner.training_seconds(round))
        if not self._plan.terms.overlap and not self.life.needs_update:
            return model, 1  # the update from before a restart is published again
        own = self._rounds.own_tensors()
        trained, num_samples = train(self._learner, self._plan, round, model, own)
        floats = (tensor for tensor in self._plan.layout.spec.tensors if tensor.is_float)
        if any(has_diverged(t.dtype, trained[t.name], model[t.name]) for t in floats):
            return model, 0  # `exchange` would refuse it, so this peer takes part without an update
        return trained, num_samples

    def _ranks(self, trained: Arrays, changes: MeasureChanges) -> list[int]:
        return self._learner.ranks(self._plan.layout, trained, changes)

    # --- what takes no time in an experiment -------------------------------------------------

    async def _averaging(self) -> None:
        pass

    async def _answers(self, asked: Sequence[PeerId], patience: float) -> None:
        pass

    async def _download(self, holder: PeerId, size: int, until: float) -> bool:
        return True

    async def open_edges(self, until: float) -> None:
        pass

    # --- what the run learns of --------------------------------------------------------------

    def set_ready(self, round: int) -> None:
        self._run.set_ready(self.node.name, round)

    def set_activity(self, activity: Activity | None) -> None:
        self._run.set_activity(self.node.name, activity)

    def set_downlink(self, rate: int) -> None:
        self._run.set_downlink(self.node.name, rate)

    def _round_begins(self, round: int) -> None:
        self._run.round_begins(round)

    def feed(self, event: ev.ExchangeEvent) -> None:
        if isinstance(event, ev.UpdateReady):
            self._run.on_published(self.node.name, event.manifest.round)
        super().feed(event)

    async def _record_round(
        self, report: RoundReport, close: ev.CloseRound | None, merged: MergedRound | None
    ) -> None:
        await super()._record_round(report, close, merged)
        self._run.round_finished(self.node, report.round, report.completeness, taken_over=False)

    async def store_taken(self, taken: TakenState, seal: bytes) -> None:
        await super().store_taken(taken, seal)
        self._run.round_finished(self.node, taken.round - 1, 0.0, taken_over=True)
