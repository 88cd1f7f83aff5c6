"""Advances a learning rate schedule past steps that were not trained."""

import math
import warnings
from collections.abc import Callable
from copy import deepcopy
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler, OneCycleLR

from p2pfl_torrent.system.signatures import signature_of


def follows_metric(scheduler: Any) -> bool:
    """Whether a scheduler's ``step`` takes a metric, as that of ``ReduceLROnPlateau`` does."""
    return scheduler is not None and "metrics" in signature_of(scheduler.step).parameters


def needs_argument(scheduler: Any) -> bool:
    """Whether a scheduler's ``step`` needs an argument, so that only the program can call it."""
    return follows_metric(scheduler) or any(
        each.default is each.empty and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
        for each in signature_of(scheduler.step).parameters.values()
    )


def advance_scheduler(scheduler: Any, steps: int, step: Callable[[], object] | None = None) -> None:
    """Step a scheduler so many times, by ``step`` if given, unless it follows a metric instead."""
    if scheduler is None or follows_metric(scheduler):
        return
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler\.step\(\)` before")
        for _ in range(steps):
            (step or scheduler.step)()


class WatchedScheduler:
    """Counts a program's steps of a scheduler, and adds steps of its own.

    It reads the scheduler's state, because a wrapper around ``step`` would end up in checkpoints.

    Attributes:
        needs_argument: whether ``step`` does, so that only the program can call it.
        follows_metric: whether that argument is a metric.
    """

    def __init__(self, scheduler: Any) -> None:
        if type(scheduler).__name__ == "AcceleratedScheduler":  # ignores or repeats some calls
            scheduler = scheduler.scheduler
        self.follows_metric = follows_metric(scheduler)
        self.needs_argument = needs_argument(scheduler)
        self._scheduler = scheduler
        self._parts = _with_inner_schedulers(scheduler)
        self._position = self._read_position()
        self._added = 0
        self._saved: list[tuple[dict[str, Any], dict[str, Any]]] = []  # before the first advance
        self._taken = 0  # the program's steps since then

    @property
    def _groups(self) -> list[dict[str, Any]]:
        attributes = (each for part in self._parts for each in _attributes(part).values())
        return [group for each in attributes for group in getattr(each, "param_groups", ())]

    def _read_position(self) -> int | list[float]:
        """Return torch's counter of steps, or else numbers that change with a step."""
        for each in (self._scheduler, *getattr(self._scheduler, "_schedulers", ())):
            if isinstance(count := getattr(each, "last_epoch", None), int):
                return count
        attributes = (each for part in self._parts for each in _attributes(part).values())
        numbers = [each for each in attributes if isinstance(each, (int, float))]
        has_counter = any(type(each) is int for each in numbers)
        return numbers if has_counter else numbers + [float(each["lr"]) for each in self._groups]

    def take_steps(self) -> int:
        """Return the program's steps since the last call."""
        before = self._position
        now = self._position = self._read_position()
        steps = now - before if isinstance(now, int) and isinstance(before, int) else now != before
        self._taken += steps
        return int(steps)

    @property
    def steps_left(self) -> float:
        """The steps that the scheduler can still take without an error."""
        if isinstance(self._scheduler, OneCycleLR):
            return self._scheduler.total_steps - self._scheduler.last_epoch
        return math.inf

    def advance(self, steps: int) -> None:
        """Step the scheduler so many times, as far as it has steps left."""
        if not self._saved:
            states = [*map(_attributes, self._parts), *self._groups]
            self._saved = [(state, _copy_state(state)) for state in states]
            self._taken = 0
        steps = int(min(steps, self.steps_left))
        advance_scheduler(self._scheduler, steps)
        self._added += steps
        self._position = self._read_position()

    def undo_advances(self) -> None:
        """Bring the scheduler and its rates to where the program's steps alone would have them."""
        for state, saved in self._saved:
            rate = state.get("lr")
            state.update(saved)
            if isinstance(rate, Tensor):  # a CUDA graph may replay on it
                state["lr"] = rate.copy_(saved["lr"])
        self.advance(self._taken)
        self._added = 0

    def return_steps(self) -> None:
        """Take the added steps off a scheduler that raises an error after its last step."""
        for part in self._parts:
            if hasattr(part, "total_steps") and hasattr(part, "last_epoch"):
                part.last_epoch -= self._added


def _attributes(scheduler: Any) -> dict[str, Any]:
    return getattr(scheduler, "__dict__", {})


def _copy_state(state: dict[str, Any]) -> dict[str, Any]:
    return state | {"lr": deepcopy(state["lr"])} if "lr" in state else dict(state)


def _with_inner_schedulers(scheduler: Any) -> list[Any]:
    parts = [scheduler]
    for part in parts:
        for value in _attributes(part).values():
            inner = value if isinstance(value, (list, tuple)) else [value]
            parts += [each for each in inner if isinstance(each, LRScheduler) and each not in parts]
    return parts
