"""Three sites of unequal size, each with another sensor and another mix of ten classes.

A record is a noisy signal of 48 values, in which the shape of its class begins anywhere.
"""

import copy

import torch
from torch import nn

SIZES = (6000, 2000, 700)
SENSORS = ((1.0, 0.0, 0.9), (2.0, 0.7, 1.1), (0.6, -0.4, 0.7))  # gain, offset and noise
TEST_SIZE = 2000
CLASSES = 10
SHAPE_LENGTH = 20
LENGTH = 48
ROUNDS = 100
ROUND_STEPS = 30


def site_data(seed, *, is_standardised=False):
    """Return each site's training data, and each site's test data."""
    random = torch.Generator().manual_seed(seed)
    corners = torch.randn(CLASSES, 1, 7, generator=random)
    shapes = nn.functional.interpolate(corners, size=SHAPE_LENGTH, mode="linear")[:, 0]
    torch.manual_seed(seed)
    mixes = [torch.distributions.Dirichlet(torch.full((CLASSES,), 0.7)).sample() for _ in SIZES]

    def draw(count, mix, sensor):
        gain, offset, noise = sensor
        y = torch.multinomial(mix, count, replacement=True, generator=random)
        padded = nn.functional.pad(shapes[y], (0, LENGTH - SHAPE_LENGTH))
        starts = torch.randint(LENGTH - SHAPE_LENGTH, (count, 1), generator=random)
        x = padded.gather(1, (torch.arange(LENGTH) - starts) % LENGTH)
        x = gain * (x + noise * torch.randn(count, LENGTH, generator=random)) + offset
        if is_standardised:
            x = (x - x.mean()) / x.std()
        return x[:, None], y

    train = [*map(draw, SIZES, mixes, SENSORS)]
    return train, [*map(draw, [TEST_SIZE] * len(SIZES), mixes, SENSORS)]


def make_model():
    model = nn.Sequential()
    for inputs, outputs in ((1, 16), (16, 24)):
        model.extend([nn.Conv1d(inputs, outputs, 7, 2, 3), nn.BatchNorm1d(outputs), nn.ReLU()])
    return model.extend([nn.AdaptiveMaxPool1d(1), nn.Flatten(), nn.Linear(24, CLASSES)])


def make_loops(seed, train, test):
    """Return a loop for each part of the training data, all with the same start weights."""
    torch.manual_seed(seed)
    model = make_model()
    return [SensorLoop(copy.deepcopy(model), *pair) for pair in zip(train, test, strict=False)]


class SensorLoop:
    """Trains with AdamW in one cycle. It has the parts of a ``loops.Loop`` that a swarm uses."""

    def __init__(self, model, train, test):
        self.attached = model
        self.x, self.y = train
        self.test = test
        self.optimizer = torch.optim.AdamW(model.parameters(), 3e-3, fused=True)
        steps = ROUNDS * ROUND_STEPS
        self.schedule = torch.optim.lr_scheduler.OneCycleLR(self.optimizer, 3e-3, steps)

    def train_round(self):
        for batch in torch.randint(len(self.x), (ROUND_STEPS, 32)):
            self.optimizer.zero_grad()
            self.loss(self.x[batch], self.y[batch]).backward()
            self.optimizer.step()
            self.schedule.step()

    def loss(self, x, y):
        return nn.functional.cross_entropy(self.attached(x), y)

    def scores(self):
        return {"accuracy": accuracy(self.attached, self.test)}


def accuracy(model, data):
    x, y = data
    return 100 * (model.eval()(x).argmax(1) == y).float().mean().item()
