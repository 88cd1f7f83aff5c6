"""A network that learns digits, and whose weights also show how much each training has counted."""

from collections.abc import Collection, Sequence
from itertools import pairwise

import numpy as np

from tests.virtual.cases import Case
from tests.virtual.learning_cases import STEPS
from tests.virtual.learning_task import Digits, Scores, Weights
from tests.virtual.ledger import STEP

COLUMNS = 13  # of each matrix; a prime, so that a site and round get values in all of them


class MarkedDigits:
    """Adds columns to each matrix of ``Digits``, which the network does not use.

    As in ``Ledger``, each site and round have their own values in these columns, the *marks*. They
    are in every chunk, so they share the fate of the real weights.
    """

    def __init__(self, case: Case) -> None:
        self._task = Digits(case)
        self._sites = len(case.links)
        self._period = self._sites * case.rounds
        self.samples_of = self._task.samples_of

    def start_weights(self, site: int = 0) -> Weights:
        weights = self._task.start_weights()
        rows = sum(len(each) for each in weights.values() if each.ndim == 2)
        return _joined(weights, np.zeros(rows * COLUMNS, np.float32))

    def train(self, start: Weights, site: int, round: int, steps: int = STEPS) -> Weights:
        marks = _marks(start)
        marks[self._places(site, round)] += STEP
        return _joined(self._task.train(_network(start), site, round, steps), marks)

    def score(self, weights: Weights) -> Scores:
        return self._task.score(_network(weights))

    def undisturbed_score(self) -> Scores:
        """Return the score of the final model if every site counts in every round."""
        return self._task.reference(lambda site, round: True, judged=1)

    def marks(self, model: Weights, site: int, round: int) -> np.ndarray:
        """Return the values of a model that only this training changes."""
        return _marks(model)[self._places(site, round)]

    def kept(self, model: Weights, site: int, round: int) -> float:
        """Return how much of a training a model has; 1 is as much as with FedAvg of all sites."""
        return float(_marks(model)[self._places(site, round)].mean()) / self._due(site)

    def repeated(
        self, models: Sequence[Weights], site: int, round: int, present: Collection[int]
    ) -> float:
        """Return how much of a training has counted again, in the unit of ``kept``.

        Args:
            models: the averages of consecutive rounds.
            present: the sites that should count in every round. As models mix, a mark may reach
                the site's share among these in several steps. Beyond that, it may rise only once.
        """
        marks = [_marks(model)[self._places(site, round)] for model in models]
        rises = [later - earlier for earlier, later in pairwise([0, *marks])]
        most = STEP * self._count([site]) / self._count({site, *present})
        allowed = np.maximum(np.max(rises, axis=0), most)
        return float(np.maximum(0, marks[-1] - allowed).mean()) / self._due(site)

    def _due(self, site: int) -> float:
        return STEP * self._count([site]) / self._count(range(self._sites))

    def _count(self, sites: Collection[int]) -> int:
        return sum(map(self.samples_of, sites))

    def _places(self, site: int, round: int) -> slice:
        return slice((round - 1) * self._sites + site, None, self._period)


def _network(weights: Weights) -> Weights:
    return {name: each[:, :-COLUMNS] if each.ndim == 2 else each for name, each in weights.items()}


def _marks(weights: Weights) -> np.ndarray:
    matrices = (each for _, each in sorted(weights.items()) if each.ndim == 2)
    return np.concatenate([each[:, -COLUMNS:].ravel() for each in matrices])


def _joined(network: Weights, marks: np.ndarray) -> Weights:
    joined = dict(network)
    rows = marks.reshape(-1, COLUMNS)
    for name, values in sorted(network.items()):
        if values.ndim == 2:
            joined[name] = np.hstack([values, rows[: len(values)]])
            rows = rows[len(values) :]
    return joined
