"""This peer's part in one swarm: it joins, exchanges updates, and leaves."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import astuple, dataclass, replace

import trio

from p2pfl_torrent.config.auto_mode import describe_choice
from p2pfl_torrent.core.errors import JoinError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_events import Tick
from p2pfl_torrent.core.exchange.short_rounds import Steps, raised_weight
from p2pfl_torrent.core.lifecycle.ending import CANCELLED, Ending
from p2pfl_torrent.core.lifecycle.final_handover import FINAL_MODEL
from p2pfl_torrent.core.lifecycle.join_procedure import JoinProcedure
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.lifecycle.own_activity import DISMISSED, FAILING, STUCK, WorkSensor
from p2pfl_torrent.core.membership.activity import Task
from p2pfl_torrent.core.membership.statements import Farewell
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.context import Context
from p2pfl_torrent.core.round.overlapped_rounds import OverlappedRounds, choose_rounds
from p2pfl_torrent.core.round.plan import make_plan
from p2pfl_torrent.core.round.round_merger import MergedRound
from p2pfl_torrent.core.round.round_runner import ExchangeResult, RoundRunner
from p2pfl_torrent.core.round_report import RoundReport, with_context, with_scores_after
from p2pfl_torrent.core.user_events import (
    Joined,
    MemberChanged,
    PeerEvent,
    RoundStarted,
    ScoresShown,
    TrainingProgress,
    WaitingForMembers,
    WarningIssued,
)
from p2pfl_torrent.core.value_sums.exact import NamedArrays
from p2pfl_torrent.core.value_sums.messages import Result
from p2pfl_torrent.core.value_sums.origins import Origin
from p2pfl_torrent.core.value_sums.places import Stage
from p2pfl_torrent.peer.joining.start_weights import (
    warn_of_start_weights,
)
from p2pfl_torrent.peer.joining.swarm_search import SwarmSearch
from p2pfl_torrent.peer.joining.swarm_setup import SwarmSetup
from p2pfl_torrent.peer.member.class_check import ClassCheck
from p2pfl_torrent.peer.member.components import (
    make_exchange_machine,
    make_lifecycle,
    make_membership_machine,
    make_scorer,
)
from p2pfl_torrent.peer.member.importance_scorer import (
    GradientSource,
    ImportanceScorer,
)
from p2pfl_torrent.peer.member.joint_decisions import JointDecisions
from p2pfl_torrent.peer.member.outlier_check import OutlierCheck
from p2pfl_torrent.peer.member.peer_runtime import PeerRuntime
from p2pfl_torrent.peer.member.peer_storage import PeerStorage
from p2pfl_torrent.peer.member.privacy_accountant import PrivacyAccountant
from p2pfl_torrent.peer.member.round_reports import Review, RoundReports
from p2pfl_torrent.peer.member.round_work import SUM_BEFORE_EXCHANGE, RoundWork
from p2pfl_torrent.peer.member.secure_sums import SecureSums
from p2pfl_torrent.peer.member.services import (
    start_absences,
    start_record,
    start_record_download,
    start_value_sums,
)
from p2pfl_torrent.peer.member.stored_swarm import open_store, restore_updates
from p2pfl_torrent.peer.member.stranding_watch import StrandingWatch
from p2pfl_torrent.peer.member.swarm_choice import SwarmChoice
from p2pfl_torrent.peer.network.swarm_connection import SwarmConnection
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.swarm_discovery import SwarmInfo
from p2pfl_torrent.peer.outputs.departures import (
    Departures,
    describe_finished_run,
    describe_open_round,
    farewell_after,
)
from p2pfl_torrent.peer.outputs.participation import participation
from p2pfl_torrent.peer.outputs.site_tracker import SiteTracker
from p2pfl_torrent.peer.outputs.snapshot import changed_settings, take_statistics
from p2pfl_torrent.peer.outputs.user_warnings import warn_user
from p2pfl_torrent.peer.weights.base_models import BaseModels
from p2pfl_torrent.peer.weights.weight_sharing import CheckpointSource, WeightSharing
from p2pfl_torrent.store import StoreError, delete_swarm
from p2pfl_torrent.store.upgrade.remainder import add_remainder
from p2pfl_torrent.store.upgrade.unscaled_rounds import with_unscaled_rounds

NO_EXCHANGE = (
    "Round {} is repeated, and the others wait, because the loop has not called "
    "peer.exchange(num_samples=...): call it at the end of each round{}."
)


@dataclass(frozen=True, slots=True)
class FinalWeights:
    """The swarm's weights when this peer leaves.

    Attributes:
        is_average: whether this peer's last round has averaged anything. If not, the user's model
            may have learned more than these weights.
        has_noise: whether the privacy account covers only these weights.
        check: raises StoreError if the file of the weights is damaged.
    """

    weights: dict[str, Array]
    is_average: bool
    has_noise: bool
    check: Callable[[], None]


class SwarmMember:
    """A peer in one swarm. It exchanges numpy arrays, and needs no torch.

    Call its async methods in trio. The program's thread may read its properties and ``rounds``.

    Args:
        search: has found the swarm.
        nursery: runs the member's tasks. Cancel it after ``finish`` or ``leave``.
        method: how to rank chunks; a result of ``choose_method``.
        gradients: statistics of the training, if the method needs them.
        sensor: notices that the program works.

    Attributes:
        life: takes this peer from round to round.
        round_runner: takes the trained weights through the stages of a round.
        losses: follows the losses that the program gives.
        classes: compares the classes of a trainer's data with those of the other sites.
        work: follows the steps that the program reports.
        exchanges: how often ``exchange`` has been called.
        was_finished: whether this peer had finished all rounds before it was started.
        adopted: the last round's new report, if this peer took the others' model when it left.
        final_weights: the swarm's weights after ``leave``; None if nothing is exchanged.
    """

    def __init__(
        self,
        local: LocalPeer,
        swarm: SwarmInfo,
        search: SwarmSearch,
        nursery: trio.Nursery,
        *,
        method: str,
        gradients: GradientSource | None,
        sensor: WorkSensor | None,
    ) -> None:
        config, setup = local.config, search.setup
        self._local = local
        self._swarm = swarm
        self._nursery = nursery
        self.feed = local.feed
        self.genesis = genesis = swarm.genesis
        self.feed.names.announce({local.id: config.swarm.site_name})
        warn_of_start_weights(local, genesis)

        self._resources = local.resources.enter_context(ExitStack())
        self.store, self.checkpoints = open_store(local, genesis, setup, self._resources)
        rules = with_unscaled_rounds(setup.rules, local.state_dir, self.store)
        self.plan = make_plan(genesis, setup.layout, rules)
        self.layout = self.plan.layout

        self.refusals = search.refusals
        self._make_connection(search)
        self._make_lifecycle(setup, sensor)
        self._make_rounds(make_scorer(local, genesis, self.layout, method, gradients), search)

        self.work = RoundWork(
            config.federate.min_work if self.life.is_networked else 1, self.feed.emit
        )
        self.classes = ClassCheck(
            self.connection.membership,
            self.feed,
            nursery,
            creator=PeerId(genesis.creator),
            is_new=not self.store.last_round(),
        )
        self._outliers = OutlierCheck(local, self.plan, self.checkpoints)
        self._departures = Departures(self.life, lists_sites=bool(config.swarm.sites))

        self.exchanges = 0
        self.was_finished = False
        self.adopted: RoundReport | None = None
        self.final_weights: FinalWeights | None = None
        self._clock = trio.lowlevel.current_clock()  # for the program's thread
        self._has_joined_before = search.has_joined_before
        self._has_bootstrap = bool(config.network.bootstrap or local.lan or search.known_members)
        self._has_reported_joining = self._has_joined = self._is_exchanging = False
        self._had_final_model = False  # in its own state directory, when it was started
        self._resumed: dict[str, Array] | None = None  # the weights to begin with, until taken
        self._resumed_round = 0  # a round that this peer had begun before it was started again
        self._is_drawn: bool | None = None  # in the round that `rounds` has yielded
        self._farewell = Farewell.ENDED  # why this peer leaves, unless the run is over

    def _make_connection(self, search: SwarmSearch) -> None:
        """Make the parts that talk to the other members. They start in ``join``."""
        local, genesis = self._local, self.genesis
        finished, *_ = self.store.last_round() or (0,)
        exchange = make_exchange_machine(local, genesis, search.setup)
        membership = make_membership_machine(local, genesis, search.known_members, finished + 1)
        self._choice = SwarmChoice(
            local,
            genesis,
            self.store,
            membership,
            has_begun=lambda: self.life.round > 0,
            ban=lambda error: self.connection.exchange.ban_for_violation(error),
        )
        self.connection: SwarmConnection = SwarmConnection(
            local,
            genesis,
            self.layout,
            self.store,
            exchange,
            membership,
            self._nursery,
            on_join=self.refusals.join_received,
            on_proposal=self._choice.accept_proposal,
            on_other_swarm=self._choice.compare,
            on_shared_identity=self._choice.report_shared_identity,
            on_member_change=self._note_member_change,
            on_activity=self._note_activity,
        )
        self.refusals.compare_with(search.setup.terms, genesis)
        self.refusals.follow_swarm(self._present, lambda: self.life.round > self.life.total)
        self._nursery.start_soon(self.refusals.run)

    def _make_lifecycle(self, setup: SwarmSetup, sensor: WorkSensor | None) -> None:
        """Make the parts that take this peer to the swarm's round, and from round to round."""
        local, genesis, connection, nursery = (
            self._local,
            self.genesis,
            self.connection,
            self._nursery,
        )
        initial = bytes.fromhex(genesis.initial_hash)
        self._sharing = WeightSharing(
            local, self.plan, initial, self.store, self.checkpoints, connection
        )
        self.shared_files = self._resources.enter_context(closing(self._sharing.files))
        nursery.start_soon(self.shared_files.run)
        self.runtime = PeerRuntime(
            genesis=genesis,
            start=setup.start,
            total=local.config.federate.total_round_num,
            is_networked=local.config.bittorrent.enable,
            num_checkpoints=self.plan.kept_checkpoints,
            store=self.store,
            checkpoints=self.checkpoints,
            connection=connection,
            state_fetcher=self._sharing.fetcher,
            shared_files=self.shared_files,
            emit=self._emit,
            nursery=nursery,
        )
        self._accountant = PrivacyAccountant(local, self.plan, connection.exchange.disk_writer)
        self._reviews: list[Review] = [self._accountant.review]
        sums = None
        if genesis.terms.secure_sums is not None:
            secure_sums = SecureSums(local, genesis, self.layout, connection)
            nursery.start_soon(secure_sums.run)
            self._reviews.append(secure_sums.review)
            sums = secure_sums.rounds
        self.life: Lifecycle = make_lifecycle(
            local, genesis, self.store, connection, self.runtime, sums, sensor
        )
        start_absences(local, genesis.swarm_id, self.life, nursery)
        self.value_sums = start_value_sums(local, genesis, self.life, connection, nursery)

    def _make_rounds(self, ranker: ImportanceScorer, search: SwarmSearch) -> None:
        """Make the parts that run a round, store it, and report it."""
        local, plan, life, nursery = self._local, self.plan, self.life, self._nursery
        exchange, emit = self.connection.exchange, self.feed.emit
        initial = bytes.fromhex(self.genesis.initial_hash)
        bases = BaseModels(self.store, self.checkpoints, self._sharing.fetcher, initial)
        self._storage = PeerStorage(
            plan, local.state_dir, self.store, self.checkpoints, exchange, bases, emit
        )
        context = Context(
            plan=plan,
            local=local.id,
            sign=local.identity.sign,
            registry=exchange.machine.registry,
            storage=self._storage,
            ranker=ranker,
            emit=emit,
            sums=life.sums,
            count_update=self._accountant.count_update,
        )
        self.keeper = start_record(local, context, life, self.connection, nursery, self._resources)
        self._earlier = start_record_download(local, self.genesis, life, self.connection, nursery)
        self.sites = SiteTracker(
            local.config, self.feed.names, life, self.keeper.record, self._phase, emit
        )
        self._decisions: JointDecisions | None = None
        if plan.terms.metrics is not None:
            self._decisions = JointDecisions(
                plan.terms.metrics,
                self.checkpoints,
                life,
                emit,
                counted_in=lambda round: self.sites.counts.account(round).counted,
                is_weighted=plan.aggregator.is_weighted,
                is_masked=life.sums is not None,
                evaluate_every=local.config.federate.evaluate_every,
            )
            self._reviews.append(self._decisions.review)
        late_tensors = None if self._decisions is None else self._decisions.late_tensors
        self.round_runner = RoundRunner(context, life, self._record_round, late_tensors)
        self.reports = RoundReports(
            local, plan, life, self.sites, self._reviews, is_new=not search.has_joined_before
        )
        self.stranding = StrandingWatch(life, nursery, self._is_exchanging_in_background)
        # Without overlap, this is the round runner itself.
        self._user_rounds = choose_rounds(
            self.round_runner, self.stranding.start_in_background, self.reports.skipped
        )
        nursery.start_soon(self._do_jobs)

    # --- called by the parts -----------------------------------------------------------------

    def _emit(self, event: PeerEvent) -> None:
        if isinstance(event, RoundStarted) and self._is_exchanging and not self.plan.terms.overlap:
            self.feed.postpone(event)  # until the program has the last round's result
            return
        is_urgent = isinstance(event, WarningIssued) and event.topic in (STUCK, FAILING, DISMISSED)
        self.feed.emit(self.refusals.with_absent(event), is_urgent=is_urgent)
        if isinstance(event, ScoresShown):
            self.sites.add_scores(event.member, event.scores)
        elif isinstance(event, WaitingForMembers):
            self.sites.gather(event.wanted)

    async def _do_jobs(self) -> None:
        """Carry out the machine's jobs. Sums, which others wait for, never wait for averages."""
        async for job in self.connection.exchange.jobs:
            if isinstance(job, ev.SumChunks):
                await self.round_runner.do_job(job)
            else:
                self._nursery.start_soon(self.round_runner.do_job, job)

    async def _record_round(
        self, report: RoundReport, close: ev.CloseRound | None, merged: MergedRound | None
    ) -> None:
        if close is not None and merged is not None:
            await self._sharing.round_merged(self.round_runner.context, close, merged)
        await self._storage.record_round(report, close, merged)
        await self.keeper.sign_round(report, close, merged)
        self.sites.end_round(report)

    def _note_activity(self) -> None:
        # With secure sums, all publish together, so only activities show who has trained last.
        if self.life.sums is not None:
            self.sites.follow_activity()

    def _note_member_change(self, event: MemberChanged) -> None:
        if self._has_joined:
            self._departures.note(event)
            self._warn_of_departures()

    def _warn_of_departures(self) -> None:
        for warning in self._departures.warnings(is_exchanging=self._is_exchanging):
            self.feed.emit(warning, is_urgent=True)

    def _is_exchanging_in_background(self) -> bool:
        return isinstance(self._user_rounds, OverlappedRounds) and self._user_rounds.is_exchanging

    # --- joining -----------------------------------------------------------------------------

    async def join(self) -> SwarmInfo | None:
        """Join the swarm, and return when there is a round to train.

        Returns:
            Another swarm with the same terms, if this one must be abandoned for it before round 1.
            Then only cancel the nursery and call ``abandon``.

        Raises:
            JoinError: too few members came in time, or another peer has the same identity.
            StoreError: the state directory is damaged, and no other member can help.
        """
        connection = self.connection
        # First, so that other peers can request them as soon as they connect.
        await restore_updates(self.store, connection.exchange, self.feed)
        await connection.start(
            CheckpointSource(self.round_runner, self.checkpoints), self.shared_files
        )
        if self._swarm.via is not None:
            connection.membership.record_received(self._swarm.statements, self._swarm.via)
        if not self._swarm.has_started and self.store.last_round() is None:
            self._report_joined(0)
        own, damage = await self.runtime.load_own_state()
        if own is not None and self._decisions is not None:
            self._decisions.follow(own.round - 1)
        self._had_final_model = own is not None and own.round > self.life.total
        had_initial_weights = 0 in self.checkpoints.rounds()
        procedure = JoinProcedure(
            self.life,
            own,
            damage,
            has_bootstrap=self._has_bootstrap,
            has_joined_before=self._has_joined_before,
            on_round_known=self._report_joined,
        )
        with self._choice.scope:
            if self._choice.result is None:
                await procedure.run()
        if not self.life.round:
            self._report_joined(0)
            if isinstance(self._choice.result, JoinError):
                raise self._choice.result
            if self._choice.result is not None:
                return self._choice.result
        self.was_finished = self.life.round > self.life.total
        if own is not None and own.base_hash == self.life.base_hash and not self.was_finished:
            self._resumed_round = own.round
        elif own is None and had_initial_weights:
            self._resumed_round = 1
        await self._prepare_training(finished_round=0 if own is None else own.round - 1)
        return None

    async def _prepare_training(self, finished_round: int) -> None:
        """Start what needs the current round. ``finished_round`` is the last one stored here."""
        if self._decisions is not None:
            self._decisions.follow(self.life.round - 1)
        if self.life.is_networked:
            await self._accountant.resume(self.life.round, finished_round)
            await self._announce_return()
            await self.connection.uplink_meter.measure()
            await self.connection.spread_meter.measure()
            self._nursery.start_soon(self.life.activity.run, self.sites.review)
        self._resumed = self._with_old_remainder(await self.round_runner.resume())
        self._outliers.begin(self._resumed)
        await self.keeper.confirm()
        if self._earlier is not None:
            await self._earlier.begin()
        self._has_joined = True
        for member in self.life.membership.left_at_start:
            self._note_member_change(MemberChanged(member, "left"))
        self.value_sums.joined()
        self.sites.begin()
        self._begin_training()
        if self.work.is_on:
            self._nursery.start_soon(self.work.watch, self.connection.exchange)

    def _report_joined(self, round: int) -> None:
        """Emit the event ``Joined``, unless that has been done."""
        if self._has_reported_joining:
            return
        self._has_reported_joining = True
        config = self._local.config
        joined = Joined(
            self.genesis.swarm_id.hex(),
            self._local.id,
            min(round, self.life.total),
            len(self.connection.neighbourhood.members) + 1,
            self.genesis.terms.mode,
            changed_settings(config),
            describe_choice(config),
            self.feed.names.by_id,
            self._local.admission.invited_until,
        )
        self.feed.emit(joined)

    async def _announce_return(self) -> None:
        """Make sure that the leads of a resumed round wait for this peer, before it trains."""
        route = self.life.machine.route
        if self._resumed_round and route.has_committees:
            await self.connection.membership.announce_to(route.group.keys() - {self._local.id})

    def _present(self) -> set[str]:
        machine = self.connection.membership.machine
        return {machine.local, *machine.joining(), *(member.peer for member in machine.roster())}

    def _with_old_remainder(self, weights: dict[str, Array]) -> dict[str, Array]:
        """Add what an earlier version has left unsent, unless this round's update has it."""
        context, round = self.round_runner.context, self.life.round
        if self.was_finished or context.registry.find(context.local, round) is not None:
            return weights
        try:
            return add_remainder(self._local.state_dir, context.plan.layout.spec, round, weights)
        except StoreError as error:
            message = (
                f"{error}, so it is not used. It has only what earlier updates left unsent, which "
                "training learns again."
            )
            context.emit(WarningIssued("remainder", message))
            return weights

    def _phase(self) -> str:
        """The first round begins for the network while this peer still waits for the members."""
        phase = self.life.phase
        return "joining" if phase == "training" and not self._has_joined else phase

    async def abandon(self) -> None:
        """Disconnect from a swarm that has not started, and delete its files."""
        await self.connection.close()
        self._resources.close()
        delete_swarm(self._local.state_dir)

    # --- rounds ------------------------------------------------------------------------------

    @property
    def round(self) -> int:
        """The round that the user trains or exchanges."""
        return self._user_rounds.round

    @property
    def is_drawn(self) -> bool:
        """Whether this peer trains in the loop's current round, also after its exchange."""
        return self.life.is_drawn if self._is_drawn is None else self._is_drawn

    def check_due(self) -> bool:
        """Decide whether the program should end its round now. Any thread may call this."""
        return self.work.is_on and self.work.check(self._clock.current_time())

    @property
    def is_round_resumed(self) -> bool:
        """Whether this peer had begun this round, from the same aggregate, before a restart."""
        return self.round == self._resumed_round

    @property
    def has_same_start(self) -> bool:
        """Whether the user has trained this round from the same weights before a restart."""
        # With overlap, the training began before the previous round's aggregate was known.
        was_early = self._local.config.federate.overlap and self.round > 1
        return self.is_round_resumed and not was_early

    @property
    def has_published(self) -> bool:
        """Whether the current round already has this site's update, as it may after a restart."""
        return self.life.signed_update(self.round) is not None

    def weights_to_resume(self, trained: Arrays) -> Arrays:
        """Return the weights with which a restart repeats an exchange that was left open."""
        if isinstance(self._user_rounds, OverlappedRounds):
            return self._user_rounds.on_last_aggregate(trained)
        return trained

    @property
    def is_left_alone(self) -> bool:
        """Whether this peer's last exchange had too few members, in a run that needs others."""
        life = self.life
        needs_others = life.is_networked and life.round_terms.client_num > 1
        if not (needs_others and life.machine.route.has_common_model) or self.adopted is not None:
            return False
        return self.reports.last is not None and self.reports.last.solo

    @property
    def is_at_end(self) -> bool:
        """Whether the last round is over, or the privacy budget allows no further one."""
        return self.round > self.life.total or not self._accountant.allows_update(self.round)

    def rounds(self) -> Iterator[int]:
        """Yield the number of each round to train, and warn if there were none at the start."""
        if self.was_finished:
            warn_user(
                self.feed.names.in_text(
                    describe_finished_run(self._local.config, self.life.total, self.feed.advice)
                )
            )
        while self._has_next_round():
            before = self.exchanges
            self.value_sums.places.enter(self.round, Stage.TRAINING)
            self._is_drawn = self.life.is_drawn
            try:
                yield self.round
            finally:
                self._is_drawn = None
            if self.exchanges == before:
                also = "" if self.is_drawn else ", also if this peer is not drawn"
                self.feed.emit(WarningIssued("no exchange", NO_EXCHANGE.format(self.round, also)))
                self.feed.warnings.issue()
        self.value_sums.places.enter(self.round, Stage.AFTER)
        self.feed.warnings.issue()

    def _has_next_round(self) -> bool:
        """Whether there is a round to train. If the privacy budget is used up, warn of that."""
        if self.round > self.life.total or self.stranding.ending in CANCELLED:
            return False
        if self._accountant.allows_update(self.round):
            return True
        self._farewell = Farewell.BUDGET
        message = (
            f"This peer stops before round {self.round}, because another update would exceed "
            "privacy.max_epsilon. To train on, raise it and start the peer again."
        )
        self.feed.emit(WarningIssued("privacy budget", message))
        return False

    def start_weights(self) -> dict[str, Array]:
        """Return the weights to train this round from, with control variates and own tensors.

        Raises:
            StoreError: their file is damaged.
        """
        weights, self._resumed = self._resumed, None  # those were checked while this peer joined
        if not weights:
            self.checkpoints.map(self.life.round - 1).check()
            weights = self.round_runner.start_weights()
        return weights | self.round_runner.own_tensors()

    def _begin_training(self) -> None:
        self.work.begin(self.round, trio.current_time(), is_resumed=self.is_round_resumed)

    def progress(self, done: int, total: int, loss: float | None) -> None:
        """Report the progress of training."""
        self.life.activity.note_work()
        self.feed.emit(TrainingProgress(self.round, done, total, loss))

    async def exchange(
        self, arrays: Arrays, num_samples: int, metrics: Mapping[str, float]
    ) -> ExchangeResult:
        """Share an update and merge those of all members; see ``RoundRunner.run``.

        The result has the next round's ``start_weights``. Once the model has them, pass the
        report to ``reports.finished``.

        If too few members remain, the round may stay open. ``stranding.ending`` then has the
        reason, if this peer's rounds are over.
        """
        self.classes.refuse_other_classes()
        self.exchanges += 1
        self.reports.release()
        if num_samples and self.life.is_drawn:
            self.work.check_loop()
        self.reports.slow_trainings.end_training(trio.current_time(), self.work.steps.planned)
        with self.value_sums.places.exchanging():
            result = await self._run_round(arrays, num_samples, metrics)
        self._begin_training()
        self.classes.compare()
        self.value_sums.places.enter(self.round, Stage.EXCHANGED)
        if result.weights is None:
            return result
        return replace(result, weights=result.weights | self.round_runner.own_tensors())

    async def _run_round(
        self, arrays: Arrays, num_samples: int, metrics: Mapping[str, float]
    ) -> ExchangeResult:
        short = self.work.steps if self.work.is_short else None
        started_at = trio.current_time()
        self._resumed = None  # even if nobody took them, they are out of date after this round
        weight = num_samples if short is None else self._weight_of_short_round(num_samples, short)
        if self._decisions is not None:
            # The metrics are averaged as part of the update. All members with the same aggregate
            # therefore agree on the best round, and on when to stop.
            shared = metrics if self.life.is_drawn else {}
            factor = weight / num_samples if num_samples else 1.0
            arrays = {**arrays, **self._decisions.tensors(self.round, shared, num_samples, factor)}
        if num_samples and self.life.is_drawn:
            self._outliers.record_update(self.round, arrays)
        await self.connection.spread_meter.conclude()
        # Set first, because a lack of members deserves a warning only while this peer waits.
        self._is_exchanging = True
        try:
            self._warn_of_departures()
            with self.stranding.watching() as scope:
                result = await self._user_rounds.run(arrays, weight, metrics, started_at)
        finally:
            self._is_exchanging = False
        # The watcher has set its ``ending``. This peer may only be cut off, so it records and signs
        # nothing that the others could contradict.
        if scope.cancelled_caught:
            if not self.stranding.has_schedule:  # a schedule issues this warning itself
                warning = describe_open_round(Ending.GIVEN_UP, self.life.round, self.life.total)
                self.feed.emit(WarningIssued(f"{FINAL_MODEL}: stranded", warning))
            result = await self.round_runner.abandoned_result(metrics, started_at)
            return replace(result, report=with_context(result.report, self.life.total, {}))
        # A program with its own loop trains an open round again. A schedule would use up its steps
        # that way, so it ends the rounds if no member is going to return.
        is_open = result.report.solo and result.report.next_round == result.report.round
        is_deserted = is_open and self.stranding.has_schedule and self._departures.are_final()
        self.stranding.ending = Ending.DESERTED if is_deserted else None
        with trio.CancelScope(shield=True):  # the round is over, so the caller must get its result
            await self.keeper.confirm()
            await self._outliers.review(result)
        report = replace(result.report, num_samples=num_samples)
        if short is not None:
            report = replace(report, steps_done=short.done, steps_planned=short.planned)
        self.reports.advise_on_speed(report, started_at)
        return replace(result, report=self.reports.review(report))

    def _weight_of_short_round(self, num_samples: int, steps: Steps) -> int:
        # A changing weight in a hidden update would reveal the site's size. Weights that come too
        # late set the model back, so they must not count more either.
        is_late = self.life.machine.is_too_late(trio.current_time())
        if self.plan.hides_updates or is_late or not self.plan.aggregator.is_weighted:
            return num_samples
        return raised_weight(num_samples, steps, self.life.round_terms.max_num_samples)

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
        if done and not (has_trained and self.layout.is_masked):
            self.work.warn(SUM_BEFORE_EXCHANGE)
        with self.stranding.summing():
            return await self.value_sums.sum(arrays, shown, origin, labels)

    def expect_metrics_every(self, rounds: int) -> None:
        """As ``JointDecisions.expect_gaps``, if the swarm shares metrics."""
        if self._decisions is not None:
            self._decisions.expect_gaps(rounds)

    def statistics(self) -> PeerStatistics:
        """Return a snapshot of this peer's current state."""
        return take_statistics(
            self.connection.exchange,
            swarm_id=self.genesis.swarm_id,
            round=self.round,
            total_rounds=self.life.total,
            phase=self._phase(),
            topology=self.genesis.terms.topology.type,
            members=tuple(self.connection.neighbourhood.members),
            now=trio.current_time(),
            traffic=self._local.host.traffic,
            parallel=self.connection.parallel,
            sites=self.sites.table(),
            relayed=astuple(self._local.traversal.circuits.bytes),
            unreachable=self.connection.connectivity.unreachable,
        )

    # --- leaving -----------------------------------------------------------------------------

    async def finish(self) -> None:
        """Upload what the neighbours still need, then leave."""
        self.reports.release()
        self.value_sums.places.leave()
        if (
            self.stranding.ending in CANCELLED
        ):  # it may only be cut off, so the others should wait for it
            self._farewell = Farewell.STOPPED
        else:
            await self._finish_last_round()
        await self.leave()
        self.classes.compare()

    async def _finish_last_round(self) -> None:
        self.life.pace.set_ends_if_alone(False)  # nothing would end such a wait from here on
        self.life.runtime.feed(Tick())
        with self.life.activity.call(Task.WAITING):
            await self._user_rounds.drain()
        self.life.end_training()
        if self.life.is_networked and (self.was_finished or self.reports.last is not None):
            with self.life.activity.call(Task.LEAVING):
                overdue = await self._hand_over()
            await self.keeper.complete()
            sites = self._local.config.swarm.sites.values()
            for event in participation(self.life, self.sites.counts, sites, overdue):
                self.feed.emit(event)
        if self.life.round > self.life.total:
            self._sharing.delete_patches()

    async def _hand_over(self) -> set[PeerId]:
        """Stay until the others have finished this peer's last round, and adopt their model.

        Returns:
            As ``FinalHandover.overdue``.
        """
        handover = self.life.final_handover(needs_majority=self.plan.needs_majority)
        taken = await handover.run(is_restart=self._had_final_model)
        if taken is not None and self.reports.last is not None:
            unscored = with_scores_after(self.reports.last, {})
            self.adopted = replace(unscored, model_hash=taken.base_hash.hex(), attested=True)
        return handover.overdue()

    async def leave(self, error: BaseException | None = None) -> None:
        """Announce that this peer leaves, and why. Takes two seconds at most."""
        self.reports.release()
        self.sites.leave()
        self.life.set_farewell(self._farewell if error is None else farewell_after(error))
        if self.life.round and self.life.is_networked:
            with suppress(StoreError):  # after a disk has failed, which the user knows already
                self.final_weights = self._final_weights()
                self._accountant.record_round(self.life.round - 1)
        await self.connection.membership.leave()

    def _final_weights(self) -> FinalWeights:
        last = self.reports.last
        is_empty = last is not None and (last.solo or last.untouched == len(self.layout.chunks))
        return FinalWeights(
            self.round_runner.start_weights(),
            is_average=self.adopted is not None or not is_empty,
            has_noise=self.plan.has_noise,
            check=self.checkpoints.map(self.life.round - 1).check,
        )
