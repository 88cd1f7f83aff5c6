"""Small, ordinary programs that no default may harm. Add programs, but weaken none."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from prodigyopt import Prodigy
from torch import nn, optim

from tests.defaults import loops
from tests.defaults.site_data import (
    CODES,
    alike,
    centred_patients,
    diagnoses,
    disjoint,
    patients,
    scanners,
    skewed,
)

ADAM = partial(optim.Adam, lr=0.01, fused=True)
SGD = partial(optim.SGD, lr=0.05, momentum=0.9, weight_decay=5e-3, fused=True)


def dense(inputs=64, outputs=10):
    return nn.Sequential(nn.Linear(inputs, 32), nn.ReLU(), nn.Linear(32, outputs))


def normed(inputs=64, outputs=10, **options):
    model = nn.Sequential()
    for width in (inputs, 32):
        model.extend([nn.Linear(width, 32), nn.BatchNorm1d(32, **options), nn.ReLU()])
    return model.append(nn.Linear(32, outputs))


def convolutional():
    model = nn.Sequential(nn.Unflatten(1, (1, 8, 8)))
    for channels in (1, 12):
        model.extend([nn.Conv2d(channels, 12, 3, 2, 1, bias=False), nn.BatchNorm2d(12), nn.ReLU()])
    return model.extend([nn.Flatten(), nn.Linear(48, 10)])


def logistic():
    return nn.Linear(7, 2)


def normed_columns():
    return nn.Sequential(nn.BatchNorm1d(7), dense(7, 2))


def embedded(head=dense):
    return nn.Sequential(nn.EmbeddingBag(CODES, 8), head(8, 2))


@dataclass(frozen=True)
class Program:
    """``steps`` are those of one round. The learning rate is constant unless it ``decays``."""

    data: Callable
    model: Callable = normed
    loop: type = loops.Loop
    optimizer: Callable = ADAM
    rounds: int = 10
    steps: int = 20
    batch_size: int = 32
    decays: bool = False

    def in_float64(self):
        """Return the same program in a precision in which all processors get about one result.

        Training magnifies the rounding of float32 so much that some scores differ by ten points.
        """

        def data(site):
            return [(x.double() if x.is_floating_point() else x, y) for x, y in self.data(site)]

        return replace(self, data=data, model=lambda: self.model().double())


PROGRAMS = {
    "own-column": Program(patients, logistic, loops.OddsRatio, steps=50),
    "constant-column": Program(centred_patients, logistic, loops.OddsRatio, steps=50),
    "normed-columns": Program(patients, normed_columns),
    "normed-table": Program(patients, partial(normed, 7, 2), decays=True),
    "missing-labels": Program(skewed, dense, loops.MissingLabels, steps=50),
    "normed-missing-labels": Program(skewed, loop=loops.MissingLabels),
    "embeddings": Program(diagnoses, embedded),
    "normed-embeddings": Program(diagnoses, partial(embedded, normed), decays=True),
    "disjoint-classes": Program(disjoint, decays=True, rounds=20, steps=10),
    "summed-loss": Program(skewed, dense, loops.SummedLoss),
    "own-rate": Program(skewed, dense, optimizer=Prodigy, rounds=20, decays=True),
    "frozen-body": Program(scanners, loop=loops.FrozenBody),
    "frozen-statistics": Program(scanners, loop=loops.FrozenStatistics),
    "recomputed-statistics": Program(skewed, loop=loops.RecomputedStatistics),
    "cumulative-statistics": Program(skewed, partial(normed, momentum=None)),
    "slow-statistics": Program(skewed, partial(normed, momentum=0.01), steps=50),
    "gradient-mask": Program(skewed, dense, loops.GradientMask),
    "pruned-channels": Program(skewed, loop=loops.PrunedChannels),
    "slimming": Program(skewed, loop=loops.Slimming, optimizer=SGD, decays=True),
    "clamped-weights": Program(skewed, loop=loops.ClampedWeights),
    "own-average": Program(scanners, loop=loops.OwnAverage),
    "attached-average": Program(skewed, loop=loops.AttachedAverage),
    "mean-teacher": Program(skewed, loop=loops.MeanTeacher),
    "proximal-term": Program(skewed, loop=loops.Proximal),
    "clipped-change": Program(skewed, loop=loops.ClippedChange),
    "strong-proximal-term": Program(scanners, loop=loops.StrongProximal),
    "tightly-clipped-change": Program(
        scanners, loop=loops.TightlyClippedChange, rounds=20, steps=10
    ),
    "disjoint-proximal-term": Program(
        disjoint, loop=loops.StrongProximal, optimizer=SGD, rounds=20
    ),
    "tiny-change": Program(disjoint, loop=loops.TinyChange, rounds=60, steps=5),
    "own-epochs": Program(alike, loop=loops.OwnEpochs, optimizer=SGD),
    "1-step": Program(alike, rounds=40, steps=1, batch_size=256),
    "1-step-accumulated": Program(scanners, loop=loops.Accumulation, rounds=80, steps=1),
    "2-steps": Program(skewed, optimizer=SGD, rounds=60, steps=2),
    "50-steps": Program(scanners, convolutional, rounds=5, steps=50, decays=True),
    "500-steps": Program(skewed, optimizer=SGD, rounds=3, steps=500),
}
