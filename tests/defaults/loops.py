"""Training loops as people write them. Each subclass does one more thing with its model."""

import copy

import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, mse_loss, one_hot
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn, update_bn

from p2pfl_torrent.learning.proximal import proximal_term
from tests.defaults.site_data import LOG_ODDS, TREATMENT


def percent(flags):
    return 100 * flags.float().mean().item()


class Loop:
    """One site's program. It exchanges ``attached``, and saves ``saved``."""

    def __init__(self, program, model, site):
        self.program = program
        self.site = site
        self.model = self.attached = self.saved = model
        self.norms = [each for each in model.modules() if isinstance(each, nn.BatchNorm1d)]
        (self.x, self.y), self.test = program.data(site)
        self.steps = program.steps
        self.round = 0
        self.prepare()
        self.optimizer = program.optimizer([p for p in model.parameters() if p.requires_grad])
        total = program.rounds * self.steps
        self.schedule = torch.optim.lr_scheduler.CosineAnnealingLR(self.optimizer, total)

    def prepare(self):
        pass

    def train_round(self):
        self.round += 1
        for batch in torch.randint(len(self.x), (self.steps, self.program.batch_size)):
            self.optimizer.zero_grad()
            self.backward(self.x[batch], self.y[batch])
            self.optimizer.step()
            with torch.no_grad():
                self.after_step()
            if self.program.decays:
                self.schedule.step()

    def backward(self, x, y):
        self.loss(x, y).backward()

    def loss(self, x, y):
        return cross_entropy(self.model(x), y)

    def after_step(self):
        pass

    def scores(self):
        """Return what the user reads at the end, each in points of which 100 are best."""
        x, y = self.test
        return {"accuracy": percent(self.saved.eval()(x).argmax(1) == y)}


class OddsRatio(Loop):
    def scores(self):
        error = self.model.weight[:, TREATMENT].diff() - LOG_ODDS[TREATMENT]
        return super().scores() | {"odds ratio": 100 / error.abs().exp().item()}


class MissingLabels(Loop):
    """There is an output for each finding, and each site has not recorded a third of them."""

    def loss(self, x, y):
        known = torch.arange(10) % 3 != self.site
        targets = one_hot(y, 10).float()
        return binary_cross_entropy_with_logits(self.model(x)[:, known], targets[:, known])


class SummedLoss(Loop):
    def loss(self, x, y):
        return cross_entropy(self.model(x), y, reduction="sum" if self.site == 2 else "mean")


class Accumulation(Loop):
    def backward(self, x, y):
        for part in zip(x.chunk(2), y.chunk(2), strict=True):
            (self.loss(*part) / 2).backward()


class OwnEpochs(Loop):
    def prepare(self):
        self.steps = len(self.x) // self.program.batch_size


class FrozenBody(Loop):
    def prepare(self):
        self.model[:3].requires_grad_(False)


class FrozenStatistics(Loop):
    """From the middle on, BatchNorm's weights are trained in evaluation mode."""

    def train_round(self):
        self.model.train(self.round < self.program.rounds // 2)
        super().train_round()


class RecomputedStatistics(Loop):
    def train_round(self):
        super().train_round()
        update_bn([self.x], self.model)


class GradientMask(Loop):
    """Prunes half of the first layer in the middle, and masks those weights' gradients."""

    def prepare(self):
        self.weight = self.model[0].weight
        self.pruned = torch.zeros_like(self.weight, dtype=torch.bool)

    def train_round(self):
        if self.round == self.program.rounds // 2:
            self.pruned = self.weight.abs() < self.weight.abs().median()
            self.weight.data[self.pruned] = 0
            self.optimizer.state.clear()
        super().train_round()

    def backward(self, x, y):
        super().backward(x, y)
        self.weight.grad[self.pruned] = 0

    def scores(self):
        return super().scores() | {"zeros": percent(self.weight[self.pruned] == 0)}


class PrunedChannels(Loop):
    """Keeps one more channel at zero in each round."""

    def after_step(self):
        for parameter in self.norms[0].parameters():
            parameter[: self.round] = 0

    def scores(self):
        pruned = torch.cat([each[: self.round] for each in self.norms[0].parameters()])
        return super().scores() | {"zeros": percent(pruned == 0)}


class Slimming(Loop):
    """A penalty drives the weights of BatchNorm towards zero, to find channels to remove."""

    def loss(self, x, y):
        return super().loss(x, y) + 0.02 * sum(norm.weight.abs().sum() for norm in self.norms)

    def scores(self):
        weights = torch.cat([norm.weight for norm in self.norms])
        return super().scores() | {"shrinkage": 100 - percent(weights.abs())}


class ClampedWeights(Loop):
    def after_step(self):
        for parameter in self.model.parameters():
            parameter.clamp_(-0.5, 0.5)


class OwnAverage(Loop):
    def prepare(self):
        self.saved = AveragedModel(self.model, multi_avg_fn=get_ema_multi_avg_fn(0.95))

    def after_step(self):
        self.saved.update_parameters(self.model)


class AttachedAverage(OwnAverage):
    def prepare(self):
        super().prepare()
        self.attached = nn.ModuleList([self.model, self.saved])


class MeanTeacher(Loop):
    """The teacher follows the weights, and measures its own statistics."""

    def prepare(self):
        self.teacher = copy.deepcopy(self.model).requires_grad_(False)

    def loss(self, x, y):
        logits = self.model(x)
        return cross_entropy(logits, y) + mse_loss(logits, self.teacher(x))

    def after_step(self):
        for old, new in zip(self.teacher.parameters(), self.model.parameters(), strict=True):
            old.lerp_(new, 0.1)


class Proximal(Loop):
    mu = 0.1

    def train_round(self):
        self.start = copy.deepcopy(self.model.state_dict())
        super().train_round()

    def loss(self, x, y):
        return super().loss(x, y) + proximal_term(self.model, self.start, self.mu)


class StrongProximal(Proximal):
    mu = 1.0


class ClippedChange(Loop):
    limit = 0.5

    def train_round(self):
        start = copy.deepcopy(self.model.state_dict())
        super().train_round()
        for name, parameter in self.model.named_parameters():
            change = parameter.data - start[name]
            parameter.data.copy_(start[name] + change / max(1, change.norm() / self.limit))


class TightlyClippedChange(ClippedChange):
    limit = 0.2


class TinyChange(ClippedChange):
    limit = 0.04
