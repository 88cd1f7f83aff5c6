"""A small network that learns scikit-learn's digits in NumPy, and federated runs without peers."""

from collections.abc import Callable
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import numpy as np

from tests.virtual.cases import Case
from tests.virtual.learning_cases import STEPS

FIRST_RARE = 8  # this digit and the next are the rare ones
TRAINING_SAMPLES = 1200
BATCH = 32
LEARNING_RATE = 0.2
JUDGED_ROUNDS = 5  # the last ones
LAYERS = 3

Weights = dict[str, np.ndarray]


class Scores(NamedTuple):
    """Accuracies in percent, on the rare digits and on the others."""

    rare: float
    others: float


class Digits:
    """The data of a case's sites. A site draws the same batches in a round, whatever its model."""

    def __init__(self, case: Case) -> None:
        # Importing sklearn would take longer than a short run.
        folder = Path(find_spec("sklearn").origin).parent
        table = np.loadtxt(folder / "datasets/data/digits.csv.gz", np.float32, delimiter=",")
        table = np.random.default_rng(0).permutation(table)
        self._case = case
        self._images = table[:, :64] / 16
        self._labels = table[:, 64].astype(int)
        sites = len(case.trainings)
        labels = self._labels[:TRAINING_SAMPLES]
        owners = np.arange(TRAINING_SAMPLES) % sites
        if case.rare_sites:
            owners = np.where(labels >= FIRST_RARE, sites - 1 - labels % case.rare_sites, owners)
        self.samples = [np.flatnonzero(owners == site) for site in range(sites)]

    def samples_of(self, site: int) -> int:
        return len(self.samples[site])

    def start_weights(self, site: int = 0) -> Weights:
        """Return random weights, drawn as ``torch.nn.Linear`` does."""
        rng = np.random.default_rng(self._case.seed)
        weights = {}
        for layer, (inputs, outputs) in enumerate(pairwise((64, *[self._case.width] * 2, 10))):
            for kind, shape in (("weight", (outputs, inputs)), ("bias", (outputs,))):
                values = rng.uniform(-1, 1, shape) / np.sqrt(inputs)
                weights[f"{layer}.{kind}"] = values.astype(np.float32)
        return weights

    def train(self, start: Weights, site: int, round: int, steps: int = STEPS) -> Weights:
        """Return the weights after a site's steps of SGD on the cross entropy."""
        weights = {name: np.array(values) for name, values in start.items()}
        rng = np.random.default_rng((self._case.seed, site, round))
        for batch in rng.choice(self.samples[site], (STEPS, BATCH))[:steps]:
            *inputs, logits = _forward(weights, self._images[batch])
            error = np.exp(logits - logits.max(1, keepdims=True))
            error /= error.sum(1, keepdims=True)
            error[np.arange(BATCH), self._labels[batch]] -= 1
            error *= LEARNING_RATE / BATCH
            for layer in reversed(range(LAYERS)):
                earlier = (error @ weights[f"{layer}.weight"]) * (inputs[layer] > 0)
                weights[f"{layer}.weight"] -= error.T @ inputs[layer]
                weights[f"{layer}.bias"] -= error.sum(0)
                error = earlier
        return weights

    def score(self, weights: Weights) -> Scores:
        """Test the weights on the samples that no site has."""
        labels = self._labels[TRAINING_SAMPLES:]
        is_right = _forward(weights, self._images[TRAINING_SAMPLES:])[-1].argmax(1) == labels
        is_rare = labels >= FIRST_RARE
        return Scores(100 * float(is_right[is_rare].mean()), 100 * float(is_right[~is_rare].mean()))

    def reference(self, counts: Callable[[int, int], bool], judged: int = JUDGED_ROUNDS) -> Scores:
        """Return the scores of FedAvg over the updates whose site and round ``counts`` accepts.

        Args:
            judged: the scores are the means over so many of the last rounds.
        """
        case = self._case
        weights = self.start_weights()
        scores = []
        for round in range(1, case.rounds + 1):
            sites = [site for site in range(len(case.trainings)) if counts(site, round)]
            total = sum(len(self.samples[site]) for site in sites)
            updates = [(len(self.samples[n]) / total, self.train(weights, n, round)) for n in sites]
            if updates:
                weights = {name: sum(w * each[name] for w, each in updates) for name in weights}
            if round > case.rounds - judged:
                scores.append(self.score(weights))
        return mean_scores(scores)


def mean_scores(scores: list[Scores]) -> Scores:
    return Scores(*map(fmean, zip(*scores, strict=True)))


def _forward(weights: Weights, images: np.ndarray) -> list[np.ndarray]:
    """Return the input of each layer, and the logits."""
    values = [images]
    for layer in range(LAYERS):
        output = values[-1] @ weights[f"{layer}.weight"].T + weights[f"{layer}.bias"]
        values.append(np.maximum(output, 0) if layer < LAYERS - 1 else output)
    return values
