"""Adds to a loop's schedule the calls with which the loop says where it is."""

from bisect import bisect_left
from collections.abc import Iterator
from contextlib import contextmanager

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.program.sync_calls import MOST_UNDONE, SPARE_STEPS, SyncCalls
from p2pfl_torrent.integrations.exchange_schedule import Loss, hides_updates
from p2pfl_torrent.integrations.loop_schedule import LoopSchedule
from p2pfl_torrent.integrations.round_counts import how_to_set_rounds
from p2pfl_torrent.integrations.training import Training
from p2pfl_torrent.peer.outputs.user_warnings import warn_user

NO_COMMON_MODEL = (
    "In this mode, each site averages what it has received, so site.sync() returns this site's "
    "average, and the other sites have others. For one model, leave out federate.mode."
)


class SyncSchedule(LoopSchedule):
    """Ends a round at any step after which the loop calls ``site.sync``."""

    def begin(self, training: Training) -> None:
        super().begin(training)
        self._syncs = SyncCalls(self.step_count)

    @property
    def is_underway(self) -> bool:
        """Whether overlap has left the last round's exchange under way."""
        has_overlap = self.config.federate.overlap and not self.is_over
        return has_overlap and self._has_own_training and not self._has_unshared

    @property
    def can_meet(self) -> bool:
        """Whether the other sites may be at the same place of their programs."""
        return True

    def _is_awaited(self) -> bool:
        """Whether every round waits for this site."""
        return not (self._link.swarm_facts("attach").has_deadline or self.config.federate.sample)

    @property
    def has_plain_count(self) -> bool:
        """Whether nothing but the loop itself has moved its count against the plan."""
        has_repeated = any(report.solo for report in self.reports)
        has_short_rounds = self.config.federate.min_work < 1
        return not (self._has_skipped or self._stored or has_repeated or has_short_rounds)

    def is_undisturbed(self) -> bool:
        """Whether only the programs can be at fault if sites come to a call in different rounds."""
        has_lost_site = self._link.swarm_facts("mean").has_lost_site
        return self.has_plain_count and self._is_awaited() and not has_lost_site

    def sync(self, loss: Loss) -> None:
        """As ``Site.sync``."""
        if not self.is_over:
            has_common_model = self._link.swarm_facts("sync").has_common_model
            if self.config.bittorrent.enable and not has_common_model:
                self._warn_of_result(NO_COMMON_MODEL)
            self._validation = None
            if not self.is_trained and self._has_uncounted_training():
                self.step(loss)
        if self._count_call() and not self.is_over:
            with self._between_steps():
                self._end_rounds_for_sync(loss)
        self._synced_at = self._calls
        self._raise_if_stranded()

    def _has_uncounted_training(self) -> bool:
        """Whether the loop has trained since the last round, without a call of ``step``."""
        return self._link.at_first_rank(self._link.has_trained, bool)

    def _count_call(self) -> bool:
        """Record a call of ``sync``, and return whether it may end a round."""
        self._syncs.record(self.step_count)
        return True

    @contextmanager
    def _between_steps(self) -> Iterator[None]:
        """Surround the library's use of the model in another call than ``step``."""
        if self._calls:
            self._take_pauses()
        yield
        self._return_to_loop()

    def _end_rounds_for_sync(self, loss: Loss) -> None:
        last = self._forget_guesses()
        if self.is_trained:
            self._is_told = True
            self._make_room()
        self._end_rounds(last, loss)

    def _make_room(self) -> None:
        """Let the round end here. Late in the run, that may cost some steps, but no error."""
        plan = self._plan
        is_too_fast = self._syncs.exceed(plan, self._round)
        stops = self._known_stops()
        if not is_too_fast and self._end_round_at(self.step_count, stops, adds_spare=True):
            return
        remedy = how_to_set_rounds(self._syncs.advised_rounds(plan))
        if is_too_fast or plan.total - self.step_count > MOST_UNDONE * plan.total:
            raise ConfigError(
                "Each call of site.sync() within a round ends one, so the loop would use up the "
                f"run's {plan.rounds} rounds before its last step: {remedy}, and start a new run."
            )
        self._has_undone = True
        warn_user(
            f"No round is left for the call of site.sync() after step {self.step_count}, so the "
            f"run ends {self._round_end - self.step_count} steps early. In the next run, {remedy}."
        )

    def _forget_guesses(self) -> int:
        """Return to the stated plan, which sites with equal steps share whatever they have guessed.

        Returns:
            The round that ends with the current step there; 0 if the plan stays as it is.
        """
        step = self.step_count
        if not self._plan.pauses or (step in self._pause_steps() and not self.is_trained):
            return 0
        stops = self._known_stops()
        stated = self._stated_plan()
        last = stated.round_of(step)
        further = last - self._round + (not self.is_trained)
        plan = stated.with_end(step, stops)
        if plan is None or further < 0 or (further and hides_updates(self.config)):
            return 0
        self._is_told = True
        self._follow(plan if plan is stated else plan.with_spare_round(last, stops))
        self._round_end = max(self._plan.end_of(self._round), step + 1)
        return last

    def _end_rounds(self, last: int, loss: Loss) -> None:
        """Share any training, sit out the rounds up to the last, and load the swarm's model."""
        self._may_repeat = False
        if self.is_trained:
            self._end_round(loss)
        while not self.is_over and self._round <= last:
            if hides_updates(self.config) and self._num_samples and self.peer.is_drawn:
                raise ConfigError(
                    f"The loop has taken too few steps for round {self._round}, and with secure "
                    "sums or noise, no round may lack a site's training. "
                    + self._how_to_avoid_empty_rounds()
                )
            self._link.allow_empty_rounds()
            self._end_round(loss, is_trained=False)
        while self.is_underway and (report := self._link.calls.await_average()) is not None:
            self._go_on_after(self._review(report), is_underway=False)
        self._may_repeat = True

    def _how_to_avoid_empty_rounds(self) -> str:
        return (
            "Pass epochs=, sync=True and as many rounds as epochs to attach, and call site.sync() "
            "after each epoch."
        )

    def realign(self, loss: Loss) -> bool:
        """Go to the end of an epoch that the loop's count has narrowly missed, if there is one."""
        step = self.step_count
        ends = [0, *self._pause_steps()]
        index = bisect_left(ends, step)
        if self._is_told or not self._calls or not 2 < len(ends) > index or ends[index] == step:
            return False
        before, after = ends[index - 1 : index + 1]
        tolerance = max(1, SPARE_STEPS * (after - before))
        is_short = after - step <= tolerance
        if not is_short and not (before and before == self._round_begin >= step - tolerance):
            return False
        with self._between_steps():
            if is_short:
                self._round_begin += after - step
                self.step_count = after
                self._end_rounds(self._plan.round_of(after), loss)
            else:
                self.step_count = before
                self.peer.restore_weights()
        self._raise_if_stranded()
        return True
