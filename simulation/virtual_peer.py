"""A simulated peer that joins, fails and leaves by itself, and whose every step is checked.

A ``VirtualPeer`` is a ``TrainingPeer`` with the membership machine, the joining and the final
handover of real peers. The ``SimulatedProcess`` that it runs in has the network connections.

Training moves half of each weight towards values of this peer's own, so that a model shows which
updates it contains.
"""

from collections.abc import Callable, Mapping, Sequence, Set

import numpy as np

from p2pfl_torrent.core.errors import JoinError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.waiting import Patience
from p2pfl_torrent.core.lifecycle.join_procedure import JoinProcedure
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.lifecycle.model_votes import MAX_EXTENSIONS, Claim
from p2pfl_torrent.core.lifecycle.own_activity import STUCK
from p2pfl_torrent.core.lifecycle.stranding import until_stranded
from p2pfl_torrent.core.membership.activity import Activity, Task
from p2pfl_torrent.core.membership.statements import Farewell
from p2pfl_torrent.core.model.adam_correction import SIZES, next_sizes, sizes_to_send
from p2pfl_torrent.core.model.drift_correction import next_controls
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.arithmetic_faults import OTHER_RESULT
from p2pfl_torrent.core.round.context import Context, MeasureChanges
from p2pfl_torrent.core.round.round_merger import MergedRound
from p2pfl_torrent.core.round.round_runner import ExchangeResult, RecordRound, RoundRunner
from p2pfl_torrent.core.round.uncounted_training import Status
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.secure_sums.secure_rounds import SecureRounds
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.user_events import PeerEvent, WarningIssued
from p2pfl_torrent.core.value_sums.places import Stage
from simulation.coroutines import run_task
from simulation.faulty_network import FaultyNetwork
from simulation.invariant_checker import InvariantChecker
from simulation.invariants import InvariantViolation
from simulation.membership_rpc import BootstrapNode
from simulation.simulated_process import SimulatedProcess
from simulation.simulated_study import SimulatedStudy, Study
from simulation.training_peer import TrainingPeer
from simulation.wait_watch import Terminal

POLL_INTERVAL = 0.2  # seconds between two checks of a condition that causes no event
AVERAGING_SECONDS = 0.05


class VirtualPeer(TrainingPeer):
    """The program in one process of a peer in a ``SimulatedRun``.

    Args:
        start: the initial weights of the run.
        target: the values towards which this peer's training moves the weights.
        training_seconds: returns the duration of a round's training.
        leaves: whether the program ends after the last round.
        sums: masks its updates; None without secure sums.
        study: what its program does beside the rounds.
        ends_if_alone: whether the program ends its rounds rather than train alone, as `attach`.
    """

    _network: FaultyNetwork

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
        study: Study,
        patience: Patience,
        ends_if_alone: bool,
    ) -> None:
        self._process = process
        self._checker = checker
        self._bootstrap_node = bootstrap_node
        self._target = target
        self._training_seconds = training_seconds
        self._leaves = leaves
        self._called_at = 0.0  # when the program last called ``exchange``
        super().__init__(process, network, process.membership, start, process.rng, sums, patience)
        self._ends_if_alone = ends_if_alone
        self._stop_watching: Callable[[], None] = lambda: None
        if self.disk.absences is not None and not self.life.round_terms.has_deadline:
            self.life.pace.absences.restore(self.disk.absences, self.now())
        self._study = SimulatedStudy(study, process, network, self._rounds.context)
        checker.waits.terminals[process.name] = Terminal(lambda: process.machine.live, self._go_on)
        self.life.wait_reports.go_on_file = "go-on"

    def _make_rounds(self, context: Context) -> RoundRunner:
        return _CheckedRounds(
            context, self.life, self._record_round, self._process, self._network, self._checker
        )

    # --- the user's program ------------------------------------------------------------------

    def run(self) -> None:
        """Start the program."""
        run_task(self._program())

    async def _program(self) -> None:
        life, own = self.life, self._stored_state()
        if own is not None:
            self._process.apply_effects(self._process.membership.set_resumable(own.round))
        was_finished = own is not None and own.round > life.total
        await self._find_swarm()
        while not life.round:
            self._enter("joining")
            try:
                self._process.joined_at = self.now()
                await JoinProcedure(life, own, has_bootstrap=True).run()
            except JoinError:  # the user starts the program again
                self._process.has_waited_in_vain = True
        self._process.has_waited_in_vain = False
        await self._train_all_rounds()
        life.pace.set_ends_if_alone(False)
        self._enter("leaving")
        with life.activity.call(Task.LEAVING):
            handover = life.final_handover(needs_majority=self._plan.needs_majority)
            await handover.run(is_restart=was_finished)
        await self._study.keeper.complete()
        self._enter("")
        self._process.has_finished = True
        self._checker.finished(self._process)
        if self._leaves:
            self._process.leave()

    def _enter(self, call: str) -> None:
        self._checker.waits.record_call(self._process.name, call)

    def _go_on(self, members: Set[PeerId] | None) -> None:
        """Do what a real peer does when it finds the file ``go-on``."""
        self._network.wake()
        self._checker.user_goes_on()
        self._study.allow_absence()
        self.life.pace.go_on(members)
        self.feed(ev.Tick())
        if self.life.pace.is_wait_ended:
            run_task(self._leave_if_stranded(repeats_rounds=True))

    async def _leave_if_stranded(self, *, repeats_rounds: bool) -> None:
        await until_stranded(self.life, repeats_rounds=repeats_rounds)
        if not self._process.has_left:
            self._checker.excuse(self._process)
            self.life.set_farewell(Farewell.STOPPED)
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
            process.has_waited_in_vain = True
            await self.sleep(POLL_INTERVAL)
        statements = bootstrap_node.member_table.delta_for(b"")
        process.apply_effects(
            process.membership.receive_statements(statements, bootstrap_node.name, process.now)
        )

    async def _reach(self, round: int, stage: Stage) -> None:
        self._enter("summing")
        await self._study.reach(round, stage)

    def _exchanged(self, report: RoundReport) -> None:
        self._stop_watching()
        self._process.has_waited_in_vain = report.solo and report.next_round == report.round

    def _model_given(self, model: Arrays) -> None:
        self._checker.model_given(self._process, model)

    async def _train(self, model: Arrays, round: int) -> tuple[Arrays, int]:
        self._enter("")
        trained = model
        if self.life.is_drawn:
            process, seconds = self._process, self._training_seconds(round)
            hang, process.hang_seconds = process.hang_seconds, 0.0
            self._checker.training_begins(process, seconds, hang)
            await self.sleep(seconds + hang)
            trained = self._trained(model, round)
        self._checker.model_trained(self._process, trained)
        self._called_at = self.now()
        self._enter("exchanging")
        self.life.pace.set_ends_if_alone(self._ends_if_alone)
        if self.life.pace.can_strand:
            self._stop_watching = run_task(self._leave_if_stranded(repeats_rounds=False))
        return trained, self._num_samples

    @property
    def _num_samples(self) -> int:
        return 10 + self._process.number

    def _trained(self, model: Arrays, round: int) -> dict[str, Array]:
        """Return the weights after this peer's training."""
        trained = {
            name: np.divide(np.add(model[name], np.multiply(target, round)), 2)
            for name, target in self._target.items()
        }
        if self._plan.terms.drift_correction:
            start = {**model, **self._rounds.own_tensors()}
            sums = {name: (np.subtract(model[name], trained[name]), 1) for name in trained}
            trained |= next_controls(self._plan.model, start, sums.get, is_resumed=False)
        if self._plan.terms.adam_correction:  # the checks expect the plain mean, as with SGD
            trained |= next_sizes(self._plan.model, model, lambda name: None)
            trained[SIZES] = sizes_to_send(trained, self._num_samples)
        return trained

    def _ranks(self, trained: Arrays, changes: MeasureChanges) -> list[int]:
        ranks = list(range(len(self._plan.layout.chunks)))
        self._rng.shuffle(ranks)
        return ranks

    # --- time and members --------------------------------------------------------------------

    async def _averaging(self) -> None:
        await self.sleep(AVERAGING_SECONDS)

    async def _answers(self, asked: Sequence[PeerId], patience: float) -> None:
        network, local = self._network, self._process.name
        is_silent = any(network.is_silent(local, peer) for peer in asked)
        latency = max((network.links.latency(local, peer) for peer in asked), default=0.0)
        await self.sleep(patience if is_silent else min(patience, 4 * latency))

    async def _download(self, holder: PeerId, size: int, until: float) -> bool:
        network, local = self._network, self._process.name
        if not network.is_answering(local, holder):
            await self.sleep(4 * network.links.latency(local, holder))
            return False
        _, arrives = network.links.carry(holder, local, size, network.now)
        seconds, left = arrives - network.now, until - self.now()
        if not self.life.round_terms.has_deadline:  # a real download gets more time as it goes on
            left *= MAX_EXTENSIONS
        self._checker.downloads_for(min(seconds, left))
        self._process.receives_until = max(self._process.receives_until, arrives)
        await self.sleep(min(seconds, left))
        return seconds <= left

    def set_ready(self, round: int) -> None:
        """See ``Runtime.set_ready``."""
        self._process.apply_effects(self._process.membership.set_ready(round))

    def set_activity(self, activity: Activity | None) -> None:
        """See ``Runtime.set_activity``."""
        self._process.apply_effects(self._process.membership.set_activity(activity))

    def set_downlink(self, rate: int) -> None:
        """See ``Runtime.set_downlink``."""
        self._process.apply_effects(self._process.membership.set_downlink(rate))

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
        claims = await super().ask_claims(members, patience)
        self._process.has_found_round |= any(claim.round for claim in claims.values())
        return claims

    # --- rounds ------------------------------------------------------------------------------

    def emit(self, event: PeerEvent) -> None:
        """See ``Runtime.emit``."""
        if isinstance(event, WarningIssued) and event.topic == OTHER_RESULT:
            raise InvariantViolation(f"{self._process.name} reports a fault: {event.message}")
        if isinstance(event, WarningIssued) and event.topic == STUCK:
            self._checker.stuck(self._process)
        self._checker.waits.record_event(self._process.name, event)
        super().emit(event)

    def begin_round(self, opened: ev.RoundOpened) -> None:
        """See ``Runtime.begin_round``."""
        super().begin_round(opened)
        self._process.round_begun()

    def _round_begins(self, round: int) -> None:
        self._checker.round_begins(self._process, round)
        self._process.round = round
        self._process.first_round = self._process.first_round or round
        self._process.membership.round_changed(round)

    def feed(self, event: ev.ExchangeEvent) -> None:
        """See ``Runtime.feed``."""
        if isinstance(event, ev.UpdateReady):
            self._checker.update_published(self._process, event.manifest)
        super().feed(event)

    async def _record_round(
        self, report: RoundReport, close: ev.CloseRound | None, merged: MergedRound | None
    ) -> None:
        if close is None or merged is None:
            self._checker.finishes_alone(self._process, self.now() - self._called_at)
        else:
            self._checker.merged(self._process, close, merged)
        await super()._record_round(report, close, merged)
        await self._study.keeper.sign_round(report, close, merged)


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
            sent = await self._with_carried(opposite)
            self._checker.update_made(process, other, sent, num_samples)
            self._network.feed(
                process.name, ev.Restored(other, Bitfield.full(len(other.entries)), {}, None)
            )
            self._network.publish_manifest(process, other.encode())
        sent = await self._with_carried(arrays)
        is_due = self.training.status is Status.DUE
        self._checker.update_begun(process, sent, self.start_weights() if is_due else None)
        manifest = await super().make_update(arrays, num_samples)
        if manifest is not None:
            self._checker.update_made(process, manifest, sent, num_samples)
        return manifest

    async def _with_carried(self, arrays: Arrays) -> Arrays:
        return await self.training.carried.add_to(arrays, self.start_weights)

    async def close(self, metrics: Mapping[str, float]) -> ExchangeResult:
        is_skipped = self.is_skipping
        result = await super().close(metrics)
        if not is_skipped:  # the program never gets the result of a skipped round
            self._checker.settled(self._process, result)
        return result
