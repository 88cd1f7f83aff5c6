"""Makes trio run its tasks in an order that a seed decides.

trio has no public way to do that. So this module, and no other, uses two of its private names:
those that it provides for Hypothesis.
"""

import random
from collections.abc import Callable
from importlib import import_module
from importlib.metadata import version

import trio

from testnet.testnet_errors import Unavailable

WORKING_VERSIONS = "0.27 to 0.35"
MODULE = "trio._core._run"
SWITCH = "_ALLOW_DETERMINISTIC_SCHEDULING"
GENERATOR = "_r"


class _Order:
    def __init__(self, seed: str, before_batch: Callable[[], None]) -> None:
        self._shuffle = random.Random(seed).shuffle
        self._before_batch = before_batch

    def shuffle(self, batch: list[trio.lowlevel.Task]) -> None:
        self._before_batch()
        if len(batch) > 1:
            self._shuffle(batch)


def check() -> None:
    """Raise Unavailable if this version of trio lacks the names."""
    try:
        names = vars(import_module(MODULE))
    except ImportError:
        names = {}
    if SWITCH not in names or GENERATOR not in names:
        raise Unavailable(
            f"The back end virtual cannot repeat a run with trio {version('trio')}: install a "
            f"version from {WORKING_VERSIONS}."
        )


def install(seed: str, before_batch: Callable[[], None]) -> None:
    """Order the tasks by a seed, and call a function before each batch of them."""
    vars(import_module(MODULE)).update({SWITCH: True, GENERATOR: _Order(seed, before_batch)})
