"""One peer of a run, for programs that train: from its configuration to its final weights."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

import numpy as np
import trio

from p2pfl_torrent.config import PeerConfig, SiteNames
from p2pfl_torrent.config.metric_settings import metric_terms
from p2pfl_torrent.core.errors import JoinError, PeerStoppedError
from p2pfl_torrent.core.genesis import Genesis
from p2pfl_torrent.core.lifecycle.own_activity import WorkSensor
from p2pfl_torrent.core.model.chunking_by_architecture import Architecture
from p2pfl_torrent.core.model.tensors import Array, ModelSpec
from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.round_runner import ExchangeResult
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.shared_metrics import with_metrics
from p2pfl_torrent.core.user_events import (
    Left,
    RoundFinished,
    TrainingProgress,
    WaitingForMembers,
    WarningIssued,
)
from p2pfl_torrent.core.value_sums.exact import NamedArrays
from p2pfl_torrent.core.value_sums.messages import Result
from p2pfl_torrent.core.value_sums.places import Origin, Stage
from p2pfl_torrent.overlay.addresses import is_loopback
from p2pfl_torrent.peer.joining.start_weights import continue_previous_run, describe_start
from p2pfl_torrent.peer.joining.swarm_search import SwarmSearch
from p2pfl_torrent.peer.joining.swarm_setup import make_setup
from p2pfl_torrent.peer.member.class_check import ClassCheck
from p2pfl_torrent.peer.member.disk_room import DiskRoom
from p2pfl_torrent.peer.member.importance_scorer import GradientSource, choose_method
from p2pfl_torrent.peer.member.loss_check import LossCheck
from p2pfl_torrent.peer.member.round_work import SUM_BEFORE_EXCHANGE, RoundWork
from p2pfl_torrent.peer.member.swarm_member import FinalWeights, SwarmMember
from p2pfl_torrent.peer.network.connectivity import describe_unreachable
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.swarm_discovery import SwarmInfo
from p2pfl_torrent.runlog.sources.departures import describe_farewell
from p2pfl_torrent.runlog.sources.error_output import note_farewell
from p2pfl_torrent.runlog.sources.user_warnings import warn_user
from p2pfl_torrent.wording import duration

SAME_SECRET = "Only sites with the same secret can find each other."
NO_EXCHANGE = (
    "Round {} is repeated, and the others wait, because the loop has not called "
    "peer.exchange(num_samples=...): call it at the end of each round{}."
)


class ArrayPeer:
    """A peer that exchanges numpy arrays. `Peer` and `AsyncPeer` use it with a torch model.

    It exists from the start of the program to its end. Its ``SwarmMember`` exists only while it is
    in a swarm, and is replaced if the peer moves to another swarm before round 1.

    Run it with ``run_peer``, which calls the methods from ``find_swarm`` to ``close``::

        LocalPeer      the key, the state directory and the host
        SwarmSearch    finds the swarm, or starts one
        SwarmMember    joins it, exchanges updates, and leaves

    Args:
        weights: the weights with which this peer would start a swarm.
        on_address: called with each of the peer's addresses as soon as it listens.
        gradients: statistics of the training, if the importance method needs them.
        sensor: notices that the program works.
        earlier_spec: what a swarm of an earlier version has in place of ``spec``, if that differs.

    Attributes:
        feed: delivers the events for the user.
        model_bytes: of the tensors that it exchanges.
        failure: what has ended the user's block, if that runs in another thread and cancels this.
        start_note: says whose weights have replaced this peer's, if any have.
        has_other_start: whether the run began with other weights than the argument.
        is_next_run: whether it began with those of a previous run.
        uses_earlier_spec: whether the swarm has ``earlier_spec``.
        losses: follows the losses that the program gives.
        classes: compares the classes of a trainer's data with those of the other sites.
        work: follows the steps that the program reports.
        holds_reports: whether a report without scores waits for those of a trainer's validation.
        before_close: is awaited after the peer has left with an ``adopted`` model.
    """

    def __init__(
        self,
        config: PeerConfig,
        spec: ModelSpec,
        weights: dict[str, Array],
        on_address: Callable[[str], object] | None = None,
        gradients: GradientSource | None = None,
        architecture: Architecture | None = None,
        feed: EventFeed | None = None,
        sensor: WorkSensor | None = None,
        earlier_spec: ModelSpec | None = None,
    ) -> None:
        self.config = config
        self.feed = feed or EventFeed(SiteNames(config))
        self.model_bytes = spec.nbytes
        self._method = choose_method(config.chunk, architecture, gradients)
        self._gradients = gradients
        self._sensor = sensor
        self._on_address = on_address
        own = weights
        weights = continue_previous_run(config, spec, own)
        self._has_taken_previous = weights is not own and not all(
            np.array_equal(own[name], array) for name, array in weights.items()
        )
        if (metrics := metric_terms(config)) is not None:
            spec = with_metrics(spec, metrics)
            earlier_spec = earlier_spec and with_metrics(earlier_spec, metrics)
        setup = make_setup(config, spec, architecture, weights)
        self._search: SwarmSearch | None = SwarmSearch(config, setup, earlier_spec)
        self._local: LocalPeer | None = None
        self._member: SwarmMember | None = None
        self._exchanges = 0  # calls so far
        self._is_drawn: bool | None = None  # in the round that `rounds` has yielded
        self.failure: BaseException | None = None
        self.start_note = ""
        self.has_other_start = False
        self.is_next_run = False
        self.uses_earlier_spec = False
        self.losses = LossCheck(config)
        min_work = config.federate.min_work if config.bittorrent.enable else 1.0
        self.work = RoundWork(min_work, self.feed.emit)
        self._clock: trio.abc.Clock | None = None  # trio's, for other threads; set by `join`
        self.classes: ClassCheck  # once the peer has joined
        self.holds_reports = False
        self.before_close: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        self._held: RoundReport | None = None

    @property
    def local(self) -> LocalPeer:
        """This peer on the network, once it listens."""
        assert self._local is not None, "the peer does not run"
        return self._local

    @property
    def member(self) -> SwarmMember:
        """This peer in its swarm, once it joins one."""
        if self._member is None:
            raise PeerStoppedError("This peer is not running: use it in a with block.")
        return self._member

    @property
    def total_rounds(self) -> int:
        """The planned number of rounds; the swarm's, once this peer has joined."""
        return self.config.federate.total_round_num

    @property
    def state_dir(self) -> Path | None:
        """The state directory; None until the peer listens."""
        return None if self._local is None else self._local.state_dir

    @property
    def peer_id(self) -> str:
        """This peer's libp2p id; empty until it listens."""
        return "" if self._local is None else self._local.id

    @property
    def addrs(self) -> tuple[str, ...]:
        """The addresses with which others can join through this peer; empty until it listens."""
        return () if self._local is None else self._local.printed_addrs

    # --- called by run_peer -----------------------------------------------------------------

    def can_continue(self, genesis: Genesis) -> bool:
        """Whether this peer's model and settings fit a stored swarm."""
        assert self._search is not None
        return self._search.fits(genesis.terms)

    async def find_swarm(self, local: LocalPeer) -> SwarmInfo:
        """Find the swarm to join, or start one; errors are those of ``SwarmSearch.run``."""
        self._local = local
        if self._on_address is not None:
            for address in local.printed_addrs:
                self._on_address(address)
        assert self._search is not None
        swarm = await self._search.run(local)
        self._take_config(self._search)
        if self.config.bittorrent.enable:
            await local.traversal.wait_for_first_result()
        return swarm

    def _take_config(self, search: SwarmSearch) -> None:
        """Take what the search has adopted: the choice of ``auto``, and the number of rounds."""
        self.config = search.setup.config
        self._local = replace(self.local, config=self.config)
        self.losses = LossCheck(self.config)

    async def join(self, nursery: trio.Nursery, swarm: SwarmInfo) -> SwarmInfo | None:
        """Join a swarm, and return when there is a round to train. As ``SwarmMember.join``."""
        assert self._search is not None
        swarm = await self._search.settle_rounds(self.local, swarm)
        await self._search.prepare_to_join(self.local, swarm)
        self._take_config(self._search)
        self.start_note = describe_start(self.local, swarm.genesis, self._search.setup)
        is_brought = self._search.setup.start.hash.hex() == swarm.genesis.initial_hash
        self.has_other_start = self._has_taken_previous or not is_brought
        self.is_next_run = swarm.genesis.previous is not None
        self.uses_earlier_spec = self._search.uses_earlier_model
        self._member = SwarmMember(
            self.local, swarm, self._search, self._method, self._gradients, nursery
        )
        self._member.life.activity.sensor = self._sensor
        self._check_disk()
        has_finished_round = bool(self._member.store.last_round())
        try:
            other = await self._member.join()
        except JoinError as error:
            unreachable = self._member.connection.connectivity.unreachable
            if unreachable:
                raise JoinError(describe_unreachable(unreachable)) from error
            how = "" if self._member.runtime.others() else self._how_others_join()
            if hint := self._member.refusals.describe_absent() or how:
                raise JoinError(f"{error} {hint}") from error
            raise
        if other is None:
            self._search = None  # frees the start weights, which are in a checkpoint now
            self.classes = ClassCheck(
                self._member.connection.membership,
                self.feed,
                nursery,
                creator=PeerId(swarm.genesis.creator),
                is_new=not has_finished_round,
            )
            self._clock = trio.lowlevel.current_clock()
            self._begin_training()
            if self.work.is_on:
                nursery.start_soon(self.work.watch, self._member.connection.exchange)
        return other

    def _check_disk(self) -> None:
        room = DiskRoom(self.local.state_dir, self.member.plan, self.config)
        self.feed.describe_room = room.describe
        finished, *_ = self.member.store.last_round() or (0,)
        if finished < self.config.federate.total_round_num and (warning := room.check()):
            self.feed.emit(warning, is_urgent=True)

    def _begin_training(self) -> None:
        self.work.begin(self.round, trio.current_time(), is_resumed=self.member.is_round_resumed)

    def _how_others_join(self) -> str:
        """Say what the others need if this peer has started a swarm that nobody has found."""
        network = self.config.network
        if network.bootstrap or network.lan or not self.addrs:
            has_own_secret = self.local.secret is not None and self.addrs == self.local.addrs
            return SAME_SECRET if has_own_secret else ""
        advice = "Give the others this peer's address, or each starts a swarm of its own."
        if all(map(is_loopback, self.addrs)):
            advice += " For other machines, set network.listen to /ip4/0.0.0.0/tcp/4001."
        return self.feed.names.in_text(advice)

    def advice_while_waiting(self, wait: WaitingForMembers) -> str:
        """Say what the user can do about a wait for members; empty if only patience helps."""
        if self._member is None or wait.members >= wait.wanted:
            return ""
        return self._how_others_join() if wait.members == 1 and not self._exchanges else ""

    async def finish(self) -> None:
        """End this peer's part in order, after the program's last round."""
        self.release_report()
        if (warning := self.losses.review()) is not None:
            self.feed.emit(warning)
        await self.member.finish()
        self.classes.compare()

    async def leave(self, error: BaseException) -> None:
        """Announce that this peer leaves after an error. Takes two seconds at most."""
        if self._member is not None:
            self.release_report()
            await self._member.leave(self.failure or error)

    def close(self, reason: str) -> None:
        """Report that this peer has stopped, and why."""
        if self._member is not None:
            note_farewell(self.feed.advice.in_text(describe_farewell(self._member.life)))
            self._member.life.stop()
        if self.adopted is not None:
            self.feed.emit(RoundFinished(self.adopted))
        error = type(self.failure).__name__ if isinstance(self.failure, Exception) else ""
        self.feed.emit(Left(reason, error))

    # --- called by the user's program --------------------------------------------------------

    @property
    def round(self) -> int:
        """The round that the user trains or exchanges."""
        return self.member.round

    @property
    def is_drawn(self) -> bool:
        """Whether this peer trains in the loop's current round, also after its exchange."""
        return self.member.life.is_drawn if self._is_drawn is None else self._is_drawn

    def check_due(self) -> bool:
        """As ``RoundWork.check``. Any thread may call this."""
        if not self.work.is_on or self._clock is None:
            return False
        return self.work.check(self._clock.current_time())

    @property
    def is_left_alone(self) -> bool:
        """As ``SwarmMember.is_left_alone``; False before the peer has joined."""
        return self._member is not None and self._member.is_left_alone

    @property
    def final_weights(self) -> FinalWeights | None:
        """The swarm's weights when this peer left; None before, or if nothing is exchanged."""
        return None if self._member is None else self._member.final_weights

    @property
    def adopted(self) -> RoundReport | None:
        """The last round's new report, if this peer took the others' model when it left."""
        return None if self._member is None else self._member.adopted

    def start_weights(self) -> dict[str, Array]:
        """Return the weights to train this round from, with control variates and own tensors."""
        return self.member.start_weights() | self.member.rounds.own_tensors()

    async def exchange(
        self, arrays: dict[str, Array], num_samples: int, metrics: Mapping[str, float]
    ) -> ExchangeResult:
        """Share an update and merge those of all members; see ``RoundRunner.run``.

        The result's weights are those of ``start_weights``.
        """
        self.classes.refuse_other_classes()
        self._exchanges += 1
        self.release_report()
        places = self.member.value_sums.places
        if num_samples and self.member.life.is_drawn:
            self.work.check_loop()
        self.member.slow_trainings.end_training(trio.current_time(), self.work.steps.planned)
        short = self.work.steps if self.work.is_short else None
        with places.exchanging():
            result = await self.member.exchange(arrays, num_samples, metrics, short)
        self._begin_training()
        self.classes.compare()
        places.enter(self.round, Stage.EXCHANGED)
        if result.weights is None:
            return result
        return replace(result, weights=result.weights | self.member.rounds.own_tensors())

    async def sum(
        self,
        arrays: NamedArrays,
        shown: Mapping[str, float],
        origin: Origin,
        labels: Mapping[str, bytes],
    ) -> Result:
        """Sum named arrays over all members; see ``ValueSums.sum``."""
        done, planned = self.work.steps
        # With secure sums, the others' activities show that they have trained.
        has_trained = done >= planned or self.work.is_short
        if done and not (has_trained and self.member.layout.is_masked):
            self.work.warn(SUM_BEFORE_EXCHANGE)
        with self.member.summing():
            return await self.member.value_sums.sum(arrays, shown, origin, labels)

    def finished(self, report: RoundReport) -> None:
        """Report a finished round. Call this when the model has its result."""
        self._held = report
        if not self.holds(report):
            self.release_report()
        self.feed.release()

    def holds(self, report: RoundReport) -> bool:
        """Whether ``finished`` keeps this report until ``release_report`` or the next exchange."""
        return self.holds_reports and not (report.scores_before or report.scores_after)

    def release_report(self, scored: RoundReport | None = None) -> None:
        """Report the round that ``finished`` has kept, if any."""
        if (held := self._held) is not None:
            self._held = None
            self.member.report_round(scored or held)
        self.feed.release()

    def rounds(self) -> Iterator[int]:
        """Yield the number of each round to train, and warn if there were none at the start.

        Call this in the user's thread.
        """
        if self.member.was_finished and self.member.life.total < self.total_rounds:
            warn_user(
                f"This run has stopped early after round {self.member.life.total} "
                "(federate.patience), so there is nothing to train, and the model holds the result."
            )
        elif self.member.was_finished:
            linger = self.config.bittorrent.linger if self.config.bittorrent.enable else 0
            stays = (
                f" This peer stays for up to {duration(linger)}, in case others lack the model. "
                "`p2pfl-torrent export` writes it to a file at once."
            )
            message = (
                f"All {self.total_rounds} rounds of this run are done, so there is nothing to "
                "train, and the model holds the result. To train on, raise "
                f"federate.total_round_num at every peer{self.feed.advice.lengthen_training}. To "
                "start over, give every peer a new swarm.name and a new storage.state_dir, and "
                "copy its identity.key into that directory. With the files of init, "
                "`p2pfl-torrent next --fresh` does that for you."
                f"{stays if linger else ''}"
            )
            warn_user(self.feed.names.in_text(message))
        while self.member.has_next_round():
            before = self._exchanges
            self.member.value_sums.places.enter(self.round, Stage.TRAINING)
            self._is_drawn = self.member.life.is_drawn
            try:
                yield self.round
            finally:
                self._is_drawn = None
            if self._exchanges == before:
                also = "" if self.is_drawn else ", also if this peer is not drawn"
                self.feed.emit(WarningIssued("no exchange", NO_EXCHANGE.format(self.round, also)))
                self.feed.warnings.issue()
        self.member.value_sums.places.enter(self.round, Stage.AFTER)
        self.feed.warnings.issue()

    def progress(self, done: int, total: int, loss: float | None) -> None:
        """Report the progress of training."""
        self.member.life.activity.note_work()
        self.feed.emit(TrainingProgress(self.round, done, total, loss))

    def statistics(self) -> PeerStatistics:
        """Return a snapshot of this peer's current state."""
        return self.member.statistics()

    def snapshot(self) -> PeerStatistics | None:
        """``statistics``; None before the peer joins a swarm."""
        return None if self._member is None else self._member.statistics()
