"""Advances a learning rate schedule past steps that were not trained."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable
from typing import Any


def advance_scheduler(scheduler: Any, steps: int, step: Callable[[], object] | None = None) -> None:
    """Step a scheduler so many times, by ``step`` if given, unless it follows a metric instead."""
    if scheduler is None or "metrics" in inspect.signature(scheduler.step).parameters:
        return
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler\.step\(\)` before")
        for _ in range(steps):
            (step or scheduler.step)()
