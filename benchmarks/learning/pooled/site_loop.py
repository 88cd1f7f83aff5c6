"""A site's training loop, and its rounds in a swarm without sockets."""

import copy
import math
from collections.abc import Iterable

import torch
from torch import nn

from benchmarks.learning.pooled.task_definition import SiteTask, select
from benchmarks.learning.tasks import Samples
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.open_keys import NORM_KEY
from p2pfl_torrent.config.stages import ADAM_KEY, is_demanded, is_in_force
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.learning.corrections.corrected_steps import CorrectedSteps
from p2pfl_torrent.learning.corrections.round_corrections import Corrections
from p2pfl_torrent.learning.state import describe, load_arrays, snapshot
from simulation import MeasureChanges


class SiteLoop:
    """A site's training loop. As with ``attach``, its optimizers outlive a round.

    A site with fewer batches than rounds makes its batches smaller.

    Args:
        length: the samples in all of its batches together.
    """

    def __init__(
        self, task: SiteTask, data: Samples, length: int, seed: int, rounds: int = 1
    ) -> None:
        self._task = task
        self.data = data
        frozen = [name for name, each in task.model.named_parameters() if not each.requires_grad]
        self.spec = describe(task.model, frozen=frozen)
        rng = torch.Generator().manual_seed(seed)
        epochs = [torch.randperm(len(data), generator=rng) for _ in range(0, length, len(data))]
        self.steps = max(rounds, length // task.batch_size)
        self._batches = torch.cat(epochs)[:length].tensor_split(self.steps)
        self.reset()

    def reset(self) -> None:
        """Create the model and the optimizers, as a new process does."""
        self.model = copy.deepcopy(self._task.model).train()
        self.optimizers = [
            self._task.optimizer(each for each in network.parameters() if each.requires_grad)
            for network in map(self.model.get_submodule, self._task.networks)
        ]

    def run(self, steps: Iterable[int] | None = None, rate: float = 1.0) -> nn.Module:
        """Take these steps, or all, at ``rate`` times the learning rate. Return the model."""
        task = self._task
        for step in range(self.steps) if steps is None else steps:
            decay = (1 + math.cos(math.pi * step / self.steps)) / 2 if task.has_schedule else 1
            losses = task.losses(self.model, select(self.data, self._batches[step]))
            for optimizer, loss in zip(self.optimizers, losses, strict=True):
                optimizer.param_groups[0]["lr"] = rate * decay * optimizer.defaults["lr"]
                optimizer.zero_grad()
                loss.backward()  # type: ignore[no-untyped-call]
                optimizer.step()
        return self.model


class SiteLearner:
    """Divides a loop into rounds, with the corrections that the configuration asks for.

    Args:
        seconds: the virtual time that a round's training takes.
    """

    def __init__(self, loop: SiteLoop, config: PeerConfig, seconds: float = 0.0) -> None:
        self._loop = loop
        self._config = config
        self._seconds = seconds
        self.restart()

    def restart(self) -> None:
        """Forget all that a process has in memory, such as the optimizers' moments."""
        loop = self._loop
        loop.reset()
        self._corrections = Corrections(
            loop.model,
            loop.spec,
            CorrectedSteps(loop.model, loop.optimizers),
            corrects_drift=self._config.federate.drift_correction == "on",
            restates_norms=is_in_force(self._config, NORM_KEY),
            measures_adam=is_in_force(self._config, ADAM_KEY),
            stops_if_undone=not is_demanded(self._config, NORM_KEY),
        )

    def train(self, round: int, start: Arrays) -> tuple[Arrays, int]:
        """Take a round's steps, and return the update and the number of samples."""
        loop = self._loop
        load_arrays(loop.model, loop.spec, {t.name: start[t.name] for t in loop.spec.tensors})
        self._corrections.begin(start)
        loop.run(self.steps_of(round))
        return self._corrections.complete(snapshot(loop.model, loop.spec)), len(loop.data)

    def steps_of(self, round: int) -> range:
        """Return the loop's steps that this site takes in a round."""
        steps = self._loop.steps
        rounds = self._config.federate.total_round_num
        return range(steps * (round - 1) // rounds, steps * round // rounds)

    def ranks(self, layout: Layout, trained: Arrays, changes: MeasureChanges) -> list[int]:
        """Return any order of the chunks, since no deadline cuts a round short."""
        return list(range(len(layout.chunks)))

    def training_seconds(self, round: int) -> float:
        """Return the virtual time that a round's training takes."""
        return self._seconds
