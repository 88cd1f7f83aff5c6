"""Completes the report of each round, warns of what it shows, and passes it to the user."""

from collections.abc import Callable, Sequence
from dataclasses import replace

import trio

from p2pfl_torrent.config.auto_mode import outgrown_warning
from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.round.plan import Plan
from p2pfl_torrent.core.round_report import RoundReport, with_context
from p2pfl_torrent.core.run_length import rounds_in_view
from p2pfl_torrent.core.user_events import (
    RoundFinished,
    WarningIssued,
)
from p2pfl_torrent.kernels.savings import KernelAdvice
from p2pfl_torrent.peer.member.components import (
    could_use_min_work,
)
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.outputs.round_warnings import ShallowUpdates, round_warnings
from p2pfl_torrent.peer.outputs.site_tracker import SiteTracker
from p2pfl_torrent.peer.outputs.slow_training import SlowTrainings

Review = Callable[[RoundReport], RoundReport]
"""Adds what a part of the peer knows to a round's report."""


class RoundReports:
    """The reports of a peer in one swarm.

    Args:
        is_new: whether this peer has never been in the swarm before.

    Attributes:
        last: of the last round that the user has been told about.
        waits_for_scores: whether a report without scores waits for those of a trainer's validation.
        allows_empty: whether it is normal that no site has trained in a round.
        keeps_training: returns whether this peer has training that can still count.
    """

    def __init__(
        self,
        local: LocalPeer,
        plan: Plan,
        life: Lifecycle,
        machine: ExchangeMachine,
        sites: SiteTracker,
        reviews: Sequence[Review],
        *,
        is_new: bool,
    ) -> None:
        self._local = local
        self._feed = local.feed
        self._life = life
        self._exchange = machine.state
        self._sites = sites
        self._reviews = reviews
        self._is_new = is_new
        self._shallow_updates = ShallowUpdates(local.id, plan.layout, plan.terms.rounds)
        self._kernel_advice = KernelAdvice()
        self._held: RoundReport | None = None
        self.last: RoundReport | None = None
        self.waits_for_scores = False
        self.allows_empty = False
        self.keeps_training: Callable[[], bool] = lambda: False
        self._slow_trainings = SlowTrainings(
            machine.state, machine.route, may_advise=could_use_min_work(local.config)
        )

    def end_training(self, planned_steps: int) -> None:
        """Record that this site has just ended its training of a round."""
        self._slow_trainings.end_training(trio.current_time(), planned_steps)

    def advise_on_speed(self, report: RoundReport, started_at: float) -> None:
        """Say what would shorten the rounds, given an exchange that has just ended."""
        for event in self._slow_trainings.review(report, self._life.total):
            self._feed.emit(event)
        rounds = rounds_in_view(self._life.total, report.round)
        if advice := self._kernel_advice.review(started_at, trio.current_time(), rounds):
            self._feed.emit(WarningIssued("kernels", advice))

    def review(self, report: RoundReport) -> RoundReport:
        """Add privacy, secure sums and shared metrics to a round's report, and warn of problems."""
        life, local = self._life, self._local
        for review in self._reviews:
            report = review(report)
        report = with_context(report, life.total, self._feed.names.by_id)
        if life.is_networked:
            state = self._exchange
            stuck = life.membership.stuck()
            is_new = self._is_new and self.last is None
            for warning in round_warnings(
                report,
                state.terms,
                local.id,
                state.joined,
                state.num_chunks,
                stuck,
                is_new=is_new,
                allows_empty=self.allows_empty,
                keeps_training=self.keeps_training(),
            ):
                self._feed.emit(self._slow_trainings.with_advice(warning, report))
            for warning in self._shallow_updates.warnings(report):
                self._feed.emit(warning)
            if message := outgrown_warning(local.config, report.members):
                self._feed.emit(WarningIssued("outgrown", message))
        return report

    def finished(self, report: RoundReport) -> None:
        """Report a finished round. Call this when the model has its result."""
        self._held = report
        if not self.holds(report):
            self.release()
        self._feed.release()

    def skipped(self, report: RoundReport) -> None:
        """Report a round whose result the model does not get."""
        self._emit(self.review(replace(report, is_skipped=True)))

    def holds(self, report: RoundReport) -> bool:
        """Whether ``finished`` keeps this report until ``release``."""
        return self.waits_for_scores and not (report.scores_before or report.scores_after)

    def release(self, scored: RoundReport | None = None) -> None:
        """Report the round that ``finished`` has kept, if any."""
        if (held := self._held) is not None:
            self._held = None
            self._emit(scored or held)
        self._feed.release()

    def _emit(self, report: RoundReport) -> None:
        life = self._life
        is_after_end = life.is_networked and report.round == report.next_round > life.total
        if not (report.underway or is_after_end):
            self.last = report
            self._feed.release(before=report.next_round)
            self._feed.emit(RoundFinished(report))
            self._feed.release()
            self._sites.add_scores(self._local.id, report.scores("after"))
