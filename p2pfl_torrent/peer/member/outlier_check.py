"""Warns of a round in which one site's change is far out of line, and saves the model before it."""

import numpy as np
import trio

from p2pfl_torrent.core.model.adam_correction import MAX_FACTOR
from p2pfl_torrent.core.model.change_watch import ChangeWatch, Mixture, Outlier, Sample
from p2pfl_torrent.core.model.drift_correction import POSSIBLE_CAUSE
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.round.plan import Plan
from p2pfl_torrent.core.round.round_runner import ExchangeResult
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.store import Checkpoints, StoreError
from p2pfl_torrent.store.previous_run import saved_before
from p2pfl_torrent.store.stored_model import save_with_hash

HARMLESS_FOR_WEIGHTS, HARMLESS_FOR_VARIANCES = 0.5, 10.0  # changes, as multiples of the norm
HIDDEN_IMBALANCE = 10.0  # assumed ratio of the sites' samples where the report lacks them


class OutlierCheck:
    """Watches the weights, and the variances of norm layers, which absorb unscaled inputs."""

    def __init__(self, local: LocalPeer, plan: Plan, checkpoints: Checkpoints) -> None:
        self._local, self._plan, self._checkpoints = local, plan, checkpoints
        spec = plan.model
        weights = [each for each in spec.tensors if each.name not in spec.buffers]
        variances = [each for each in spec.tensors if each.name.endswith("running_var")]
        self._watches = [
            ChangeWatch(weights, HARMLESS_FOR_WEIGHTS),
            ChangeWatch(variances, HARMLESS_FOR_VARIANCES),
        ]
        self._given: list[Sample] = []  # of the weights that the program trains from
        self._start: list[Sample] = []  # of the last aggregate
        self._own: dict[int, list[Sample]] = {}  # this site's changes in unfinished rounds
        self._largest = 1.0  # weight of any update so far
        # Clipping bounds every change, and noise would look like an outlier.
        self._is_on = local.config.bittorrent.enable and plan.terms.privacy is None

    def _sample(self, arrays: Arrays) -> list[Sample]:
        return [watch.sample(arrays) for watch in self._watches]

    def begin(self, weights: Arrays) -> None:
        """Record the weights with which this peer joins."""
        self._given = self._start = self._sample(weights)

    def record_update(self, round: int, trained: Arrays) -> None:
        """Record what this site has trained in a round."""
        if self._is_on:
            self._own[round] = list(
                map(np.subtract, self._sample(trained), self._given, strict=True)
            )

    async def review(self, result: ExchangeResult) -> None:
        """Record the result of an exchange, and warn of the first outlier."""
        if not self._is_on or result.weights is None:
            return
        report, self._given = result.report, self._sample(result.weights)
        if report.underway:
            return
        ends = self._given if result.aggregate is None else self._sample(result.aggregate)
        starts, self._start = self._start, ends
        own = self._own.get(report.round)
        self._own = {round: each for round, each in self._own.items() if round > report.round}
        if not report.counted or report.next_round != report.round + 1:
            return  # the change is that of several rounds, or of none
        before = self._largest
        self._largest = max(before, *(each.weight for each in report.owners))
        self._expect_scaling(report)
        for index, watch in enumerate(self._watches):
            watch.expect_growth(self._largest / before)  # a larger site has joined, or was drawn
            change = None if own is None else own[index]
            mixture = self._mixture(report, is_trained=index == 0)
            if outlier := watch.check(starts[index], ends[index], change, mixture):
                self._is_on = False
                way_back = await trio.to_thread.run_sync(self._save_start, report.round)
                cause = POSSIBLE_CAUSE if self._plan.terms.drift_correction else ""
                message = f"In round {report.round}, {_describe(outlier)}{cause} {way_back}"
                self._local.feed.emit(WarningIssued("outlier", message))
                return

    def _expect_scaling(self, report: RoundReport) -> None:
        """Allow for larger changes of the weights once ``federate.adam_correction`` scales them."""
        first_scaled_round = 3 if self._plan.hides_updates else 2
        if self._plan.terms.adam_correction and report.round == first_scaled_round:
            self._watches[0].expect_growth(min(MAX_FACTOR, report.members))

    def _mixture(self, report: RoundReport, *, is_trained: bool) -> Mixture:
        """Describe a round for the weights, or for the variances, which take no outer step."""
        plan = self._plan
        weights = {each.owner: each.weight or 1.0 for each in report.owners if each.merged}
        is_mean, gain = plan.aggregator.is_weighted, 1.0
        if is_trained and (step := plan.aggregator.optimizer) is not None:
            is_mean = is_mean and report.round == 1 and not step.is_adaptive  # no momentum yet
            gain = step.learning_rate * (1 + step.beta1)
        share = weights.get(self._local.id, 0.0) / sum(weights.values()) if is_mean else 0.0
        if report.group is not None:
            return Mixture(share, HIDDEN_IMBALANCE, HIDDEN_IMBALANCE, gain)
        if plan.hides_updates:
            # All shares look equal, so most of a large site's change is taken for the others'.
            # Such a site does not stand out, and needs no allowance.
            return Mixture(share, 1.0, HIDDEN_IMBALANCE, gain)
        imbalance = max(weights.values()) / min(weights.values())
        return Mixture(share, imbalance, imbalance, gain)

    def _save_start(self, round: int) -> str:
        """Copy a round's start weights, whose checkpoint is deleted soon; return how to go back."""
        if not self._local.config.storage.state_dir:
            return "To go back, correct the cause and start the run again."
        path = saved_before(self._local.state_dir, round)
        try:
            start = self._checkpoints.map(round - 1)
            start.check()
            save_with_hash(path, self._plan.model, start.arrays)
        except StoreError:
            return "The model from before could not be saved: correct the cause in a new run."
        return (
            f"To go back, correct the cause, and start a new run with `p2pfl-torrent next "
            f"--before-round {round}`. Without files for each site, load {path} into the model "
            "instead, and take another state_dir."
        )


def _describe(outlier: Outlier) -> str:
    size = f"far out of line: at least {outlier.factor:,.0f} times as large as usual"
    if outlier.is_own:
        return (
            f"this site's change was {size}. That may have ruined the model at all sites. Check "
            "the scaling of this site's data, and its learning rate."
        )
    return (
        f"another site's change was {size}. That may have ruined the model. Ask the other sites "
        "which of them was warned of its own change."
    )
