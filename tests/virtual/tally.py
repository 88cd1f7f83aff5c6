"""A model that shows how much each single training has counted, even if sites repeat rounds."""

import numpy as np

from tests.virtual.cases import Case
from tests.virtual.ledger import TENSORS, Weights

SLOTS = 31  # the most trainings of a site; a prime, so that each has values in all chunks
REPEATS = 4  # of each mark in a tensor


def values_for(sites: int) -> int:
    """Return the size of the tensors that so many sites need."""
    return sites * SLOTS * REPEATS


class Tally:
    """Starts from zeros, and lets each training add 1 to values of its own, its *marks*.

    After FedAvg of all sites, the marks are the site's share of the samples.
    """

    def __init__(self, case: Case) -> None:
        self._case = case
        self._done = [0] * len(case.trainings)

    def samples_of(self, site: int) -> int:
        return self._case.samples[site]

    def start_weights(self, site: int) -> Weights:
        return {name: np.zeros(self._case.values, np.float32) for name in TENSORS}

    def train(self, start: Weights, site: int, round: int, steps: int) -> Weights:
        trained = {name: start[name].copy() for name in TENSORS}
        for values in trained.values():
            values[self._places(site, self._done[site])] += 1
        self._done[site] += 1
        return trained

    def marks(self, model: Weights, site: int, training: int) -> np.ndarray:
        """Return the values that only one training changes. A site's first has the number 0."""
        return np.concatenate([model[name][self._places(site, training)] for name in TENSORS])

    def _places(self, site: int, training: int) -> slice:
        assert training < SLOTS
        sites = len(self._done)
        return slice(training * sites + site, None, sites * SLOTS)
