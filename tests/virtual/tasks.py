"""What the sites of a case train.

- "ledger": the model shows how much each training has counted (``ledger.py``).
- "ledger from zero": the same from zeros, so that every codec shows which chunks have counted.
- "tally": like a ledger, but it tells apart two trainings of one round (``tally.py``).
- "noise": random changes, which cost as many bytes as real ones.
- "digits": a small network that really learns (``learning_task.py``).
- "marked digits": that network with a ledger's marks in it (``scene_task.py``).
"""

from typing import Protocol

import numpy as np

from tests.virtual.cases import Case
from tests.virtual.learning_task import Digits
from tests.virtual.ledger import Ledger, Weights
from tests.virtual.scene_task import MarkedDigits
from tests.virtual.tally import Tally


class Task(Protocol):
    """The model and the data of all sites."""

    def samples_of(self, site: int) -> int: ...

    def start_weights(self, site: int) -> Weights: ...

    def train(self, start: Weights, site: int, round: int, steps: int) -> Weights:
        """Return a copy of the weights after so many steps of a training."""


class Noise:
    """Implements ``Task`` with one tensor, to which each training adds random values."""

    def __init__(self, case: Case) -> None:
        self._values = case.values
        self._rngs = [np.random.default_rng([case.seed, n]) for n in range(len(case.trainings))]

    def samples_of(self, site: int) -> int:
        return 100

    def start_weights(self, site: int) -> Weights:
        return {"w": np.random.default_rng(0).standard_normal(self._values, np.float32)}

    def train(self, start: Weights, site: int, round: int, steps: int) -> Weights:
        return {"w": start["w"] + 0.01 * self._rngs[site].standard_normal(self._values, np.float32)}


def make_task(case: Case) -> Task:
    kinds = {"tally": Tally, "noise": Noise, "digits": Digits, "marked digits": MarkedDigits}
    return kinds.get(case.task, Ledger)(case)
