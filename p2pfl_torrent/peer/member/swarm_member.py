"""This peer's part in one swarm: it joins, exchanges updates, and leaves."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import astuple, dataclass, replace

import trio

from p2pfl_torrent.config.auto_mode import describe_choice, outgrown_warning
from p2pfl_torrent.config.combination_checks import short_round_conflict
from p2pfl_torrent.core.errors import JoinError, PeerStoppedError, RemoteProtocolError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_events import Tick
from p2pfl_torrent.core.exchange.waiting import transfer_seconds
from p2pfl_torrent.core.genesis import Genesis
from p2pfl_torrent.core.lifecycle.ending import CANCELLED, Ending
from p2pfl_torrent.core.lifecycle.final_handover import FINAL_MODEL
from p2pfl_torrent.core.lifecycle.join_procedure import JoinProcedure
from p2pfl_torrent.core.lifecycle.own_activity import DISMISSED, FAILING, STUCK
from p2pfl_torrent.core.lifecycle.stranding import until_stranded
from p2pfl_torrent.core.membership.activity import Task
from p2pfl_torrent.core.membership.member_messages import Welcome
from p2pfl_torrent.core.membership.statements import Farewell
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.context import FETCH_SHARE, Context
from p2pfl_torrent.core.round.overlapped_rounds import OverlappedRounds, choose_rounds
from p2pfl_torrent.core.round.plan import make_plan
from p2pfl_torrent.core.round.round_merger import MergedRound
from p2pfl_torrent.core.round.round_runner import ExchangeResult, RoundRunner
from p2pfl_torrent.core.round.short_rounds import Steps, raised_weight
from p2pfl_torrent.core.round_report import RoundReport, with_context, with_scores_after
from p2pfl_torrent.core.user_events import (
    Joined,
    MemberChanged,
    PeerDropped,
    PeerEvent,
    RoundFinished,
    RoundStarted,
    ScoresShown,
    WaitingForMembers,
    WarningIssued,
)
from p2pfl_torrent.kernels.savings import KernelAdvice
from p2pfl_torrent.peer.joining.start_weights import warn_of_start_weights
from p2pfl_torrent.peer.joining.swarm_search import SwarmSearch
from p2pfl_torrent.peer.member.components import (
    make_exchange_machine,
    make_lifecycle,
    make_membership_machine,
    make_scorer,
    open_store,
    restore_updates,
)
from p2pfl_torrent.peer.member.importance_scorer import GradientSource
from p2pfl_torrent.peer.member.joint_decisions import JointDecisions
from p2pfl_torrent.peer.member.outlier_check import OutlierCheck
from p2pfl_torrent.peer.member.peer_runtime import PeerRuntime
from p2pfl_torrent.peer.member.peer_storage import BaseModels, PeerStorage
from p2pfl_torrent.peer.member.privacy_accountant import PrivacyAccountant
from p2pfl_torrent.peer.member.secure_sums import SecureSums
from p2pfl_torrent.peer.member.services import (
    start_absences,
    start_record,
    start_record_download,
    start_value_sums,
)
from p2pfl_torrent.peer.network.swarm_connection import SwarmConnection
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.swarm_discovery import SwarmInfo, read_welcome
from p2pfl_torrent.peer.weights.weight_sharing import CheckpointSource, WeightSharing
from p2pfl_torrent.runlog.sources.departures import Departures, describe_open_round, farewell_after
from p2pfl_torrent.runlog.sources.participation import participation
from p2pfl_torrent.runlog.sources.round_warnings import ShallowUpdates, round_warnings
from p2pfl_torrent.runlog.sources.site_tracker import SiteTracker
from p2pfl_torrent.runlog.sources.slow_training import SlowTrainings
from p2pfl_torrent.runlog.sources.snapshot import changed_settings, take_statistics
from p2pfl_torrent.store import StoreError, delete_swarm
from p2pfl_torrent.store.old_remainder import add_remainder
from p2pfl_torrent.store.unscaled_rounds import settle_unscaled_rounds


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
    """Builds all components of a peer in one swarm, and takes it from joining to leaving.

    Args:
        search: has found the swarm.
        method: how to rank chunks; a result of ``choose_method``.
        gradients: statistics of the training, if the method needs them.
        nursery: runs the member's tasks. Cancel it after ``finish`` or ``leave``.

    Attributes:
        was_finished: whether this peer had finished all rounds before it was started.
        has_schedule: whether a schedule drives the rounds, which ends them rather than train alone.
        ending: why the last exchange has ended the rounds and left one open; otherwise None.
        final_weights: the swarm's weights after ``leave``; None if nothing is exchanged.
    """

    def __init__(
        self,
        local: LocalPeer,
        swarm: SwarmInfo,
        search: SwarmSearch,
        method: str,
        gradients: GradientSource | None,
        nursery: trio.Nursery,
    ) -> None:
        config, setup = local.config, search.setup
        self.genesis = genesis = swarm.genesis
        self.final_weights: FinalWeights | None = None
        self._local = local
        self._names = local.feed.names
        self._names.announce({local.id: config.swarm.site_name})
        self._swarm = swarm
        self._nursery = nursery
        self._has_joined_before = search.has_joined_before
        self._has_bootstrap = bool(config.network.bootstrap or local.lan or search.known_members)
        warn_of_start_weights(local, genesis)
        self._resources = local.resources.enter_context(ExitStack())
        self.store, self.checkpoints = open_store(local, genesis, setup, self._resources)
        unscaled = settle_unscaled_rounds(local.state_dir, self.store)
        self.plan = plan = make_plan(genesis, replace(setup.layout, unscaled_rounds=unscaled))
        self.layout = layout = plan.layout
        last = self.store.last_round()
        self.connection = SwarmConnection(
            local,
            genesis,
            layout,
            self.store,
            make_exchange_machine(local, genesis, setup),
            make_membership_machine(
                local, genesis, search.known_members, 1 if last is None else last[0] + 1
            ),
            nursery,
            on_other_swarm=self._compare_swarms,
            on_shared_identity=self._report_shared_identity,
            on_member_change=self._note_member_change,
        )
        exchange = self.connection.exchange
        self.refusals = search.refusals
        self.refusals.compare_with(setup.terms, genesis)
        self.refusals.present = self._present
        self.connection.membership.on_join = self.refusals.join_received
        self.connection.membership.on_proposal = self._accept_proposal
        nursery.start_soon(self.refusals.run)
        initial = bytes.fromhex(genesis.initial_hash)
        sharing = WeightSharing(local, plan, initial, self.store, self.checkpoints, self.connection)
        self.shared_files = self._resources.enter_context(closing(sharing.files))
        self._sharing = sharing
        nursery.start_soon(sharing.files.run)
        self.runtime = PeerRuntime(
            genesis=genesis,
            start=setup.start,
            total=config.federate.total_round_num,
            is_networked=config.bittorrent.enable,
            num_checkpoints=plan.kept_checkpoints,
            store=self.store,
            checkpoints=self.checkpoints,
            connection=self.connection,
            state_fetcher=sharing.fetcher,
            emit=self._emit,
            bytes_sent=self._bytes_sent,
            downloaders=self.shared_files.downloaders,
            nursery=nursery,
        )
        self._accountant = PrivacyAccountant(local, plan, exchange.disk_writer)
        self._reviews = [self._accountant.review]  # each adds what it knows to a round's report
        self._outliers = OutlierCheck(local, plan, self.checkpoints)
        self._shallow_updates = ShallowUpdates(local.id, layout, genesis.terms.rounds)
        self._kernel_advice = KernelAdvice()
        may_advise = config.federate.min_work == 1 and not short_round_conflict(config)
        self.slow_trainings = SlowTrainings(
            exchange.machine.state, exchange.machine.route, may_advise=may_advise
        )
        sums = None
        if genesis.terms.secure_sums is not None:
            secure_sums = SecureSums(local, genesis, layout, self.connection)
            nursery.start_soon(secure_sums.run)
            self._reviews.append(secure_sums.review)
            sums = secure_sums.rounds
        self.life = make_lifecycle(local, genesis, self.store, self.connection, self.runtime, sums)
        self.life.wait_reports.advises_min_work = may_advise
        self.refusals.is_between_runs = lambda: self.life.round > self.life.total
        start_absences(local, genesis.swarm_id, self.life, nursery)
        self.value_sums = start_value_sums(local, genesis, self.life, self.connection, nursery)
        timeout = transfer_seconds(self.life.round_terms, plan.state.nbytes, FETCH_SHARE)
        bases = BaseModels(self.store, self.checkpoints, sharing.fetcher, initial, timeout)
        storage = PeerStorage(
            plan, local.state_dir, self.store, self.checkpoints, exchange, bases, local.feed.emit
        )
        context = Context(
            plan=plan,
            local=local.id,
            sign=local.identity.sign,
            registry=exchange.machine.registry,
            storage=storage,
            ranker=make_scorer(local, genesis, layout, method, gradients),
            emit=local.feed.emit,
            sums=sums,
            count_update=self._accountant.count_update,
        )
        self.keeper = start_record(
            local, context, self.life, self.connection, nursery, self._resources
        )
        self._earlier = start_record_download(local, genesis, self.life, self.connection, nursery)
        self.sites = SiteTracker(
            config, self._names, self.life, self.keeper.record, self._phase, local.feed.emit
        )
        self.life.activity.on_review = self.sites.review
        if sums is not None:  # all publish together, so only activities show who has trained last
            self.connection.on_activity = self.sites.follow_activity

        async def record_round(
            report: RoundReport, close: ev.CloseRound | None, merged: MergedRound | None
        ) -> None:
            if close is not None and merged is not None:
                await sharing.round_merged(context, close, merged)
            await storage.record_round(report, close, merged)
            await self.keeper.sign_round(report, close, merged)
            self.sites.end_round(report)

        self.rounds = RoundRunner(context, self.life, record_round)
        self._user_rounds = choose_rounds(
            self.rounds,
            self._start_in_background,
            lambda report: self.report_round(self._review(report)),
        )
        nursery.start_soon(self._do_jobs, nursery)
        self._decisions: JointDecisions | None = None
        if (metrics := genesis.terms.metrics) is not None:
            self._decisions = JointDecisions(
                metrics,
                self.checkpoints,
                self.life,
                local.feed.emit,
                counted_in=lambda round: self.sites.counts.account(round).counted,
                is_weighted=plan.aggregator.is_weighted,
                is_masked=sums is not None,
                evaluate_every=local.config.federate.evaluate_every,
            )
            self._reviews.append(self._decisions.review)
            self.rounds.round_tensors = self._decisions.late_tensors
        self._checkpoint_source = CheckpointSource(self.rounds, self.checkpoints)
        self._resumed: dict[str, Array] | None = None  # the weights to begin with, until taken
        self._joining = trio.CancelScope()
        self._background = trio.CancelScope()  # of the latest exchange with overlap
        self._join_result: SwarmInfo | JoinError | None = None  # set when joining is interrupted
        self.was_finished = False
        self.has_schedule = False
        self.ending: Ending | None = None
        self._had_final_model = False  # in its own state directory, when it was started
        self._resumed_round = 0  # a round that this peer had begun before it was started again
        self._joined: Joined | None = None
        self._has_joined = self._is_exchanging = False
        self._departures = Departures(self.life, lists_sites=bool(config.swarm.sites))
        self._farewell = Farewell.ENDED  # why this peer leaves, unless the run is over
        self._last_report: RoundReport | None = None
        self.adopted: RoundReport | None = None  # if most members had other final weights

    def _emit(self, event: PeerEvent) -> None:
        if isinstance(event, RoundStarted) and self._is_exchanging and not self.plan.terms.overlap:
            self._local.feed.postpone(event)  # until the program has the last round's result
            return
        is_urgent = isinstance(event, WarningIssued) and event.topic in (STUCK, FAILING, DISMISSED)
        self._local.feed.emit(self.refusals.with_absent(event), is_urgent=is_urgent)
        if isinstance(event, ScoresShown):
            self.sites.add_scores(event.member, event.scores)
        elif isinstance(event, WaitingForMembers):
            self.sites.gather(event.wanted)

    async def _do_jobs(self, nursery: trio.Nursery) -> None:
        """Carry out the machine's jobs. Sums, which others wait for, never wait for averages."""
        async for job in self.connection.exchange.jobs:
            if isinstance(job, ev.SumChunks):
                await self.rounds.do_job(job)
            else:
                nursery.start_soon(self.rounds.do_job, job)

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
        local, connection = self._local, self.connection
        # First, so that other peers can request them as soon as they connect.
        await restore_updates(self.store, connection.exchange, local.feed)
        await connection.start(self._checkpoint_source, self.shared_files)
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
        with self._joining:
            if self._join_result is None:
                await procedure.run()
        if not self.life.round:
            self._report_joined(0)
            if isinstance(self._join_result, JoinError):
                raise self._join_result
            if self._join_result is not None:
                return self._join_result
        if self._decisions is not None:
            self._decisions.follow(self.life.round - 1)
        self.was_finished = self.life.round > self.life.total
        if own is not None and own.base_hash == self.life.base_hash and not self.was_finished:
            self._resumed_round = own.round
        elif own is None and had_initial_weights:
            self._resumed_round = 1
        if self.life.is_networked:
            await self._accountant.resume(self.life.round, 0 if own is None else own.round - 1)
            await self._announce_return()
            await connection.uplink_meter.measure()
            await connection.spread_meter.measure()
            self._nursery.start_soon(self.life.activity.run)
        self._resumed = self._with_old_remainder(await self.rounds.resume())
        self._outliers.begin(self._resumed)
        await self.keeper.confirm()
        if self._earlier is not None:
            await self._earlier.begin()
        self._has_joined = True
        for member in self.life.membership.left_at_start:
            self._note_member_change(MemberChanged(member, "left"))
        self.value_sums.joined()
        self.sites.begin()
        return None

    def _report_joined(self, round: int) -> None:
        """Emit the event ``Joined``, unless that has been done."""
        if self._joined is not None:
            return
        config = self._local.config
        self._joined = Joined(
            self.genesis.swarm_id.hex(),
            self._local.id,
            min(round, self.life.total),
            len(self.connection.neighbourhood.members) + 1,
            self.genesis.terms.mode,
            changed_settings(config),
            describe_choice(config),
            self._names.by_id,
            self._local.admission.invited_until,
        )
        self._local.feed.emit(self._joined)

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
        context, round = self.rounds.context, self.life.round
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

    def _interrupt_joining(self, result: SwarmInfo | JoinError) -> None:
        if not isinstance(self._join_result, JoinError):
            self._join_result = result
        self._joining.cancel()

    def _compare_swarms(self, welcome: Welcome, via: PeerId) -> None:
        """Abandon this swarm for another one with the same terms, if that one has a lower rank.

        All peers that learn of both swarms choose the same one.
        """
        if self.life.round or self.store.last_round() is not None:
            return  # trained rounds are never given up
        try:
            other = read_welcome(welcome, via, self.genesis.terms)
        except RemoteProtocolError as error:
            self.connection.exchange.ban_for_violation(error.with_peer(via))
            return
        ours = SwarmInfo.create(self.genesis, self.connection.membership.machine.member_table)
        if other.replaces(ours):
            self._interrupt_joining(other)

    def _accept_proposal(self, proposed: Genesis, via: PeerId) -> bool:
        """Move to a newcomer's swarm if it has a lower rank; return whether this peer does so."""
        if proposed.rank < self.genesis.rank:
            self._compare_swarms(Welcome(proposed.encode(), b""), via)
        return isinstance(self._join_result, SwarmInfo) and self._join_result.genesis == proposed

    def _report_shared_identity(self, addrs: Sequence[str]) -> None:
        """Refuse to join if another process has this peer's key. In a later round, only warn."""
        where = f" at {addrs[0]}" if addrs else ""
        reason = (
            f"another running peer{where} has the same identity, {self._local.id}, as after "
            "copying a state directory or a disk image. The other members take both for one peer, "
            "and ignore the data of one of them. Stop the copy, and start it with a new, empty "
            f"storage.state_dir (this peer's is {self._local.state_dir})"
        )
        if self.life.round:
            self._local.feed.emit(PeerDropped(self._local.id, reason, 0.0))
        else:
            self._interrupt_joining(JoinError(f"This peer cannot join: {reason}."))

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
    def is_round_resumed(self) -> bool:
        """Whether this peer had begun this round, from the same aggregate, before a restart."""
        return self.round == self._resumed_round

    @property
    def has_same_start(self) -> bool:
        """Whether the user has trained this round from the same weights before a restart."""
        # With overlap, the training began before the previous round's aggregate was known.
        was_early = self._local.config.federate.overlap and self.round > 1
        return self.is_round_resumed and not was_early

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
        return self._last_report is not None and self._last_report.solo

    @property
    def is_at_end(self) -> bool:
        """Whether the last round is over, or the privacy budget allows no further one."""
        return self.round > self.life.total or not self._accountant.allows_update(self.round)

    def has_next_round(self) -> bool:
        """Whether there is a round to train. If the privacy budget is used up, warn of that."""
        if self.round > self.life.total or self.ending in CANCELLED:
            return False
        if self._accountant.allows_update(self.round):
            return True
        self._farewell = Farewell.BUDGET
        message = (
            f"This peer stops before round {self.round}, because another update would exceed "
            "privacy.max_epsilon. To train on, raise it and start the peer again."
        )
        self._local.feed.emit(WarningIssued("privacy budget", message))
        return False

    def start_weights(self) -> dict[str, Array]:
        """Return the weights to train this round from, with the swarm's control variates.

        Raises:
            StoreError: their file is damaged.
        """
        resumed = self._resumed
        self._resumed = None
        if resumed:  # they were checked while this peer joined
            return resumed
        self.checkpoints.map(self.life.round - 1).check()
        return self.rounds.start_weights()

    async def exchange(
        self,
        arrays: Arrays,
        num_samples: int,
        metrics: Mapping[str, float],
        short: Steps | None = None,
    ) -> ExchangeResult:
        """Share an update and merge those of all members; see ``RoundRunner.run``.

        If too few members remain, the round may stay open. ``ending`` then has the reason, if this
        peer's rounds are over.

        Args:
            short: the round's steps, if the program has ended it early.
        """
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
            with self._cancelled_if_stranded() as scope:
                result = await self._user_rounds.run(arrays, weight, metrics, started_at)
        finally:
            self._is_exchanging = False
        # The watcher has set ``ending``. This peer may only be cut off, so it records and signs
        # nothing that the others could contradict.
        if scope.cancelled_caught:
            if not self.has_schedule:  # a schedule issues this warning itself
                warning = describe_open_round(Ending.GIVEN_UP, self.life.round, self.life.total)
                self._local.feed.emit(WarningIssued(f"{FINAL_MODEL}: stranded", warning))
            result = await self.rounds.abandoned_result(metrics, started_at)
            return replace(result, report=with_context(result.report, self.life.total, {}))
        # A program with its own loop trains an open round again. A schedule would use up its steps
        # that way, so it ends the rounds if no member is going to return.
        is_open = result.report.solo and result.report.next_round == result.report.round
        is_deserted = is_open and self.has_schedule and self._departures.are_final()
        self.ending = Ending.DESERTED if is_deserted else None
        with trio.CancelScope(shield=True):  # the round is over, so the caller must get its result
            await self.keeper.confirm()
            await self._outliers.review(result)
        report = replace(result.report, num_samples=num_samples)
        if short is not None:
            report = replace(report, steps_done=short.done, steps_planned=short.planned)
        for event in self.slow_trainings.review(report, self.life.total):
            self._local.feed.emit(event)
        if advice := self._kernel_advice.review(started_at, trio.current_time(), self.life.total):
            self._local.feed.emit(WarningIssued("kernels", advice))
        return replace(result, report=self._review(report))

    def _weight_of_short_round(self, num_samples: int, steps: Steps) -> int:
        # A changing weight in a hidden update would reveal the site's size. Weights that come too
        # late set the model back, so they must not count more either.
        is_late = self.life.machine.is_too_late(trio.current_time())
        if self.plan.hides_updates or is_late or not self.plan.aggregator.is_weighted:
            return num_samples
        return raised_weight(num_samples, steps, self.life.round_terms.max_num_samples)

    @contextmanager
    def _cancelled_if_stranded(self) -> Iterator[trio.CancelScope]:
        scope = trio.CancelScope()
        watching = trio.CancelScope()

        async def watch() -> None:
            with watching:
                self.ending = await until_stranded(self.life, repeats_rounds=not self.has_schedule)
                scope.cancel()
                self._background.cancel()

        self.life.pace.set_ends_if_alone(self.has_schedule)
        self._set_unattended(False)
        self._nursery.start_soon(watch)
        try:
            with scope:
                yield scope
        finally:
            watching.cancel()
            self._set_unattended(True)

    @property
    def _is_exchanging_in_background(self) -> bool:
        return isinstance(self._user_rounds, OverlappedRounds) and self._user_rounds.is_exchanging

    def _set_unattended(self, is_unattended: bool) -> None:
        if self._is_exchanging_in_background:
            self.life.pace.set_unattended(is_unattended, trio.current_time())
            self.life.runtime.feed(Tick())

    def _start_in_background(
        self, function: Callable[[], Awaitable[None]]
    ) -> Callable[[], Awaitable[None]]:
        """Start an exchange that stranding cancels; return a function that waits for its end."""
        ended = trio.Event()
        scope = self._background = trio.CancelScope()

        async def run() -> None:
            try:
                with scope:
                    await function()
            finally:
                ended.set()

        self._nursery.start_soon(run)
        return ended.wait

    @contextmanager
    def summing(self) -> Iterator[None]:
        """Mark a call of ``sum``, in which a site can strand if its last round is still open.

        Raises:
            PeerStoppedError: it has stranded. The program must not train on with its own values.
        """
        if not (self.has_schedule and self._is_exchanging_in_background):
            yield
            return
        with self._cancelled_if_stranded() as scope:
            yield
        if scope.cancelled_caught and self.ending is not None:
            raise PeerStoppedError(
                describe_open_round(self.ending, self.life.round, self.life.total)
            )

    def _note_member_change(self, event: MemberChanged) -> None:
        if self._has_joined:
            self._departures.note(event)
            self._warn_of_departures()

    def _warn_of_departures(self) -> None:
        for warning in self._departures.warnings(is_exchanging=self._is_exchanging):
            self._local.feed.emit(warning, is_urgent=True)

    def _review(self, report: RoundReport) -> RoundReport:
        """Add privacy, secure sums and shared metrics to a round's report, and warn of problems."""
        for review in self._reviews:
            report = review(report)
        report = with_context(report, self.life.total, self._names.by_id)
        if self.life.is_networked:
            state, local, stuck = self.life.machine.state, self._local, self.life.membership.stuck()
            is_new = not self._has_joined_before and self._last_report is None
            for warning in round_warnings(
                report, state.terms, local.id, state.joined, state.num_chunks, stuck, is_new=is_new
            ):
                local.feed.emit(self.slow_trainings.with_advice(warning, report))
            for warning in self._shallow_updates.warnings(report):
                local.feed.emit(warning)
            if message := outgrown_warning(local.config, report.members):
                local.feed.emit(WarningIssued("outgrown", message))
        return report

    def expect_metrics_every(self, rounds: int) -> None:
        """As ``JointDecisions.expect_gaps``, if the swarm shares metrics."""
        if self._decisions is not None:
            self._decisions.expect_gaps(rounds)

    def report_round(self, report: RoundReport) -> None:
        """Report a finished round to the user. Call this when the model has its result."""
        is_after_end = (
            self.life.is_networked and report.round == report.next_round > self.life.total
        )
        if not (report.underway or is_after_end):
            self._last_report = report
            self._local.feed.release(before=report.next_round)
            self._local.feed.emit(RoundFinished(report))
            self._local.feed.release()
            self.sites.add_scores(self._local.id, report.scores("after"))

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

    def _bytes_sent(self) -> int:
        uploader = self.connection.exchange.machine.uploader
        return uploader.bytes_uploaded + self.shared_files.bytes_sent

    # --- leaving -----------------------------------------------------------------------------

    async def finish(self) -> None:
        """Upload what the neighbours still need, then leave."""
        self.value_sums.places.leave()
        if self.ending in CANCELLED:  # it may only be cut off, so the others should wait for it
            self._farewell = Farewell.STOPPED
            return await self.leave()
        self.life.pace.set_ends_if_alone(False)  # nothing would end such a wait from here on
        self.life.runtime.feed(Tick())
        with self.life.activity.call(Task.WAITING):
            await self._user_rounds.drain()
        self.life.end_training()
        if self.life.is_networked and (self.was_finished or self._last_report is not None):
            with self.life.activity.call(Task.LEAVING):
                overdue = await self._hand_over()
            await self.keeper.complete()
            sites = self._local.config.swarm.sites.values()
            for event in participation(self.life, self.sites.counts, sites, overdue):
                self._local.feed.emit(event)
        if self.life.round > self.life.total:
            self._sharing.delete_patches()
        return await self.leave()

    async def _hand_over(self) -> set[PeerId]:
        """Stay until the others have finished this peer's last round, and adopt their model.

        Returns:
            As ``FinalHandover.overdue``.
        """
        handover = self.life.final_handover(needs_majority=self.plan.needs_majority)
        taken = await handover.run(is_restart=self._had_final_model)
        if taken is not None and self._last_report is not None:
            unscored = with_scores_after(self._last_report, {})
            self.adopted = replace(unscored, model_hash=taken.base_hash.hex(), attested=True)
        return handover.overdue()

    async def leave(self, error: BaseException | None = None) -> None:
        """Announce that this peer leaves, and why. Takes two seconds at most."""
        self.sites.leave()
        self.life.set_farewell(self._farewell if error is None else farewell_after(error))
        if self.life.round and self.life.is_networked:
            with suppress(StoreError):  # after a disk has failed, which the user knows already
                self.final_weights = self._final_weights()
                self._accountant.record_round(self.life.round - 1)
        await self.connection.membership.leave()

    def _final_weights(self) -> FinalWeights:
        last = self._last_report
        is_empty = last is not None and (last.solo or last.untouched == len(self.layout.chunks))
        return FinalWeights(
            self.rounds.start_weights(),
            is_average=self.adopted is not None or not is_empty,
            has_noise=self.plan.has_noise,
            check=self.checkpoints.map(self.life.round - 1).check,
        )
