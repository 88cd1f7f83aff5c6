"""Training loops for three sites with unlike sensors."""

import copy

import torch
from torch import nn

from benchmarks.learning.pooled.sensor_task import make_model
from benchmarks.learning.pooled.sensor_task import site_data as site_data

ROUNDS = 100
ROUND_STEPS = 30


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
