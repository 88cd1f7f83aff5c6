"""``site.mean``: one score of the swarm's model for all sites, or no score."""

import math
from functools import cache

from p2pfl_torrent.core.errors import SumError
from p2pfl_torrent.core.value_sums.exact import unpack
from p2pfl_torrent.core.value_sums.origins import Origin
from p2pfl_torrent.integrations.exchange_schedule import Loss
from p2pfl_torrent.integrations.sync_schedule import SyncSchedule
from p2pfl_torrent.peer.outputs.user_warnings import warn_user
from p2pfl_torrent.peer.sum_arguments import SumArguments

MOST = 1e25  # a sum takes no larger value, so that counts as infinite
BY_EPOCHS = "pass epochs= and sync=True to attach, and call site.sync() after each epoch"
WITHIN_ROUND = (
    "site.mean was called within a round, so its value is a score of this site's own training. "
    "Call site.sync() before the validation, and site.step() also for a batch that the loop skips. "
    f"In a loop over epochs, {BY_EPOCHS}."
)
CANNOT_MEET = (
    "The other sites do not call site.mean after round {}, as this one does. Every site must call "
    "it at the same places, and so needs equally many epochs: give all sites the same number of "
    f"epochs. If their steps vary, {BY_EPOCHS}."
)
NO_MEAN = "site.mean returns NaN, because {}."
LEFT = NO_MEAN.format("this site has left the swarm, or its rounds have ended without the others")
ALONE = NO_MEAN.format("too few sites have made the call at this place")
MISSED = NO_MEAN.format("this site has missed the round after which the others make the call")
OUT_OF_STEP = NO_MEAN.format(f"this site has scored its own training. To avoid that, {BY_EPOCHS}")
LACKS_SITES = (
    "site.mean has the scores of only {} of {} sites. The others were away or late, have not made "
    f"the call, or have scored their own training. If a loop skips batches, {BY_EPOCHS}."
)
OVERLAPPED = (
    "With federate.overlap, site.mean averages the scores of the sites' own models. To score the "
    "swarm's model, call site.sync() before the validation."
)


class LoopMeans:
    """The means of one loop."""

    def __init__(self, schedule: SyncSchedule) -> None:
        self._schedule = schedule
        self._has_met = False
        self._warn_once = cache(warn_user)
        self._final: list[tuple[Origin, float]] = []  # the calls after the last round
        self._next_final = 0

    def record_spare_step(self) -> None:
        """Record a step after the last round. The loop may then repeat its last validation."""
        self._next_final = 0

    def mean(self, value: float, weight: float, loss: Loss) -> float:
        """As ``Site.mean``."""
        schedule = self._schedule
        if not schedule.config.bittorrent.enable:
            return value
        if not schedule.is_in_swarm:
            return self._no_mean(LEFT)
        if not schedule.is_over:
            return self._remember(self._mean_in_run(value, weight, loss))
        if (earlier := self._repeated_mean()) is not None:
            return earlier
        mean = self._sum(value, weight)
        return self._remember(self._no_mean(ALONE) if mean is None else mean)

    def _remember(self, mean: float) -> float:
        """Keep a mean of the final model, and return it."""
        schedule = self._schedule
        if schedule.is_over and schedule.is_in_swarm:
            self._final.append((schedule.peer.schedule_link.caller(), mean))
            self._next_final = len(self._final)
        return mean

    def _repeated_mean(self) -> float | None:
        """Return the result of the same call before a spare epoch, which no other site has."""
        caller = self._schedule.peer.schedule_link.caller()
        for origin, mean in self._final[self._next_final : self._next_final + 1]:
            if origin == caller:
                self._next_final += 1
                return mean
        return None

    def _mean_in_run(self, value: float, weight: float, loss: Loss) -> float:
        schedule = self._schedule
        facts = schedule.peer.schedule_link.swarm_facts("mean")
        if facts.running == schedule.config.federate.client_num == 1:
            return value
        is_trained = schedule.is_trained
        if not is_trained and not schedule.can_meet:
            return self._no_mean(MISSED)
        if not is_trained and schedule.is_underway:
            self._warn_once(OVERLAPPED)
        if not is_trained and (mean := self._sum(value, weight)) is not None:
            return mean
        if schedule.realign(loss):  # so the value is of another model than the others' values
            if schedule.is_in_swarm and (mean := self._sum(None, 0)) is not None:
                return mean
            problem = WITHIN_ROUND
            is_evident = not schedule.is_over and schedule.is_undisturbed()
        elif is_trained:
            problem = WITHIN_ROUND
            is_evident = schedule.has_plain_count
        else:
            problem = CANNOT_MEET.format(schedule.last_round)
            is_evident = not self._has_met and schedule.is_undisturbed()
        if is_evident:
            raise SumError(problem)
        return self._no_mean(OUT_OF_STEP if problem == WITHIN_ROUND else ALONE)

    def _sum(self, value: float | None, weight: float) -> float | None:
        """Return the mean; None if there is none. A value of None gets that of the other sites."""
        schedule = self._schedule
        link = schedule.peer.schedule_link
        total = value * weight if value is not None and weight else 0.0
        is_finite = abs(total) < MOST
        values = {
            "values": total if is_finite else 0.0,
            "weights": weight,
            "scores": int(value is not None),
            "not finite": int(not is_finite),
        }
        result = link.calls.sum(SumArguments(values, None, link.caller()))
        sums = {} if result.is_failed else unpack(result.fields, result.data)
        scores = int(sums.get("scores", 0))
        running = link.swarm_facts("mean").running
        is_minority = 2 * len(result.owners) <= running
        is_first = not (self._has_met or schedule.is_over)
        if not scores or (is_minority and is_first and schedule.is_undisturbed()):
            return None
        self._has_met = True
        expected = max(
            running, len(result.owners), *(each.members for each in schedule.reports[-1:])
        )
        if scores < expected:
            self._warn_once(LACKS_SITES.format(scores, expected))
        if sums["not finite"] or not sums["weights"]:
            return math.nan
        return float(sums["values"] / sums["weights"])

    def _no_mean(self, warning: str) -> float:
        self._warn_once(warning)
        return math.nan
