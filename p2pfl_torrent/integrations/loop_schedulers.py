"""Advances the learning rate schedulers of a plain loop past the steps that its site skips."""

from __future__ import annotations

from typing import Any

from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.learning.lr_schedules import advance_scheduler
from p2pfl_torrent.peer.outputs.user_warnings import warn_user

LEAST_SHARE = 0.75  # of the loop's steps, at which it must have stepped a scheduler
OTHER_UNIT = (
    "The loop has stepped its scheduler {} times in {} calls of site.step(), so attach cannot "
    "advance it past skipped steps, and its learning rate lags behind the other sites'. Step it "
    "once for each call, or compute the rate from site.steps_done."
)


class LoopSchedulers:
    """The argument ``scheduler`` of `attach`; ConfigError if it is anything but schedulers."""

    def __init__(self, given: Any) -> None:
        if not isinstance(given, (list, tuple)):
            given = [] if given is None else [given]
        for each in given:
            if not hasattr(each, "step") or hasattr(each, "param_groups"):
                raise ConfigError(f"scheduler is {quoted(each)}: pass a learning rate scheduler.")
        self._schedulers = [(each, getattr(each, "last_epoch", None)) for each in given]
        self._skipped = 0

    def skip(self, steps: int, *, trained: int) -> None:
        """Advance the schedulers by ``steps``, after the loop has taken ``trained`` steps."""
        for scheduler, start in list(self._schedulers):
            stepped = trained if start is None else scheduler.last_epoch - start - self._skipped
            # The loop may step it after site.step(), or omit a step whose gradients overflow.
            if LEAST_SHARE * (trained - 1) <= stepped <= trained + 1:
                advance_scheduler(scheduler, steps)
            else:
                self._schedulers.remove((scheduler, start))
                warn_user(OTHER_UNIT.format(stepped, trained))
        self._skipped += max(0, steps)

    def release(self, *, is_finished: bool) -> None:
        """Forget the schedulers, which keep their optimizers alive.

        A loop of fixed length still takes the skipped steps after the last round. ``OneCycleLR``
        would raise an error in them, so it gets these steps back.
        """
        for scheduler, start in self._schedulers:
            if is_finished and start is not None and hasattr(scheduler, "total_steps"):
                scheduler.last_epoch -= self._skipped
        self._schedulers = []
