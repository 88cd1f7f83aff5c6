"""Reports the means of shared metrics, keeps the best round, and ends the run early."""

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.model.shared_metrics import (
    GRACE,
    MEANS,
    MIN_MASKED_SHARE,
    MetricTerms,
    Scorer,
    Standing,
    encode_metrics,
    read_standing,
    round_scorers,
    sites_without_score,
)
from p2pfl_torrent.core.model.tensors import Array
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.program.advice import FOR_ROUNDS
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.store import Checkpoints
from p2pfl_torrent.wording import describe_unscored, named

WHOLE_SHARE = 0.99  # of the weight; secure sums round it
SLOW_SCORES = (
    "A site that misses the deadline shares no score, although its weights may count. If that is "
    "the cause, raise the deadline, or set federate.min_work at the slow sites."
)


class JointDecisions:
    """Acts on the shared metrics in this peer's checkpoints. It stores nothing else.

    Args:
        counted_in: returns the sites whose updates the record lists for a round.
        is_weighted: whether updates count by their numbers of samples.
        is_masked: whether the swarm has secure sums.
        evaluate_every: the rounds between two validations.
    """

    def __init__(
        self,
        terms: MetricTerms,
        checkpoints: Checkpoints,
        life: Lifecycle,
        exchange: ExchangeState,
        emit: Callable[[WarningIssued], object],
        *,
        counted_in: Callable[[int], Collection[str]],
        is_weighted: bool,
        is_masked: bool,
        evaluate_every: int,
    ) -> None:
        self._evaluate_every = evaluate_every
        self._longest_gap = evaluate_every  # rounds without a mean that are no reason to warn
        self._counted_in = counted_in
        self._is_weighted = is_weighted
        self._best_scorers: Collection[str] = ()  # as they were last worked out
        self._is_masked = is_masked
        self._scores: dict[int, float] = {}  # this site's, of the best round and the last
        self._terms = terms
        self._checkpoints = checkpoints
        self._life = life
        self._exchange = exchange
        self._emit = emit
        self._standing = Standing({})
        self._missing_for = dict.fromkeys(terms.shared_metrics, 0)  # rounds since the last mean

    def expect_gaps(self, rounds: int) -> None:
        """Do not warn of a metric that is shared only every so many rounds."""
        self._longest_gap = max(self._evaluate_every, rounds)

    def tensors(
        self, round: int, metrics: Mapping[str, float], samples: int, weight_factor: float = 1.0
    ) -> dict[str, Array]:
        """Return the tensors to add to this peer's update of a round; see ``Scorer``."""
        self._warn_of_lost_values(round, metrics, samples)
        best = self._standing.best_round
        at_best = None if best is None else self._scores.get(best)
        self._scores = {each: score for each, score in self._scores.items() if each == best}
        if math.isfinite(score := metrics.get(self._terms.best_metric, math.nan)):
            self._scores[round - 1] = score
        weight = max(1, samples) if self._is_weighted else 1
        scorer = Scorer(self._life.local, weight, at_best, weight_factor)
        return encode_metrics(self._terms, metrics, self._standing, scorer)

    def late_tensors(self, samples: int) -> dict[str, Array]:
        """Return ``tensors`` for weights from an earlier round, whose scores are out of date."""
        return self.tensors(self._life.round, {}, samples)

    def _warn_of_lost_values(self, round: int, metrics: Mapping[str, float], samples: int) -> None:
        for name in filter(metrics.__contains__, self._terms.shared_metrics):
            if not math.isfinite(metrics[name]):
                cause, advice = f"it is {metrics[name]}", "Check this site's model and data."
            elif not samples:
                cause, advice = "num_samples is 0", "Only sites with an update share metrics."
            else:
                continue
            message = f"In round {round}, the mean of {name!r} lacks this site's, because {cause}."
            self._emit(WarningIssued(f"{name} left out: {cause}", f"{message} {advice}"))

    def follow(self, round: int) -> None:
        """Act on the stored result of a round: keep the best checkpoint, and stop if it is time."""
        state = self._checkpoints.load(round)
        self._standing = read_standing(self._terms, round, state, is_masked=self._is_masked)
        self._checkpoints.best_round = self._standing.best_round
        if self._standing.should_stop:
            self._life.total = min(self._life.total, round)

    def review(self, report: RoundReport) -> RoundReport:
        """Follow the result that a report is about, and add the standing to the report."""
        if report.underway or report.next_round == report.round:
            return self._with_best_round(report)
        self.follow(report.next_round - 1)
        means = self._standing.means
        for name in self._terms.shared_metrics:
            self._missing_for[name] = 0 if name in means else self._missing_for[name] + 1
            if self._missing_for[name] > self._longest_gap:  # a score is shared a round later
                self._emit(WarningIssued(f"metric {name}", self._explain_missing(name, report)))
        self._warn_of_other_scorers(report.next_round - 1)
        if report.round == 1:
            self._warn_if_never_scored()
        report = replace(self._with_best_round(report), shared_metrics=means)
        if self._life.round_terms.has_deadline and not self._life.round_terms.sample:
            self._warn_of_partial_means(report)
        self._warn_of_unscored_best(report)
        return report

    def _with_best_round(self, report: RoundReport) -> RoundReport:
        best = self._standing.best_round
        guesses = self._best_scorers, () if best is None else self._counted_in(best + 1)
        lacking = self._sites_without_score(self._standing.best_scorers, report, guesses)
        if lacking:
            self._best_scorers = self._exchange.members - set(lacking)
        return replace(report, best_round=best, best_round_lacks=lacking)

    def _sites_without_score(
        self,
        fingerprint: Sequence[float],
        report: RoundReport,
        guesses: Sequence[Collection[str]] = (),
    ) -> tuple[PeerId, ...]:
        """Return the sites that a fingerprint lacks, except those that are gone."""
        life = self._life
        present = {life.local, *life.last_members, *report.counted, *report.lacking}
        lacking = sites_without_score(
            fingerprint, present | self._exchange.members, (report.counted, *guesses)
        )
        return tuple(site for site in lacking if site in present)

    def _names(self, sites: Iterable[PeerId]) -> list[str]:
        return ["this site" if site == self._life.local else site for site in sites]

    def _warn_of_partial_means(self, report: RoundReport) -> None:
        """Warn if a deadline has kept scores out of a mean. Late weights come without scores."""
        round = report.next_round - 1
        state = self._checkpoints.load(round)
        for name, (_, share) in zip(self._terms.shared_metrics, state[MEANS].tolist(), strict=True):
            if name not in self._standing.means:
                continue
            lacking = tuple(report.lacking)
            if name == self._terms.best_metric:
                lacking = self._sites_without_score(round_scorers(state), report) or lacking
            if lacking:
                whose = named(self._names(lacking))
            elif share < WHOLE_SHARE:
                whose = f"sites with {1 - share:.0%} of the samples"
            else:
                continue
            message = f"In round {round}, the mean of {name!r} lacks the scores of {whose}."
            self._emit(WarningIssued(f"partial mean of {name}", f"{message} {SLOW_SCORES}"))

    def _warn_of_unscored_best(self, report: RoundReport) -> None:
        """At the end of the run, warn if the best round lacks a site's score."""
        is_over = report.next_round > self._life.total
        if is_over and report.best_round is not None and report.best_round_lacks:
            message = describe_unscored(report.best_round, self._names(report.best_round_lacks))
            if self._standing.should_stop:
                message += " The early stop was decided without them, too."
            self._emit(WarningIssued("unscored best round", message))

    def _explain_missing(self, name: str, report: RoundReport) -> str:
        start = f"No site has shared the metric {name!r}"
        advice = (
            f"{FOR_ROUNDS.share_metric}. Set federate.evaluate_every to the number of rounds "
            "between two validations."
        )
        if self._is_masked or report.lacking or report.untouched or name in report.metrics:
            start = f"The metric {name!r} has had no mean"
            advice = (
                f"A site whose update counts must share a finite value. {FOR_ROUNDS.share_metric}."
            )
        if self._is_masked:
            advice += (
                f" With secure sums, the sites that pass it need {MIN_MASKED_SHARE:.1%} of all "
                "samples; peer.sum has no such limit."
            )
        rounds = self._longest_gap + 1
        return f"{start} for {rounds} rounds, so nothing is decided by it. {advice}"

    def _warn_if_never_scored(self) -> None:
        """Warn if the first validation is that of the last round, whose score is never shared."""
        if self._terms.best_metric and self._evaluate_every >= max(2, self._life.total):
            message = (
                f"federate.evaluate_every is {self._evaluate_every}, and the run has "
                f"{self._life.total} rounds, so no best round can be found. Lower that key."
            )
            self._emit(WarningIssued("never scored", message))

    def _warn_of_other_scorers(self, round: int) -> None:
        name, standing = self._terms.best_metric, self._standing
        if standing.is_restarted:
            message = (
                f"In round {round}, no site that shared {name!r} had a score of the best round, so "
                "the search for the best round begins again."
            )
            self._emit(WarningIssued("best round forgotten", message))
        elif standing.changed_for and name in standing.means:
            message = (
                f"In round {round}, other sites shared {name!r} than for the best round, so the "
                f"two are not compared. If that lasts for more than {GRACE} validations, the sites "
                "that have scored both decide. All sites need the same federate.evaluate_every."
            )
            self._emit(WarningIssued("other scorers", message))
