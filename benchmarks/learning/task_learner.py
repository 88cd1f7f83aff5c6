"""A peer of an experiment: it trains on its part of the data, and ranks its chunks."""

import random
from collections.abc import Callable
from typing import cast

import torch
from torch import nn

from benchmarks.learning.tasks import LearningTask, Optimizer, Samples
from p2pfl_torrent.config import ChunkSection, PeerConfig
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.learning.corrections.scaffold import Scaffold
from p2pfl_torrent.learning.demo.sgd import SGD
from p2pfl_torrent.learning.gradient_stats import GradientStats
from p2pfl_torrent.learning.proximal import proximal_term
from p2pfl_torrent.learning.state import describe, load_arrays, snapshot
from p2pfl_torrent.peer.member.importance_scorer import ImportanceScorer, choose_method
from simulation import MeasureChanges

ROTATIONS = ("rotation", "rotation in step")
SAMPLED = "fisher per sample"

Distort = Callable[[Arrays, Arrays], Arrays]
"""What a dishonest peer makes of (the weights at the round's start, the trained weights)."""


class TaskLearner:
    """Trains as in FedAvg, and ranks chunks with the real scorer.

    Args:
        index: of this peer, from 0, which also shifts its rotation.
        order: an ``importance_method``, one of ``ROTATIONS``, or ``SAMPLED``: Fisher information
            from per-sample gradients of all data, instead of mini-batches.
        model: shared by all learners of a run, which train one after the other.
        seconds: virtual time of the training of a round.
        proximal: mu of FedProx; 0 for none.
    """

    def __init__(
        self,
        task: LearningTask,
        model: nn.Module,
        layout: Layout,
        index: int,
        peers: int,
        *,
        order: str,
        seed: int,
        seconds: float,
        distort: Distort | None = None,
        proximal: float = 0.0,
    ) -> None:
        self._task = task
        self._model = model
        self._spec = describe(model)
        self._part: Samples = task.parts[index]
        self._place, self._peers = index, peers
        self._order = order
        self._generator = torch.Generator().manual_seed(1000 * seed + index)
        self._seconds = seconds
        self._distort = distort
        self._proximal = proximal
        self._round = 0
        self._start: Arrays | None = None
        self._stats = self._gradients()
        self._scorer: ImportanceScorer | None = None
        if order not in ROTATIONS:
            rng = random.Random(f"{seed} {index}")
            section = self._section()
            method = choose_method(section, None, self._stats)
            self._scorer = ImportanceScorer(section, method, layout, rng, self._stats)

    def _gradients(self) -> GradientStats:
        if self._order == SAMPLED:
            samples = (self._part.x, self._part.y)
            return GradientStats(self._model, loss=self._task.loss, samples=samples)
        return GradientStats(self._model)

    def _section(self) -> ChunkSection:
        method = "fisher" if self._order == SAMPLED else self._order
        return PeerConfig().with_values(chunk__importance_method=method).chunk

    def train(self, round: int, start: Arrays) -> tuple[Arrays, int]:
        """Train, and return (trained weights, number of samples)."""
        self._run(self._begin(round, start))
        return self._distorted(start, snapshot(self._model, self._spec)), len(self._part)

    def train_corrected(self, round: int, start: Arrays, own: Arrays | None) -> tuple[Arrays, int]:
        """Train with SCAFFOLD, whose control variates are passed in and out with the weights."""
        optimizer = self._begin(round, start)
        scaffold = Scaffold(self._model, cast("SGD", optimizer))  # which refuses any other
        scaffold.begin(start, own)
        self._run(optimizer)
        trained = {**snapshot(self._model, self._spec), **scaffold.controls()}
        return self._distorted(start, trained), len(self._part)

    def _begin(self, round: int, start: Arrays) -> Optimizer:
        self._round, self._start = round, start
        weights = {tensor.name: start[tensor.name] for tensor in self._spec.tensors}
        load_arrays(self._model, self._spec, weights)
        return self._task.optimizer(self._model.parameters())

    def _run(self, optimizer: Optimizer) -> None:
        begun = {name: each.detach().clone() for name, each in self._model.named_parameters()}
        for _ in range(self._task.epochs):
            order = torch.randperm(len(self._part), generator=self._generator)
            for batch in torch.split(order, self._task.batch_size):
                optimizer.zero_grad()
                loss = self._task.loss(self._model(self._part.x[batch]), self._part.y[batch])
                if self._proximal:
                    loss = loss + proximal_term(self._model, begun, self._proximal)
                loss.backward()  # type: ignore[no-untyped-call]
                self._stats.on_before_step()
                optimizer.step()

    def _distorted(self, start: Arrays, trained: Arrays) -> Arrays:
        return trained if self._distort is None else self._distort(start, trained)

    def ranks(self, layout: Layout, trained: Arrays, changes: MeasureChanges) -> list[int]:
        """Return the importance of each chunk as a rank; 0 is the least important."""
        chunks = len(layout.chunks)
        if self._order == "rotation in step":
            return list(range(chunks))
        if self._scorer is None:
            offset = self._place * chunks // self._peers
            return [(chunk + offset) % chunks for chunk in range(chunks)]

        def start() -> Arrays:
            assert self._start is not None
            return self._start

        return self._scorer.ranks(self._round, trained, changes, start)

    def training_seconds(self, round: int) -> float:
        """Return the virtual time of a round's training."""
        return self._seconds
