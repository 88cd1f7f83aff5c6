"""Three sites of unequal size, each with another sensor and another mix of ten classes.

A record is a noisy signal of 48 values, in which the shape of its class begins anywhere.
"""

from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.learning.pooled.task_definition import SiteTask, adamw
from benchmarks.learning.tasks import Samples

SIZES = (6000, 2000, 700)
SENSORS = ((1.0, 0.0, 0.9), (2.0, 0.7, 1.1), (0.6, -0.4, 0.7))  # gain, offset and noise
TEST_SIZE = 2000
CLASSES = 10
SHAPE_LENGTH = 20
LENGTH = 48

Records = tuple[Tensor, Tensor]


def sensors(data: Path, rng: np.random.Generator) -> SiteTask:
    """Return the signals for a CNN with BatchNorm."""
    train, test = ([Samples(*site) for site in part] for part in site_data(torch.initial_seed()))
    return SiteTask(train, test, make_model(), adamw(3e-3), 6, 32)


def site_data(seed: int, *, is_standardised: bool = False) -> tuple[list[Records], list[Records]]:
    """Return each site's training data, and each site's test data."""
    random = torch.Generator().manual_seed(seed)
    corners = torch.randn(CLASSES, 1, 7, generator=random)
    shapes = nn.functional.interpolate(corners, size=SHAPE_LENGTH, mode="linear")[:, 0]
    torch.manual_seed(seed)
    mixes = [torch.distributions.Dirichlet(torch.full((CLASSES,), 0.7)).sample() for _ in SIZES]

    def draw(count: int, mix: Tensor, sensor: tuple[float, float, float]) -> Records:
        gain, offset, noise = sensor
        y = torch.multinomial(mix, count, replacement=True, generator=random)
        padded = nn.functional.pad(shapes[y], (0, LENGTH - SHAPE_LENGTH))
        starts = torch.randint(LENGTH - SHAPE_LENGTH, (count, 1), generator=random)
        x = padded.gather(1, (torch.arange(LENGTH) - starts) % LENGTH)
        x = gain * (x + noise * torch.randn(count, LENGTH, generator=random)) + offset
        if is_standardised:
            x = (x - x.mean()) / x.std()
        return x[:, None], y

    train = [*map(draw, SIZES, mixes, SENSORS, strict=True)]
    return train, [*map(draw, [TEST_SIZE] * len(SIZES), mixes, SENSORS, strict=True)]


def make_model() -> nn.Module:
    """Return a CNN with two layers."""
    model = nn.Sequential()
    for inputs, outputs in ((1, 16), (16, 24)):
        model.extend([nn.Conv1d(inputs, outputs, 7, 2, 3), nn.BatchNorm1d(outputs), nn.ReLU()])
    return model.extend([nn.AdaptiveMaxPool1d(1), nn.Flatten(), nn.Linear(24, CLASSES)])
