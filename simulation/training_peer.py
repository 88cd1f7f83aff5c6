"""The training loop of a simulated user, and the runtime with which its rounds run on virtual time.

Every simulated peer that trains is a ``TrainingPeer``. Its rounds, their overlap and its catching
up are the code of real peers. Subclasses decide what it learns, and how it knows the other members.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from random import Random

from msgspec.structs import replace

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.waiting import Patience
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.lifecycle.model_votes import FINAL_PATIENCE, MAX_ASKED, Claim
from p2pfl_torrent.core.lifecycle.runtime import OwnState, TakenState
from p2pfl_torrent.core.membership.activity import Activity
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.context import Context, MeasureChanges
from p2pfl_torrent.core.round.overlapped_rounds import choose_rounds
from p2pfl_torrent.core.round.round_merger import MergedRound
from p2pfl_torrent.core.round.round_runner import RoundRunner
from p2pfl_torrent.core.round_report import TAKEN, RoundReport
from p2pfl_torrent.core.secure_sums.secure_rounds import SecureRounds
from p2pfl_torrent.core.user_events import PeerEvent
from p2pfl_torrent.core.value_sums.places import Stage
from simulation.coroutines import run_task, start_task, suspend
from simulation.simulated_network import SimulatedNetwork
from simulation.simulated_node import SimulatedNode
from simulation.simulated_storage import FunctionRanker, SimulatedStorage

PATIENCE = Patience(edges=30.0, members=120.0, linger=10.0)  # the configuration's defaults
PATCH_SHARE = 0.25  # some rounds with layers


class TrainingPeer(ABC):
    """The program in one process of a peer.

    Implements ``core.lifecycle.runtime.Runtime``, where the methods are described.

    Args:
        start: the initial weights of the run.
        rng: for noise, and for the choice of members to ask.
        sums: masks its updates; None without secure sums.
    """

    def __init__(
        self,
        node: SimulatedNode,
        network: SimulatedNetwork,
        membership: Membership,
        start: Arrays,
        rng: Random,
        sums: SecureRounds | None = None,
        patience: Patience = PATIENCE,
    ) -> None:
        self.node = node
        self.disk = node.disk
        self._network = network
        self._plan = network.plan
        self._start = start
        self._rng = rng
        self.life = node.life = Lifecycle(
            self,
            node.machine,
            membership,
            network.genesis,
            patience,
            is_networked=True,
            recent_members=self.disk.recent_members,
            sums=sums,
        )
        self._storage = SimulatedStorage(self._plan, node, self.disk.weights, rng, self._averaging)
        context = network.context(node, self._storage, FunctionRanker(self._ranks), sums)
        self._rounds = self._make_rounds(context)
        node.rounds = self._rounds

    def _make_rounds(self, context: Context) -> RoundRunner:
        return RoundRunner(context, self.life, self._record_round)

    # --- the user's program ------------------------------------------------------------------

    async def _train_all_rounds(self) -> None:
        """Train and exchange, from the round that has begun to the end of the run."""
        rounds = choose_rounds(self._rounds, start_task, lambda report: None)
        run_task(self.life.activity.run())
        await self._rounds.training.resume(self._rounds.round)
        model: Arrays = self._rounds.start_weights()
        self._model_given(model)
        await self._reach(0, Stage.BEFORE)
        while rounds.round <= self.life.total:
            await self._reach(rounds.round, Stage.TRAINING)
            trained, num_samples = await self._train(model, rounds.round)
            result = await rounds.run(trained, num_samples, {}, self.now())
            self._exchanged(result.report)
            model = result.weights or trained
            self._model_given(model)
            await self._reach(rounds.round, Stage.EXCHANGED)
        await self._reach(rounds.round, Stage.AFTER)

    async def _reach(self, round: int, stage: Stage) -> None:  # noqa: B027 - only sums need it
        """Called when the program comes to a stage of its loop."""

    def _exchanged(self, report: RoundReport) -> None:  # noqa: B027 - only checks need it
        """Called when ``exchange`` returns."""

    def _model_given(self, model: Arrays) -> None:  # noqa: B027 - only checks need it
        """Called with the weights to train on from."""

    @abstractmethod
    async def _train(self, model: Arrays, round: int) -> tuple[Arrays, int]:
        """Spend the time of a round's training; return its weights and the number of samples."""

    @abstractmethod
    def _ranks(self, trained: Arrays, changes: MeasureChanges) -> list[int]:
        """Return the importance of each chunk as a rank; 0 is the least important."""

    # --- time --------------------------------------------------------------------------------

    def now(self) -> float:
        """See ``Runtime.now``."""
        return self._network.clock(self.node)

    async def sleep(self, seconds: float) -> None:
        """See ``Runtime.sleep``."""
        await suspend(lambda wake: self._network.later(self.node, seconds, lambda: wake(None)))

    def emit(self, event: PeerEvent) -> None:
        """See ``Runtime.emit``."""
        self.node.events.append(event)

    @abstractmethod
    async def _averaging(self) -> None:
        """Spend the time that computing a round's new weights takes."""

    @abstractmethod
    async def _answers(self, asked: Sequence[PeerId], patience: float) -> None:
        """Spend the time until these members have answered a request, ``patience`` at most."""

    @abstractmethod
    async def _download(self, holder: PeerId, size: int, until: float) -> bool:
        """Spend the time of a download of ``size`` bytes; return whether it has ended in time."""

    # --- members -----------------------------------------------------------------------------

    @abstractmethod
    def set_ready(self, round: int) -> None:
        """See ``Runtime.set_ready``."""

    @abstractmethod
    def set_activity(self, activity: Activity | None) -> None:
        """See ``Runtime.set_activity``."""

    @abstractmethod
    def set_downlink(self, rate: int) -> None:
        """See ``Runtime.set_downlink``."""

    @abstractmethod
    async def open_edges(self, until: float) -> None:
        """See ``Runtime.open_edges``."""

    def others(self) -> list[PeerId]:
        """See ``Runtime.others``."""
        local, is_linked = self.node.name, self._network.is_linked
        others = (member.peer for member in self.life.membership.roster() if member.peer != local)
        return sorted(others, key=lambda peer: (not is_linked(local, peer), peer))

    def log(self, text: str) -> None:  # noqa: B027
        """See ``Runtime.log``. The simulation has a log of its own."""

    def neighbours(self) -> list[PeerId]:
        """See ``Runtime.neighbours``."""
        return [peer for peer in self.others() if self._network.is_linked(self.node.name, peer)]

    async def ask_claims(
        self, members: Sequence[PeerId], patience: float
    ) -> Mapping[PeerId, Claim]:
        """See ``Runtime.ask_claims``."""
        asked = self._rng.sample(members, min(MAX_ASKED, len(members)))
        claims = {}
        for peer, life in (await self._ask(asked, patience)).items():
            if not life.waits.is_gathering:
                claims[peer] = life.claim
        return claims

    async def _ask(self, asked: Sequence[PeerId], patience: float) -> dict[PeerId, Lifecycle]:
        """Return the members that answer a request."""
        network, local = self._network, self.node.name
        await self._answers(asked, patience)
        return {p: network.nodes[p].life for p in asked if network.is_answering(local, p)}

    # --- weights from other members ----------------------------------------------------------

    async def fetch_state(
        self,
        holders: Callable[[], Sequence[PeerId]],
        base_hash: bytes,
        until: float,
        *,
        is_final: bool = False,
    ) -> dict[str, Array] | None:
        """See ``Runtime.fetch_state``. Tries one holder after the other."""
        if is_final:
            until = max(until, self.now() + FINAL_PATIENCE)
        for peer in holders():
            if self.now() < until:
                state = await self._fetch_from(peer, base_hash, until)
                if state is not None:
                    return dict(state)
        return None

    async def fetch_by_patches(
        self,
        holders: Callable[[], Sequence[PeerId]],
        base_hash: bytes,
        patience: float,
    ) -> dict[str, Array] | None:
        """See ``Runtime.fetch_by_patches``. They are assumed to have ``PATCH_SHARE`` of a model."""
        if not (self._plan.shares_averages and self._plan.layout.compression.is_layered):
            return None
        state = await self._fetch_from(holders()[0], base_hash, self.now() + patience, PATCH_SHARE)
        return None if state is None else dict(state)

    async def _fetch_from(
        self, peer: PeerId, base_hash: bytes, until: float, share: float = 1.0
    ) -> Arrays | None:
        """Fetch weights from one member; None if it lacks them, or fails during the download."""
        network, local = self._network, self.node.name
        other = network.nodes[peer]
        state = other.disk.weights.find(base_hash)
        size = round(share * self._plan.state.nbytes)
        is_in_time = await self._download(peer, size, until)
        if state is None or not is_in_time or not network.is_answering(local, peer):
            return None
        other.state_bytes_sent += size
        return state

    def bytes_sent(self) -> int:
        """See ``Runtime.bytes_sent``."""
        return self.node.machine.uploader.bytes_uploaded + self.node.state_bytes_sent

    def downloaders(self) -> frozenset[PeerId]:
        """See ``Runtime.downloaders``. A simulated download shows only in ``bytes_sent``."""
        return frozenset()

    # --- the disk ----------------------------------------------------------------------------

    def _stored_state(self) -> OwnState | None:
        """Return the result of the last round that this peer has finished; None before round 1."""
        last = max(self.disk.finished, default=0)
        if not last:
            return None
        closed_by, base_hash = self.disk.finished[last]
        return OwnState(last + 1, base_hash, closed_by == TAKEN)

    async def _record_round(
        self, report: RoundReport, close: ev.CloseRound | None, merged: MergedRound | None
    ) -> None:
        """See ``round_runner.RecordRound``."""
        self.disk.weights.last_seal = close.seal.wire if close and close.seal else b""
        if close is not None:
            self.disk.members[close.round] = close.members
            self.disk.merged_in.update(
                {each.manifest.update: close.round for each in close.contributions}
            )
        self.disk.finished[report.round] = report.closed_by, bytes.fromhex(report.model_hash)
        await self.record_merged()

    async def fetch_initial_state(self, until: float) -> OwnState:
        """See ``Runtime.fetch_initial_state``. Every simulated user has the same weights."""
        start = self._plan.aggregator.first_state(self._plan.layout.spec, self._start)
        return OwnState(1, self._storage.save(0, start))

    async def store_taken(self, taken: TakenState, seal: bytes) -> None:
        """See ``Runtime.store_taken``."""
        last = taken.round - 1
        self.disk.weights.last_seal = seal
        self.disk.finished[last] = TAKEN, self._storage.save(last, taken.arrays)

    async def record_merged(self) -> None:
        """See ``Runtime.record_merged``."""
        machine = self.node.machine
        self.disk.merged_in.update(machine.registry.merged_before(machine.round))

    # --- rounds ------------------------------------------------------------------------------

    def begin_round(self, opened: ev.RoundOpened) -> None:
        """See ``Runtime.begin_round``."""
        node, round = self.node, opened.round
        deleted = node.prune(round, self._plan.terms.rounds)
        self._round_begins(round)
        node.start, node.start_hash = self._storage.checkpoint(round - 1), opened.start
        node.outcome = None
        self.feed(replace(opened, removed=deleted))

    @abstractmethod
    def _round_begins(self, round: int) -> None:
        """Called before the exchange machine learns of a new round."""

    def feed(self, event: ev.ExchangeEvent) -> None:
        """See ``Runtime.feed``."""
        if not self.node.killed:  # Python closes a killed coroutine, which runs its `finally`
            self._network.feed(self.node.name, event)

    async def outcome(self) -> ev.CloseRound | ev.MissedRound:
        """See ``Runtime.outcome``."""
        node = self.node
        if node.outcome is None:
            await suspend(lambda wake: setattr(node, "on_outcome", wake))
            await self.sleep(0.0)  # the effects of the machine are still being applied
        assert node.outcome is not None
        return node.outcome
