"""Trains a task with the same loop on pooled data, at each site alone, or in a simulated swarm."""

from __future__ import annotations

import copy
import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

import torch
from torch import nn
from torch.nn import functional

from benchmarks.learning.pooled.site_tasks import SiteTask, pool
from benchmarks.learning.pooled.swarm_rounds import compute, simulate
from benchmarks.learning.tasks import Samples
from benchmarks.learning.uneven_links import devices
from benchmarks.noise import multiplier_for
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.learning.state import describe, load_arrays, snapshot
from p2pfl_torrent.simulation import LastDelivered
from p2pfl_torrent.simulation.run_settings import configure

EPSILON = 8.0  # of a whole run with noise
TUNING_RATE = 0.3  # times the learning rate at which training began


@dataclass(frozen=True, slots=True)
class Method:
    """How a task is trained.

    Attributes:
        momentum: of ``nesterov``; 0 for ``fedavg``.
        rate: of ``nesterov``.
        longer: factor of the task's epochs.
        feature: layers on slow links, secure sums, half of the sites in each round, or secure sums
            with noise.
    """

    kind: Literal["swarm", "pooled", "alone"] = "swarm"
    rounds: int = 10
    momentum: float = 0.0
    rate: float = 1.0
    longer: int = 1
    feature: Literal["", "layers", "secure sums", "sampling", "noise"] = ""

    def __str__(self) -> str:
        rule = f"nesterov {self.momentum}" if self.momentum else "fedavg"
        name = f"{self.rounds} rounds, {rule}" if self.kind == "swarm" else self.kind
        rate = f"rate {self.rate:g}" if self.rate != 1 else ""
        longer = f"{self.longer} x epochs" if self.longer > 1 else ""
        return ", ".join(filter(None, (name, rate, longer, self.feature)))

    def config(self, sites: int, seed: int) -> PeerConfig:
        """Return the swarm's configuration."""
        keys: dict[str, object] = {
            "swarm.seed": seed,
            "federate.client_num": sites,
            "federate.total_round_num": self.rounds,
            "federate.mode": "reduce",
            "chunk.num_chunks": 1,  # in a model this small, more would add much to a layer's bytes
        }
        if self.momentum:
            keys |= {"federate.aggregator": "nesterov", "federate.server_beta1": self.momentum}
            keys["federate.server_lr"] = self.rate
        if self.feature == "layers":
            keys["chunk.compression"] = "progressive"
        if self.feature == "sampling":
            keys["federate.sample"] = 0.5
        if self.feature in ("secure sums", "noise"):
            keys |= {"federate.secure_sums": True, "federate.secure_absent": 0}
            keys["security.allow"] = [f"peer-{index}" for index in range(sites)]
        if self.feature == "noise":
            keys["privacy.clip_norm"] = 3 / self.rounds  # shorter rounds make smaller changes
            keys["privacy.noise_multiplier"] = multiplier_for(EPSILON, self.rounds)
        return configure(keys)


class SiteLoop:
    """A site's loop with a cosine schedule. As with ``attach``, its optimizer outlives a round.

    A site with fewer batches than rounds makes its batches smaller.
    """

    def __init__(
        self, task: SiteTask, data: Samples, epochs: int, seed: int, rounds: int = 1
    ) -> None:
        self.model = copy.deepcopy(task.model)
        self._spec = describe(self.model)
        self._data, self._rounds = data, rounds
        self._optimizer = task.optimizer(self.model.parameters())
        rng = torch.Generator().manual_seed(seed)
        order = torch.cat([torch.randperm(len(data), generator=rng) for _ in range(epochs)])
        self.steps = max(rounds, len(order) // task.batch_size)
        self._batches = order.tensor_split(self.steps)

    def run(self, steps: Iterable[int] | None = None, rate: float = 1.0) -> nn.Module:
        """Take these steps, or all, at ``rate`` times the learning rate. Return the model."""
        optimizer, data = self._optimizer, self._data
        for step in range(self.steps) if steps is None else steps:
            decay, batch = (1 + math.cos(math.pi * step / self.steps)) / 2, self._batches[step]
            optimizer.param_groups[0]["lr"] = rate * decay * optimizer.defaults["lr"]
            optimizer.zero_grad()
            functional.cross_entropy(self.model(data.x[batch]), data.y[batch]).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
        return self.model

    def train(self, round: int, start: Arrays) -> tuple[Arrays, int]:
        """Take a round's steps, and return the weights and the number of samples."""
        load_arrays(self.model, self._spec, start)
        self.run(range(*(self.steps * each // self._rounds for each in (round - 1, round))))
        return snapshot(self.model, self._spec), len(self._data)

    def ranks(self, layout: Layout, trained: Arrays, last: LastDelivered) -> list[int]:
        """Return any order of the chunks, since no deadline cuts a round short."""
        return list(range(len(layout.chunks)))

    def training_seconds(self, round: int) -> float:
        """Return 0, so that a round takes only the time of its exchange."""
        return 0.0


def train(task: SiteTask, method: Method, seed: int) -> list[nn.Module]:
    """Return the model that each site ends with."""
    epochs = task.epochs * method.longer
    if method.kind == "pooled":
        return [SiteLoop(task, pool(task.train), epochs, seed).run()] * len(task.train)
    if method.kind == "alone":
        return [SiteLoop(task, data, epochs, seed).run() for data in task.train]
    loops = [SiteLoop(task, data, epochs, seed, method.rounds) for data in task.train]
    model, spec = loops[0].model, describe(task.model)
    swarm = method.config(len(loops), seed), spec, snapshot(model, spec), loops
    if method.feature == "layers":
        load_arrays(model, spec, simulate(*swarm, devices(len(loops), spec.nbytes)))
    else:
        load_arrays(model, spec, compute(*swarm))
    return [model] * len(loops)


def tune(task: SiteTask, model: nn.Module, data: Samples, seed: int) -> nn.Module:
    """Return a copy of the model after one more epoch on a site's own data."""
    loop = SiteLoop(task, data, 1, seed)
    loop.model.load_state_dict(model.state_dict())
    return loop.run(rate=TUNING_RATE)


def accuracy(model: nn.Module, data: Samples) -> float:
    """Return the percentage of correct answers."""
    with torch.no_grad():
        return round(100 * float((model.eval()(data.x).argmax(1) == data.y).double().mean()), 2)
