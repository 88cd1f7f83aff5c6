"""Watches all peers of a simulated run, and checks the invariants when events can break them.

The module ``invariants`` says what must hold.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.round_clock import EXTENSION_SHARE
from p2pfl_torrent.core.exchange.waiting import stuck_after
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.round_merger import MergedRound
from p2pfl_torrent.core.round.round_runner import ExchangeResult
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.messages import Have
from p2pfl_torrent.core.user_events import DeadlineSet
from simulation.arithmetic import Arithmetic, WrongValues
from simulation.faulty_network import FaultyNetwork
from simulation.invariants import InvariantViolation
from simulation.simulated_process import SimulatedProcess
from simulation.wait_watch import WaitWatch
from simulation.waiting_invariants import WaitingInvariants

TOLERANCE = 0.5  # seconds by which a peer may pass a deadline, since timers are not exact


class InvariantChecker:
    """Its methods are called when something happens, and raise ``InvariantViolation``.

    Attributes:
        open_faults: faults that have begun and not ended.
        waits: must be told what programs call, and what their peers print.
        exemptions: as in ``WaitingInvariants``.
    """

    def __init__(
        self,
        network: FaultyNetwork,
        *,
        is_ample: bool,
        patience: tuple[float, float],
        go_on_after: float | None,
    ) -> None:
        self.open_faults = 0
        self._network = network
        self._invariants = WaitingInvariants(network, is_ample=is_ample, patience=patience)
        self.waits = WaitWatch(lambda: network.now, go_on_after)
        self.exemptions = self._invariants.exemptions
        self._window_ends: dict[PeerId, float] = {}  # latest end of each peer's exchange window
        self._wiped: set[PeerId] = set()
        self._extension = self._invariants.terms.exchange_timeout * EXTENSION_SHARE
        self._handlers: dict[type[Any], Callable[[SimulatedProcess, Any], None]] = {
            ev.ToFetcher: self._message_sent,
            ev.ReportEvent: self._event_reported,
            ev.StoreBlocks: lambda process, effect: self.downloads_for(0.0),
            ev.Drop: self._invariants.drops_no_honest_peer,
            ev.CloseRound: self._round_closed,
            ev.MissedRound: self._round_missed,
        }

    # --- faults and processes ----------------------------------------------------------------

    def conditions_changed(self) -> None:
        """A fault has begun or ended: the current rounds may end without all updates."""
        self.waits.record_change()
        self._disturb_rounds()

    def _disturb_rounds(self) -> None:
        rounds = (process.round for process in self._network.running())
        self._invariants.disturbed_rounds.update(rounds)
        self._invariants.record_fault(is_calm=not self.open_faults)

    def user_goes_on(self) -> None:
        """A user has created the file ``go-on``."""
        self._invariants.record_impatience("go-on")
        self._disturb_rounds()

    def time_passed(self) -> None:
        """Check the programs that are blocked, and let their users follow advice."""
        running = {each.name: each for each in self._network.running() if not each.has_left}
        self._invariants.explains_its_waits(self.waits, running)
        for peer, process in running.items():
            if self.waits.terminals[peer].call:
                self._invariants.waits_only_for_work(process)
        self.waits.follow_advice(running)

    def excuse(self, process: SimulatedProcess) -> None:
        """A fault has hit a peer for which no round has to wait."""
        self._invariants.excused.add(process.name)

    def killed(self, process: SimulatedProcess) -> None:
        """A process was killed."""
        self._invariants.killed_at[process.name] = self._network.now
        self._invariants.spoilt_rounds.add(process.disk.dealt_round)
        self._invariants.exchange_limits.pop(process.name, None)

    def started(self, process: SimulatedProcess, *, has_disk: bool) -> None:
        """A peer has started, or restarted."""
        if not has_disk:
            self._invariants.arithmetic.disk_wiped(process.name)
            self._wiped.add(process.name)
            self._forget_lost_updates(process.name)
        self._invariants.killed_at.pop(process.name, None)
        self._invariants.final_models.pop(process.name, None)

    def _forget_lost_updates(self, owner: PeerId) -> None:
        """Forget a wiped peer's updates of which no remaining peer has a copy."""
        everybody = map(self._network.process, self._network.nodes)
        excused = self._invariants.excused
        nodes = [each for each in everybody if not (each.has_left and each.name in excused)]
        signed = self._invariants.signed
        for (peer, round), update in list(signed.items()):
            is_known = any(node.machine.registry.find(peer, round) for node in nodes)
            is_stored = any(update in node.manifests for node in nodes)
            if peer == owner and not (is_known or is_stored):
                del signed[peer, round]

    # --- rounds ------------------------------------------------------------------------------

    def round_begins(self, process: SimulatedProcess, round: int) -> None:
        """A peer is about to begin a round."""
        self._invariants.arithmetic.round_begins(*process.disk.weights.checkpoints[round - 1])
        if not process.round:
            if round <= self._invariants.terms.total:  # a finished peer only serves its model
                self._invariants.begins_with_the_others(process, round)
            self._invariants.joins_the_current_round(process, round)
        self._invariants.goes_on(process, round)
        self._invariants.leaves_a_missed_round(process, round)
        self._invariants.keeps_within_bounds(process)
        self._invariants.exchange_limits.pop(process.name, None)
        # The exchange window opens at the training deadline at the latest.
        opens = process.now + self._invariants.terms.train_timeout
        self._window_ends[process.name] = opens + self._invariants.terms.exchange_timeout
        if not self._is_calm():
            self._invariants.disturbed_rounds.add(round)
        everybody = list(map(self._network.process, self._network.nodes))
        if self._invariants.calm_since < 0 and all(p.round or p is process for p in everybody):
            self._invariants.founders.update(self._network.nodes)

    def update_published(self, process: SimulatedProcess, manifest: Manifest) -> None:
        """A peer is about to publish its update of a round."""
        if process.name in self._wiped:  # the last peer with a copy may have left since then
            self._forget_lost_updates(process.name)
        self._invariants.signs_one_update(process, manifest)
        self._invariants.published.setdefault(manifest.round, {})[process.name] = self._network.now
        self.works_for(0.0)
        window_end = max(process.now, self._window_ends[process.name])
        self._limit_exchange(process, window_end + self._extension)

    def model_given(self, process: SimulatedProcess, model: Arrays) -> None:
        """A program has the weights to train on from."""
        self._invariants.arithmetic.model_given(process.name, model)

    def works_for(self, seconds: float) -> None:
        """A peer trains or downloads from now on."""
        until = self._network.now + seconds
        self._invariants.worked_until = max(self._invariants.worked_until, until)

    def downloads_for(self, seconds: float) -> None:
        """A peer receives weights from now on."""
        self.works_for(seconds)
        self.waits.record_transfer(seconds)

    def training_begins(self, process: SimulatedProcess, seconds: float, hang: float) -> None:
        """A program trains for some seconds, and then hangs for some."""
        self.works_for(seconds)
        if hang:
            process.hangs_until = self._network.now + seconds + hang
            limit = stuck_after(self._invariants.terms, process.life.activity.usual_seconds)
            self._invariants.hang_limits[process.name] = limit

    def stuck(self, process: SimulatedProcess) -> None:
        """A peer leaves the roster because of its program."""
        self._invariants.keeps_who_works(process)
        self.conditions_changed()

    def model_trained(self, process: SimulatedProcess, model: Arrays) -> None:
        """A program has trained, and is about to call ``exchange``."""
        if self._invariants.hang_limits.pop(process.name, None) is not None:
            self.conditions_changed()
        self._invariants.arithmetic.model_trained(process.name, model)

    def update_begun(
        self, process: SimulatedProcess, arrays: Arrays, untrained: Arrays | None
    ) -> None:
        """A peer is about to protect and encode these weights.

        Args:
            untrained: the round's start, if the peer hands in a change without training again.
        """
        with self._values_of(process) as values:
            values.shares_what_it_trained(process.name, arrays, process.disk.weights, untrained)

    def update_made(
        self, process: SimulatedProcess, manifest: Manifest, arrays: Arrays, weight: int
    ) -> None:
        """A peer has signed and stored an update of these weights."""
        with self._values_of(process) as values:
            values.sends_its_update(process, process.disk.weights, manifest, arrays, weight)

    def averages_signed(self, process: SimulatedProcess, manifest: Manifest) -> None:
        """A peer has computed, checked or copied averages."""
        self._invariants.arithmetic.averages_signed(process, manifest)
        self._invariants.has_liars |= process.has_lied
        self._invariants.opens_one_exact_sum(process, manifest)

    def settled(self, process: SimulatedProcess, result: ExchangeResult) -> None:
        """A round has given a peer the weights to train on from."""
        with self._values_of(process) as values:
            values.keeps_what_has_not_counted(
                process.name,
                result,
                process.machine.registry,
                process.disk.weights,
                has_lied=process.has_lied,
            )

    @contextmanager
    def _values_of(self, process: SimulatedProcess) -> Iterator[Arithmetic]:
        """Yield the invariants about values, and name the peer that breaks one."""
        try:
            yield self._invariants.arithmetic
        except WrongValues as error:
            raise self._invariants._violation(process, str(error)) from None

    def _limit_exchange(self, process: SimulatedProcess, until: float) -> None:
        """Require that a peer's exchange ends by then, even if no event reaches the peer."""
        if not self._invariants.terms.has_deadline:
            return  # ``waits_only_for_work`` applies
        self._invariants.exchange_limits[process.name] = until + TOLERANCE
        wait = until + 2 * TOLERANCE - process.now
        self._network.later(process, wait, lambda: self._invariants.waits_no_longer(process))

    def _deadline_set(self, process: SimulatedProcess, event: DeadlineSet) -> None:
        self._invariants.opens_by_quorum(process, event)
        window_end = self._window_ends[process.name] = process.now + event.in_seconds
        if process.name in self._invariants.exchange_limits:
            is_last = event.why == "extension"
            self._limit_exchange(process, window_end if is_last else window_end + self._extension)

    def merged(self, process: SimulatedProcess, close: ev.CloseRound, merged: MergedRound) -> None:
        """A peer has averaged a round."""
        plan, new_hash = self._network.plan, merged.model_hash
        uses_start = merged.result.unmerged_chunks or plan.aggregator.optimizer is not None
        start = merged.start_hash if uses_start else b""
        if merged.result.unmerged_chunks and not plan.has_common_model:
            start += process.name.encode()  # those chunks keep what this peer has trained
        self._invariants.counts_what_was_signed(process, close)
        self._invariants.takes_true_averages(process, close)
        self._invariants.counts_once(process, close)
        self._invariants.counts_what_is_young(process, close)
        self._invariants.has_the_same_bits(process, close, start, new_hash)
        self._invariants.merges_nothing_twice(process, close, new_hash)
        _, state = process.disk.weights.checkpoints[close.round]
        with self._values_of(process) as values:
            values.merges_the_average(process, close, merged, state)
        self._invariants.models.setdefault(close.round, set()).add(new_hash)
        self._invariants.converges(process, close.round)

    def finishes_alone(self, process: SimulatedProcess, seconds: float) -> None:
        """A peer finishes the run with its own weights, ``seconds`` after its training."""
        if not process.has_left:  # a simulated program runs on for a moment after its peer has left
            self._invariants.waits_before_it_ends_alone(process, seconds)

    def finished(self, process: SimulatedProcess) -> None:
        """A peer's program is about to use the final model."""
        self._invariants.ends_with_the_others(process)

    # --- effects of the exchange machine -----------------------------------------------------

    def event_handled(
        self, process: SimulatedProcess, effects: Collection[ev.ExchangeEffect]
    ) -> None:
        """An exchange machine has handled an event, and returned these effects."""
        for effect in effects:
            handler = self._handlers.get(type(effect))
            if handler is not None:
                handler(process, effect)
        if (draw := process.machine.state.draw) is not None and process.name in draw.drawn:
            self._invariants.drawn.setdefault(draw.round, set()).add(process.name)
        if process.machine.state.phase == "exchanging":
            self._invariants.waits_only_for_work(process)
        self._invariants.waits_no_longer(process)

    def _message_sent(self, process: SimulatedProcess, effect: ev.ToFetcher) -> None:
        if isinstance(effect.message, Have):
            self._invariants.offers_what_it_has(process, effect.message)

    def _event_reported(self, process: SimulatedProcess, effect: ev.ReportEvent) -> None:
        if isinstance(effect.event, DeadlineSet):
            self._deadline_set(process, effect.event)

    def _round_missed(self, process: SimulatedProcess, effect: ev.MissedRound) -> None:
        self._invariants.missed[process.name] = effect.round
        # The peer requests the current weights until then, and closes the round if none arrive.
        self._limit_exchange(process, process.now + self._invariants.terms.exchange_timeout)

    def _round_closed(self, process: SimulatedProcess, close: ev.CloseRound) -> None:
        self._invariants.exchange_limits.pop(process.name, None)
        if not self._is_calm():
            self._invariants.disturbed_rounds.add(close.round)
        self._invariants.waits_for_nobody_dead(process, close)
        self._invariants.counts_who_works(process, close)
        self._invariants.counts_who_returns(process, close)
        self._invariants.ends_complete(process, close)

    # --- the state of the swarm --------------------------------------------------------------

    def _is_calm(self) -> bool:
        """Whether no fault is open, all rosters are right, and all neighbours are connected."""
        if self.open_faults:
            return False
        members = [process for process in self._network.running() if process.is_training]
        names = {process.name for process in members}
        if 1 < len(names) < self._network.genesis.terms.least_updates():
            return False  # a robust rule cannot average so few
        return all(
            process.members.keys() == names
            and process.wanted_neighbours() <= self._network.connected.get(process.name, {}).keys()
            for process in members
        )

    def differing_models(self, members: Sequence[SimulatedProcess]) -> InvariantViolation | None:
        """Return the violation if these peers do not have one final model; None if they do."""
        try:
            for process in members:
                self._invariants.has_the_final_model(process, members[0])
        except InvariantViolation as violation:
            return violation
        return None

    def unsettled(self) -> InvariantViolation | None:
        """Return an invariant that need not hold at once, and does not hold yet; None if all do."""
        running = self._network.running()
        members = {process.name for process in running if process.is_training}
        try:
            for process in running:
                self._invariants.knows_everybody(process, members)
                self._invariants.has_its_answers(process)
        except InvariantViolation as violation:
            return violation
        return None
