"""One round at all peers: its account, its models and its scores."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import cached_property
from statistics import median
from typing import NamedTuple

from p2pfl_torrent.core.round_account import MISSED, Outcome, RoundAccount, combine
from p2pfl_torrent.core.round_report import TAKEN, RoundReport, account_of, model_round
from p2pfl_torrent.runlog.history.transfers import PeerRound
from p2pfl_torrent.wording import mean

LOW = re.compile(r"\w*(loss|error)|err|r?mse|mae|mape|nll|perplexity|ppl|[wc]er|brier|ece|hd95")
HIGH = re.compile(
    r"acc(uracy)?\d*|au(ro|pr)?c|f1|dice|m?iou|m?ap|r2|precision|recall|sensitivity|specificity"
    r"|kappa|mcc|bleu|rouge\w*|psnr|ssim|top\d+"
)


def direction(score: str) -> int:
    """Return 1 if a higher score is better, -1 if a lower one is, and 0 if that is not known."""
    words = re.findall(r"[a-z0-9]+", score.lower())
    if {"neg", "negative"}.intersection(words):
        return 0
    return -1 if any(map(LOW.fullmatch, words)) else int(any(map(HIGH.fullmatch, words)))


def has_scores(report: RoundReport) -> bool:
    """Return whether the model was validated in this round."""
    return bool(report.scores("before") or report.scores("after"))


def score(report: RoundReport, name: str, when: str) -> float | None:
    """Return a score "before" or "after" the merge, or a "shared" or a "training" metric.

    A solo round has no merge, so it ends with the scores from before, unless its peer then took
    the others' model.
    """
    if when in ("shared", "training"):
        return (report.shared_metrics if when == "shared" else report.metrics).get(name)
    if report.solo and not report.attested and not report.scores(when):
        when = "before"
    return report.scores(when).get(name)


def mean_score(scores: Iterable[tuple[float | None, int]]) -> float | None:
    """Return the mean of the known scores, weighted by their test samples if all were counted."""
    known = [(value, count) for value, count in scores if value is not None]
    if not known or not all(count for _, count in known):
        return mean(value for value, _ in known)
    return sum(value * count for value, count in known) / sum(count for _, count in known)


class Merges(NamedTuple):
    """What the peers' accounts of a round show together.

    Attributes:
        account: that of the most common model, as it was known when the round ended.
        kind: "lossy", "partial" or "exact" for the worst average; "" if none is known.
        arrived: ``RoundReport.arrived`` of each peer that has merged. A late peer that has the
            others' average counts with their share: its own is higher only by its own update.
        alone: the labels of the peers that have merged no other peer's update.
    """

    account: RoundAccount
    kind: str
    arrived: list[float]
    alone: frozenset[str]


class RoundHistory:
    """The reports of a round so far. It computes each figure once, so a new report needs a new one.

    Args:
        held: the records in which peers got this round's model. The round's scores after the merge
            and its end both come from them, so that they describe the same models.
        carried: without a common model, the latest scored reports of the peers that skip the round.
            They still hold those models, which a mean must not hide.

    Attributes:
        reports: of the peers that have finished it, by label.
        scored: the reports whose scores after the merge count, by label.
    """

    def __init__(
        self,
        number: int,
        reports: Mapping[str, RoundReport],
        held: Mapping[str, PeerRound],
        carried: Mapping[str, RoundReport],
    ) -> None:
        self.number = number
        self.reports = reports
        self._held = held
        self.scored = {label: done.report for label, done in held.items()}
        current = (self.scored[label] for label in held.keys() - carried.keys())
        self._carried = carried if any(map(has_scores, current)) else {}
        self.scored.update(self._carried)
        self._means: dict[tuple[str, str], float | None] = {}

    @property
    def ended(self) -> float | None:
        """When the median peer got this round's model; None if all have skipped it.

        A single wrong clock or late peer does not move the median.
        """
        return median(done.ended for done in self._held.values()) if self._held else None

    @property
    def has_passed_deadline(self) -> bool:
        """Whether any peer has closed it at the deadline."""
        return any(report.closed_by == "deadline" for report in self.reports.values())

    @property
    def punctual(self) -> Mapping[str, RoundReport]:
        """The reports of the peers that have neither missed it nor skipped on; else all."""
        found = {
            label: report
            for label, report in self.reports.items()
            if report.closed_by != TAKEN and model_round(report) == report.round
        }
        return found or self.reports

    @cached_property
    def models(self) -> Counter[str]:
        """The number of holders of each model, without peers that repeat the round or skip on."""
        reports = self.reports.values()
        return Counter(each.model_hash for each in reports if each.next_round == self.number + 1)

    @property
    def holders(self) -> Counter[str]:
        """``models``, plus the peers that have skipped ahead by downloading this round's model."""
        held = (done.report for done in self._held.values())
        skipped_to = (each for each in held if each.round < each.next_round - 1 == self.number)
        return self.models + Counter(each.model_hash for each in skipped_to)

    @cached_property
    def merges(self) -> Merges:
        """What the peers' accounts show together."""
        reports = self.reports
        accounts = {label: account_of(report) for label, report in reports.items()}
        # The owners of a peer that has taken another model are not those of that model.
        unknown = RoundAccount(self.number, is_known=False)
        held = [
            (report.model_hash, 1, unknown if report.attested else accounts[label])
            for label, report in reports.items()
            if report.next_round == self.number + 1
        ]
        # A peer with a model of its own expects no number of updates, and old logs lack the mode.
        account = combine(self.number, held, is_shared=any(own.expected for _, _, own in held))
        # A site that comes back sees only that its update is missing. The others know why.
        away = {site for each in accounts.values() for site in each.sites(Outcome.AWAY)}
        away &= account.sites(Outcome.TOO_LATE) - account.awaited.keys()
        if away:
            outcomes = {**account.outcomes, **dict.fromkeys(away, Outcome.AWAY)}
            account = replace(account, outcomes=outcomes)
        averaged = [label for label in reports if reports[label].is_exact is not None]
        kind = "partial" if any(accounts[label].is_partial for label in averaged) else "exact"
        if not all(reports[label].is_exact for label in averaged):
            kind = "lossy"
        shares = [
            (report.model_hash, own.arrived, own.outcomes.get(report.peer) in MISSED)
            for report, own in zip(reports.values(), accounts.values(), strict=True)
            if own.arrived is not None
        ]
        usual = {model: share for model, share, is_late in shares if not is_late}
        arrived = [min(s, usual.get(model, s)) if is_late else s for model, s, is_late in shares]
        alone = frozenset(label for label in accounts if accounts[label].is_alone)
        return Merges(account, kind if averaged else "", arrived, alone)

    @property
    def depths(self) -> list[float]:
        """``OwnerReport.depth`` of each update in each peer's average."""
        return [depth for report in self.reports.values() for depth in report.depths]

    @property
    def is_solo(self) -> bool:
        """Whether no peer had enough partners for a merge."""
        return all(report.solo for report in self.reports.values())

    def scores(self, name: str, when: str) -> dict[str, float]:
        """Return each peer's ``score``, by label; none if only peers that skip it have one."""
        reports = self._reports_for(when)
        values = {label: score(report, name, when) for label, report in reports.items()}
        known = {label: value for label, value in values.items() if value is not None}
        is_measured = any(reports[label] is not self._carried.get(label) for label in known)
        return known if is_measured else {}

    def mean(self, name: str, when: str) -> float | None:
        """Return the ``mean_score`` of the peers' ``scores``."""
        if (name, when) not in self._means:
            reports = self._reports_for(when)
            self._means[name, when] = mean_score(
                (value, reports[label].test_samples)
                for label, value in self.scores(name, when).items()
            )
        return self._means[name, when]

    def _reports_for(self, when: str) -> Mapping[str, RoundReport]:
        if when == "after":
            return self.scored
        if when == "before":
            return {**self.punctual, **self._carried}
        return {label: each for label, each in self.reports.items() if each.round == self.number}
