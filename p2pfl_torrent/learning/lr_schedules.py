"""Advances a learning rate schedule past steps that were not trained."""

from __future__ import annotations

import inspect
import warnings
from typing import Any


def advance_scheduler(scheduler: Any, steps: int) -> None:
    """Call a scheduler's ``step`` so many times, unless it follows a metric instead."""
    if scheduler is None or "metrics" in inspect.signature(scheduler.step).parameters:
        return
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler\.step\(\)` before")
        for _ in range(steps):
            scheduler.step()
