"""The program of a simulated user, and the part of the library that carries out its rounds.

A ``VirtualPeer`` joins, trains and exchanges with the ``Lifecycle`` and the rounds of real peers.
Its methods are those that a ``Lifecycle`` needs, on virtual time. The ``SimulatedProcess`` that it
runs in has the network connections and the other machines.

Training moves half of each weight towards values of this peer's own, so that a model shows which
updates it contains.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

import numpy as np
from msgspec.structs import replace

from p2pfl_torrent.core.errors import JoinError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.state_votes import MAX_ASKED, Claim, Derivation
from p2pfl_torrent.core.lifecycle.final_handover import FinalHandover
from p2pfl_torrent.core.lifecycle.join_procedure import JoinProcedure
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle, Patience
from p2pfl_torrent.core.lifecycle.model_check import OTHER_RESULT
from p2pfl_torrent.core.lifecycle.runtime import OwnState, TakenState
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.context import FETCH_SHARE, Context
from p2pfl_torrent.core.round.overlapped_rounds import choose_rounds
from p2pfl_torrent.core.round.round_merger import MergedRound
from p2pfl_torrent.core.round.round_runner import ExchangeResult, RecordRound, RoundRunner
from p2pfl_torrent.core.round_report import TAKEN, RoundReport
from p2pfl_torrent.core.secure_sums.secure_rounds import SecureRounds
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Manifest, UpdateId
from p2pfl_torrent.core.user_events import PeerEvent, WarningIssued
from p2pfl_torrent.simulation.coroutines import run_task, start_task
from p2pfl_torrent.simulation.faulty_network import FaultyNetwork
from p2pfl_torrent.simulation.invariant_checker import InvariantChecker
from p2pfl_torrent.simulation.invariants import InvariantViolation
from p2pfl_torrent.simulation.membership_rpc import BootstrapNode
from p2pfl_torrent.simulation.simulated_process import SimulatedProcess
from p2pfl_torrent.simulation.simulated_storage import FunctionRanker, SimulatedStorage

POLL_INTERVAL = 0.2  # seconds between two checks of a condition that causes no event
AVERAGING_SECONDS = 0.05
PATIENCE = Patience(edges=30.0, members=120.0, linger=10.0)  # the configuration's defaults


class VirtualPeer:
    """The program in one process of a peer.

    Implements ``core.lifecycle.runtime.Runtime``, where the methods are described.

    Args:
        start: the initial weights of the run.
        target: the values towards which this peer's training moves the weights.
        training_seconds: returns the duration of a round's training.
        leaves: whether the program ends after the last round.
        sums: masks its updates; None without secure sums.
    """

    def __init__(
        self,
        process: SimulatedProcess,
        network: FaultyNetwork,
        checker: InvariantChecker,
        bootstrap_node: BootstrapNode,
        start: Arrays,
        target: Arrays,
        training_seconds: Callable[[int], float],
        *,
        leaves: bool,
        sums: SecureRounds | None,
    ) -> None:
        self.disk = process.disk
        self._process = process
        self._network = network
        self._checker = checker
        self._bootstrap_node = bootstrap_node
        self._start = start
        self._target = target
        self._training_seconds = training_seconds
        self._leaves = leaves
        self._called_at = 0.0  # when the program last called ``exchange``
        self._contained: dict[PeerId, tuple[bytes, ...]] = {}
        self._plan = self._network.plan
        self.life = process.life = Lifecycle(
            self,
            process.machine,
            process.membership,
            self._network.genesis,
            PATIENCE,
            is_networked=True,
            recent_members=self.disk.recent_members,
            sums=sums,
        )

    # --- the user's program ------------------------------------------------------------------

    def run(self) -> None:
        """Start the program."""
        run_task(self._program())

    async def _program(self) -> None:
        life, own, rounds = self.life, self._stored_state(), self._make_rounds()
        if own is not None:
            self._process.apply_effects(self._process.membership.set_resumable(own.round))
        was_finished = own is not None and own.round > life.total
        await self._find_swarm()
        while not life.round:
            try:
                self._process.joined_at = self.now()
                await JoinProcedure(life, own, has_bootstrap=True).run()
            except JoinError:
                pass  # the user starts the program again
        checker, process = self._checker, self._process
        user_rounds = choose_rounds(rounds, start_task, lambda report: None)
        model: Arrays = await rounds.resume()
        checker.model_given(process, model)
        while user_rounds.round <= life.total:
            await self.sleep(self._training_seconds(user_rounds.round))
            trained = self._trained(model, user_rounds.round)
            checker.model_trained(process, trained)
            self._called_at = self.now()
            weight = 10 + process.number
            result = await user_rounds.run(trained, weight, {}, self._called_at)
            model = result.weights or trained
            checker.model_given(process, model)
        await FinalHandover(life).run(is_restart=was_finished)
        process.has_finished = True
        checker.finished(process)
        if self._leaves:
            self._process.leave()

    async def _find_swarm(self) -> None:
        """Get the members from the bootstrap node, or from any running member if it is down."""
        process, network = self._process, self._network
        bootstrap_node = self._bootstrap_node
        while not bootstrap_node.is_up:
            reachable = [
                other
                for other in network.running()
                if other is not process and not other.has_left
                if network.reaches(process.name, other.name)
            ]
            if reachable:
                member = process.rng.choice(reachable)
                statements = member.membership.statements()
                process.apply_effects(
                    process.membership.receive_statements(statements, member.name, process.now)
                )
                return
            await self.sleep(POLL_INTERVAL)
        statements = bootstrap_node.member_table.delta_for(b"")
        process.apply_effects(
            process.membership.receive_statements(statements, bootstrap_node.name, process.now)
        )

    def _trained(self, model: Arrays, round: int) -> dict[str, Array]:
        """Return the weights after this peer's training."""
        return {
            name: np.divide(np.add(model[name], np.multiply(target, round)), 2)
            for name, target in self._target.items()
        }

    def _make_rounds(self) -> RoundRunner:
        """Create the stages of the round."""
        process, layout = self._process, self._plan.layout
        self._storage = SimulatedStorage(
            self._plan,
            process,
            self.disk.weights,
            self._fetch_start,
            process.rng,
            lambda: self.sleep(AVERAGING_SECONDS),
        )

        def shuffled(*_: object) -> list[int]:
            ranks = list(range(len(layout.chunks)))
            process.rng.shuffle(ranks)
            return ranks

        ranker = FunctionRanker(shuffled)
        context = self._network.context(process, self._storage, ranker, self.life.sums)
        rounds = _CheckedRounds(
            context, self.life, self._record_round, process, self._network, self._checker
        )
        process.merger = rounds.merger
        return rounds

    # --- time and members --------------------------------------------------------------------

    def now(self) -> float:
        """See ``Runtime.now``."""
        return self._process.now

    async def sleep(self, seconds: float) -> None:
        """See ``Runtime.sleep``."""
        await self._process.sleep(seconds)

    def emit(self, event: PeerEvent) -> None:
        """See ``Runtime.emit``."""
        if isinstance(event, WarningIssued) and event.topic == OTHER_RESULT:
            raise InvariantViolation(f"{self._process.name} reports a fault: {event.message}")
        self._process.events.append(event)

    def others(self) -> list[PeerId]:
        """See ``Runtime.others``."""
        connected = self._network.connected.get(self._process.name, {})
        others = self._process.members.keys() - {self._process.name}
        return sorted(others, key=lambda peer: (peer not in connected, peer))

    def neighbours(self) -> list[PeerId]:
        """See ``Runtime.neighbours``."""
        connected = self._network.connected.get(self._process.name, {})
        return [peer for peer in self.others() if peer in connected]

    def set_ready(self, round: int) -> None:
        """See ``Runtime.set_ready``."""
        self._process.apply_effects(self._process.membership.set_ready(round))

    async def open_edges(self, until: float) -> None:
        """See ``Runtime.open_edges``."""
        process = self._process
        process.draw_overlay()
        while (
            not process.wanted_neighbours() <= self._network.connected.get(process.name, {}).keys()
            and process.now < until
        ):
            await self.sleep(POLL_INTERVAL)

    async def ask_claims(
        self, members: Sequence[PeerId], patience: float
    ) -> Mapping[PeerId, Claim]:
        """See ``Runtime.ask_claims``."""
        network = self._network
        asked = self._process.rng.sample(members, min(MAX_ASKED, len(members)))
        lives = await self._ask(asked, patience)
        found = {
            peer: (life.round, life.base_hash)
            for peer, life in lives.items()
            if not life.is_waiting
        }
        self._process.has_found_round |= any(round for round, _ in found.values())
        for peer in found:
            self._contained[peer] = network.process(peer).machine.contained_updates()
        return found

    async def ask_derivations(
        self, members: Sequence[PeerId], round: int, patience: float
    ) -> Mapping[PeerId, Derivation]:
        """See ``Runtime.ask_derivations``."""
        lives = (await self._ask(members, patience)).items()
        return {peer: life.derivations[round] for peer, life in lives if round in life.derivations}

    async def _ask(self, asked: Sequence[PeerId], patience: float) -> dict[PeerId, Lifecycle]:
        """Return the members that answer. If any does not, this takes ``patience``."""
        network, local = self._network, self._process.name
        is_silent = any(network.is_silent(local, peer) for peer in asked)
        latency = max((network.links.latency(local, peer) for peer in asked), default=0.0)
        await self.sleep(patience if is_silent else min(patience, 4 * latency))
        return {
            peer: network.process(peer).life for peer in asked if network.is_answering(local, peer)
        }

    def contained_at(self, member: PeerId) -> tuple[bytes, ...]:
        """See ``Runtime.contained_at``."""
        return self._contained.get(member, ())

    # --- weights from other members ----------------------------------------------------------

    async def fetch_state(
        self, holders: Callable[[], Sequence[PeerId]], base_hash: bytes, until: float
    ) -> dict[str, Array] | None:
        """See ``Runtime.fetch_state``. Tries one holder after the other."""
        for peer in holders():
            if self.now() < until:
                state = await self._fetch_from(peer, base_hash, until)
                if state is not None:
                    return dict(state)
        return None

    async def _fetch_start(
        self, base_hash: bytes, owners: Collection[PeerId], is_patient: bool
    ) -> Arrays | None:
        seconds = self.life.round_terms.exchange_timeout * (1 if is_patient else FETCH_SHARE)
        others = [owner for owner in owners if owner != self._process.name]
        return await self.fetch_state(lambda: others, base_hash, self.now() + seconds)

    async def _fetch_from(self, peer: PeerId, base_hash: bytes, until: float) -> Arrays | None:
        """Fetch weights from one member; None if it lacks them, or fails during the download."""
        network, local = self._network, self._process.name
        other = network.process(peer)
        if not network.is_answering(local, peer):
            await self.sleep(4 * network.links.latency(local, peer))
            return None
        state = other.disk.weights.find(base_hash)
        _, arrives = network.links.carry(peer, local, self._plan.state.nbytes, network.now)
        seconds, left = arrives - network.now, until - self.now()
        await self.sleep(min(seconds, left))
        if state is None or seconds > left or not network.is_answering(local, peer):
            return None
        other.state_bytes_sent += self._plan.state.nbytes
        return state

    def bytes_sent(self) -> int:
        """See ``Runtime.bytes_sent``."""
        return self._process.machine.uploader.bytes_uploaded + self._process.state_bytes_sent

    # --- the disk ----------------------------------------------------------------------------

    def _stored_state(self) -> OwnState | None:
        last = max(self.disk.finished, default=0)
        if not last:
            return None
        closed_by, base_hash = self.disk.finished[last]
        return OwnState(last + 1, base_hash, closed_by == TAKEN)

    async def _record_round(
        self, report: RoundReport, close: ev.CloseRound | None, merged: MergedRound | None
    ) -> None:
        """See ``round_runner.RecordRound``."""
        checker, disk = self._checker, self.disk
        if close is None or merged is None:
            checker.finishes_alone(self._process, self.now() - self._called_at)
        else:
            checker.merged(self._process, close, merged)
            disk.members[close.round] = close.members
            disk.merged_in.update(
                {each.manifest.update: close.round for each in close.contributions}
            )
        disk.finished[report.round] = report.closed_by, bytes.fromhex(report.model_hash)
        await self.record_merged()

    async def fetch_initial_state(self, until: float) -> OwnState | None:
        """See ``Runtime.fetch_initial_state``. Every simulated user has the same weights."""
        start = self._plan.aggregator.first_state(self._plan.layout.spec, self._start)
        return OwnState(1, self._storage.save(0, start))

    async def store_taken(self, taken: TakenState) -> None:
        """See ``Runtime.store_taken``."""
        last = taken.round - 1
        self.disk.finished[last] = TAKEN, self._storage.save(last, taken.arrays)
        self.disk.merged_in.update(dict.fromkeys(map(UpdateId, taken.contained), taken.round - 1))

    async def record_merged(self) -> None:
        """See ``Runtime.record_merged``."""
        machine = self._process.machine
        self.disk.merged_in.update(machine.registry.merged_before(machine.round))

    # --- rounds ------------------------------------------------------------------------------

    def begin_round(self, opened: ev.RoundOpened, base_hash: bytes) -> None:
        """See ``Runtime.begin_round``."""
        process, round = self._process, opened.round
        deleted = process.prune(round, self._network.genesis.terms.rounds)
        self._checker.round_begins(process, round)
        process.round, process.start_hash = round, base_hash
        process.start = self._storage.checkpoint(round - 1)
        process.membership.round_changed(round)
        process.outcome = None
        self.feed(replace(opened, removed=deleted))
        process.round_begun()

    def feed(self, event: ev.ExchangeEvent) -> None:
        """See ``Runtime.feed``."""
        process = self._process
        if process.killed:
            return  # Python closes the coroutine of a killed process, which runs its `finally`
        if isinstance(event, ev.UpdateReady):
            self._checker.update_published(process, event.manifest)
        self._network.feed(process.name, event)

    async def outcome(self) -> ev.CloseRound | ev.MissedRound:
        """See ``Runtime.outcome``."""
        return await self._process.wait_for_outcome()


class _CheckedRounds(RoundRunner):
    """The rounds of real peers, which show the checker what goes in and what comes out."""

    def __init__(
        self,
        context: Context,
        life: Lifecycle,
        record: RecordRound,
        process: SimulatedProcess,
        network: FaultyNetwork,
        checker: InvariantChecker,
    ) -> None:
        super().__init__(context, life, record)
        self._process = process
        self._network = network
        self._checker = checker

    async def make_update(self, arrays: Arrays, num_samples: int) -> Manifest | None:
        """Sign this peer's update. A peer that equivocates also gossips a second one."""
        process = self._process
        if process.equivocates:
            opposite = {name: np.negative(array) for name, array in arrays.items()}
            other = await super().make_update(opposite, num_samples)
            assert other is not None  # no peer equivocates with secure sums
            self._checker.update_made(process, other, opposite, num_samples)
            self._network.feed(
                process.name, ev.Restored(other, Bitfield.full(len(other.entries)), {}, None)
            )
            self._network.publish_manifest(process, other.encode())
        self._checker.update_begun(process, arrays)
        manifest = await super().make_update(arrays, num_samples)
        if manifest is not None:
            self._checker.update_made(process, manifest, arrays, num_samples)
        return manifest

    async def close(self, metrics: Mapping[str, float]) -> ExchangeResult:
        result = await super().close(metrics)
        self._checker.settled(self._process, result)
        return result
