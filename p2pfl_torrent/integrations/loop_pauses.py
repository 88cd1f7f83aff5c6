"""Follows where a loop validates and saves, for the schedule that ends its rounds there."""

from collections.abc import Callable

from p2pfl_torrent.core.program.pauses import Forecast, guess_epoch
from p2pfl_torrent.core.program.step_plan import StepPlan, Stops
from p2pfl_torrent.learning.pause_watch import PauseWatch
from p2pfl_torrent.learning.ranks.rank_group import count_ranks
from p2pfl_torrent.learning.state import Module

SAVED_WITHIN_ROUND = (
    "The program has saved the model near step {}, within a round, so that file has this site's "
    "own training, and is not the swarm's model."
)


class LoopPauses:
    """Feeds what a `PauseWatch` sees into a `Forecast`. Only rank 0 has one.

    Args:
        is_own: as for the watch.
        sees_passes: if not, only saved files are of interest.
        guesses_epoch: whether the length of an epoch is unknown.
    """

    def __init__(
        self,
        model: Module,
        is_own: Callable[[], bool],
        forecast: Forecast,
        *,
        sees_passes: bool,
        guesses_epoch: bool,
    ) -> None:
        self._watch = PauseWatch(model, is_own, sees_passes=sees_passes)
        self._forecast = forecast
        self._guesses_epoch = guesses_epoch
        self._is_first_step = True
        self._is_trusted = False

    def trust(self) -> None:
        """Learn and report nothing more, since the program asks where its rounds end."""
        self._is_trusted = True
        self._forecast.trust()

    @property
    def has_saved_own(self) -> bool:
        """Whether the program has saved this site's own training, and may not know that."""
        return self._watch.has_saved_own and not self._is_trusted

    def begin_step(self, done: int, plan: StepPlan) -> bool:
        """Record the pauses since step ``done``, and return whether there were any."""
        pauses = self._watch.take()
        if self._is_first_step:
            self._is_first_step = False
            samples = plan.samples if self._guesses_epoch else None
            self._forecast.epoch = guess_epoch(
                self._watch.epoch_lengths(samples, count_ranks()), plan
            )
        if self._is_trusted:
            return False
        for pause in pauses:
            self._forecast.record(pause, done, plan)
        return bool(pauses)

    def end_step(self) -> None:
        """Watch the program until its next step."""
        if not self._is_trusted:
            self._watch.resume()

    def stops(self, done: int, plan: StepPlan) -> Stops:
        """As ``Forecast.stops``."""
        return self._forecast.stops(done, plan)

    def close(self) -> None:
        """Stop watching for good."""
        self._is_trusted = True
        self._watch.close()
