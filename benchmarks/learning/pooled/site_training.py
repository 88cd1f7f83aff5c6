"""Trains a task with the same loop on pooled data, at each site alone, or in a simulated swarm."""

import copy
from dataclasses import dataclass, replace
from typing import Literal

import torch
from torch import nn

from benchmarks.learning.pooled.site_loop import SiteLearner, SiteLoop
from benchmarks.learning.pooled.swarm_rounds import Fault, compute, simulate
from benchmarks.learning.pooled.task_definition import SiteTask, pool
from benchmarks.learning.scaled_links import devices
from benchmarks.learning.tasks import Samples
from benchmarks.noise import multiplier_for
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.learning.state import load_arrays, snapshot
from simulation import Link
from simulation.run_settings import configure

EPSILON = 8.0  # of a whole run with noise
TRAINING_SECONDS = 60.0  # of a round, on virtual time, in runs with a fault
TUNING_RATE = 0.3  # times the learning rate at which training began


@dataclass(frozen=True, slots=True)
class Method:
    """How a task is trained.

    Attributes:
        momentum: of ``nesterov``; 0 for ``fedavg``.
        rate: of ``nesterov``.
        longer: factor of the task's epochs.
        feature: layers on slow links; secure sums; half of the sites in each round; secure sums
            with noise; a site that is killed and restarts; one that leaves; or real peers.
        pooled_steps: each site takes as many steps as training on the pooled data does.
        corrected: with ``federate.drift_correction`` and ``chunk.norm_policy: restate``.
        restated: with ``chunk.norm_policy: auto`` alone, as by default.
        scaled: with ``federate.adam_correction``.
        round_steps: about so many steps in a round, instead of a fixed number of ``rounds``.
        least_rounds: with ``round_steps``, the fewest rounds.
        divided: the steps are divided by the number of sites, also those of pooled training.
    """

    kind: Literal["swarm", "pooled", "alone"] = "swarm"
    rounds: int = 10
    momentum: float = 0.0
    rate: float = 1.0
    longer: int = 1
    feature: Literal[
        "", "layers", "secure sums", "sampling", "noise", "kill", "leaves", "fleet"
    ] = ""
    pooled_steps: bool = False
    corrected: bool = False
    restated: bool = False
    round_steps: int = 0
    least_rounds: int = 1
    divided: bool = False
    scaled: bool = False

    def __str__(self) -> str:
        rule = f"nesterov {self.momentum}" if self.momentum else "fedavg"
        rounds = f"every {self.round_steps} steps" if self.round_steps else f"{self.rounds} rounds"
        parts = (
            f"{rounds}, {rule}" if self.kind == "swarm" else self.kind,
            f"at least {self.least_rounds} rounds" if self.least_rounds > 1 else "",
            f"rate {self.rate:g}" if self.rate != 1 else "",
            "corrected" if self.corrected else "",
            "restated" if self.restated else "",
            "scaled" if self.scaled else "",
            "pooled steps" if self.pooled_steps else "",
            "divided" if self.divided else "",
            f"{self.longer} x epochs" if self.longer > 1 else "",
            self.feature,
        )
        return ", ".join(filter(None, parts))

    def length(self, task: SiteTask, data: Samples) -> int:
        """Return the samples in all batches of a site that has this data."""
        epoch = sum(map(len, task.train)) if self.pooled_steps else len(data)
        divisor = len(task.train) if self.divided else 1
        return task.epochs * self.longer * epoch // divisor

    def with_rounds_for(self, task: SiteTask) -> Method:
        """Return this method with the ``rounds`` that ``round_steps`` gives at the largest site."""
        if not self.round_steps:
            return self
        steps = self.length(task, max(task.train, key=len)) // task.batch_size
        return replace(self, rounds=max(self.least_rounds, round(steps / self.round_steps)))

    def settings(self) -> dict[str, object]:
        """Return the configuration keys of the outer step and the corrections."""
        keys: dict[str, object] = {}
        if self.momentum:
            keys |= {"federate.aggregator": "nesterov", "federate.server_beta1": self.momentum}
            keys["federate.server_lr"] = self.rate
        if self.restated:
            keys["chunk.norm_policy"] = "auto"
        if self.scaled:
            keys["federate.adam_correction"] = "on"
        if self.corrected:
            keys |= {"federate.drift_correction": "on", "chunk.norm_policy": "restate"}
        return keys

    def config(self, sites: int, seed: int) -> PeerConfig:
        """Return the configuration of a swarm without sockets."""
        keys = self.settings() | {
            "swarm.seed": seed,
            "federate.client_num": sites,
            "federate.total_round_num": self.rounds,
            "federate.mode": "reduce",
            "chunk.num_chunks": 1,  # in a model this small, more would add much to a layer's bytes
        }
        keys.setdefault("chunk.norm_policy", "average")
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


def train(task: SiteTask, method: Method, seed: int) -> list[nn.Module]:
    """Return the model that each site ends with."""
    torch.manual_seed(seed)  # for dropout and a generator's inputs
    method = method.with_rounds_for(task)

    def loop(data: Samples, rounds: int = 1) -> SiteLoop:
        return SiteLoop(task, data, method.length(task, data), seed, rounds)

    if method.kind == "pooled":
        return [loop(pool(task.train)).run()] * len(task.train)
    if method.kind == "alone":
        return [loop(data).run() for data in task.train]
    config = method.config(len(task.train), seed)
    loops = [loop(data, method.rounds) for data in task.train]
    has_fault = method.feature in ("kill", "leaves")
    sites = [SiteLearner(each, config, TRAINING_SECONDS if has_fault else 0) for each in loops]
    model = copy.deepcopy(task.model)
    spec = loops[0].spec
    swarm = config, spec, snapshot(model, spec), sites
    if has_fault:
        fault = Fault(site=1, round=method.rounds // 2 + 1, restarts=method.feature == "kill")
        final = simulate(*swarm, [Link(1e8, 1e8)] * len(sites), fault)
    elif method.feature == "layers":
        final = simulate(*swarm, devices(len(sites), spec.nbytes))
    else:
        final = compute(*swarm)
    load_arrays(model, spec, final)
    return [model] * len(sites)


def tune(task: SiteTask, model: nn.Module, data: Samples, seed: int) -> nn.Module:
    """Return a copy of the model after one more epoch on a site's own data."""
    loop = SiteLoop(task, data, len(data), seed)
    loop.model.load_state_dict(model.state_dict())
    return loop.run(rate=TUNING_RATE)
