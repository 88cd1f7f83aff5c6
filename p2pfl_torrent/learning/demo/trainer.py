"""Deterministic local training by mini-batch SGD, and evaluation."""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.learning.corrections.scaffold import Scaffold
from p2pfl_torrent.learning.demo.datasets import Dataset
from p2pfl_torrent.learning.demo.recipes import OnMerge
from p2pfl_torrent.learning.demo.sgd import SGD
from p2pfl_torrent.learning.gradient_stats import GradientStats
from p2pfl_torrent.learning.gradient_sums import widest_float

OnBatch = Callable[[int, int, float], None]
"""Called after each batch with (batches done, total batches, loss of this batch)."""

STATISTICS_SAMPLES = 1024  # maximum number of samples for gradient statistics
EVALUATION_BATCH = 512  # bounds the memory for activations


@dataclass(frozen=True, slots=True)
class TrainResult:
    """The result of `Trainer.train`.

    Attributes:
        loss: mean cross-entropy over the samples of the last epoch, in nats, without the proximal
            term. It is not finite if the training diverged.
        samples: size of the training set, which is the update's weight in FedAvg.
        batches: number of steps over all epochs.
        seconds: wall-clock time.
    """

    loss: float
    samples: int
    batches: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Evaluation:
    """Mean cross-entropy in nats, and share of correct answers (0 to 1), over `samples` samples."""

    loss: float
    accuracy: float
    samples: int


class Trainer:
    """Trains one model on one data set, round after round.

    Equal seeds, data, start weights and thread counts give equal weights. The model's own random
    numbers, as for dropout, do not change torch's global random state.

    Args:
        model: outputs [n, classes] logits; moved to `device` and trained in place.
        batch_size: upper bound. Batches of an epoch have nearly equal size, because a very small
            last one would disturb batch norm.
        seed: for shuffling and for the model's own random numbers.
        proximal: FedProx' mu (Li et al., MLSys 2020): adds mu/2 * ||w - w0||^2 to the loss, where
            w0 are the weights at the start of each `train`. 0 is FedAvg.
        on_merge: whether `weights_replaced` keeps or resets the momentum.

    Raises:
        ConfigError: the data set is empty, a number is out of range, or the device does not exist.
    """

    def __init__(
        self,
        model: nn.Module,
        dataset: Dataset,
        *,
        batch_size: int,
        lr: float,
        momentum: float = 0.0,
        seed: int = 0,
        device: str | torch.device = "cpu",
        proximal: float = 0.0,
        on_merge: OnMerge = "keep",
    ) -> None:
        _check(dataset, batch_size, lr, momentum, proximal, on_merge)
        self._device = check_device(device)
        self.model = model.to(self._device)
        self.dataset = dataset
        self.batch_size = batch_size
        self.proximal = proximal
        self.on_merge = on_merge
        self._optimizer = SGD(model.parameters(), lr=lr, momentum=momentum)
        self._generator = torch.Generator().manual_seed(seed)
        self._x = torch.from_numpy(dataset.x).to(self._device)
        self._y = torch.from_numpy(dataset.y).to(self._device)

    @property
    def batches_per_epoch(self) -> int:
        """Number of steps per epoch."""
        return math.ceil(len(self.dataset) / self.batch_size)

    def train(
        self,
        epochs: int,
        on_batch: OnBatch | None = None,
        is_due: Callable[[], bool] = lambda: False,
    ) -> TrainResult:
        """Train in place for this many epochs, or until `is_due`. The model stays in train mode.

        An exception in `on_batch` stops the training between two batches and propagates.
        """
        if epochs < 1:
            raise ConfigError(f"epochs must be at least 1, got {epochs}.")
        start = time.perf_counter()
        total = epochs * self.batches_per_epoch
        weights = self.model.parameters() if self.proximal else ()
        start_weights = [parameter.detach().clone() for parameter in weights]
        done = 0
        loss = 0.0
        self.model.train()
        with self._seeded():
            for _ in range(epochs):
                weighted = torch.zeros((), dtype=widest_float(self._device), device=self._device)
                rows = 0
                for x, y in self._shuffled():
                    batch_loss = self._step(x, y, start_weights)
                    weighted += batch_loss * len(y)
                    rows += len(y)
                    done += 1
                    if on_batch is not None:
                        on_batch(done, total, batch_loss.item())
                    if is_due():
                        break
                loss = weighted.item() / rows
                if is_due():
                    break
        return TrainResult(loss, len(self.dataset), done, time.perf_counter() - start)

    def evaluate(self, dataset: Dataset) -> Evaluation:
        """Evaluate the current model."""
        return evaluate(self.model, dataset)

    def weights_replaced(self) -> None:
        """Apply `on_merge` after an aggregate has replaced the model's weights."""
        if self.on_merge == "reset":
            self._optimizer.reset()

    @property
    def optimizer(self) -> SGD:
        """The optimizer, which stays the same in all rounds."""
        return self._optimizer

    def gradient_stats(self, *, with_samples: bool) -> GradientStats:
        """Return gradient statistics of this training, for importance by gradients.

        Args:
            with_samples: also pass some of the data, for gradients apart from the training.
        """
        if not with_samples:
            return GradientStats(self.model, self._optimizer)
        generator = torch.Generator().manual_seed(len(self.dataset))  # data may be sorted by label
        some = torch.randperm(len(self.dataset), generator=generator)[:STATISTICS_SAMPLES]
        some = some.to(self._device)
        samples = to_float_images(self._x[some]), self._y[some]
        loss = functional.cross_entropy
        return GradientStats(self.model, self._optimizer, loss=loss, samples=samples)

    def scaffold(self) -> Scaffold:
        """Return control variates of this training, for ``Peer(..., controls=...)``.

        Raises:
            ConfigError: the optimizer has momentum.
        """
        return Scaffold(self.model, self._optimizer)

    def batches(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield the training set in its own order, to recompute running statistics."""
        order = torch.arange(len(self.dataset))
        return self._cut(order)

    def _step(
        self, x: torch.Tensor, y: torch.Tensor, start_weights: list[torch.Tensor]
    ) -> torch.Tensor:
        self._optimizer.zero_grad()
        loss = functional.cross_entropy(self.model(x), y)
        loss.backward()  # type: ignore[no-untyped-call]
        if self.proximal:
            for parameter, start_weight in zip(self.model.parameters(), start_weights, strict=True):
                if parameter.grad is not None:
                    parameter.grad.add_(parameter.detach() - start_weight, alpha=self.proximal)
        self._optimizer.step()
        return loss.detach()

    def _shuffled(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        return self._cut(torch.randperm(len(self.dataset), generator=self._generator))

    def _cut(self, order: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        for indices in order.to(self._device).tensor_split(self.batches_per_epoch):
            yield to_float_images(self._x[indices]), self._y[indices]

    @contextmanager
    def _seeded(self) -> Iterator[None]:
        """Seed the model's own random numbers, and restore torch's global state afterwards."""
        seed = int(torch.randint(2**62, (), generator=self._generator))
        cuda = [self._device] if self._device.type == "cuda" else []
        with torch.random.fork_rng(devices=cuda):
            torch.default_generator.manual_seed(seed)
            if cuda:
                with torch.cuda.device(self._device):
                    torch.cuda.manual_seed(seed)
            yield


def to_float_images(images: torch.Tensor) -> torch.Tensor:
    """Convert images to float: uint8 pixels are divided by 255, other values are kept."""
    return images.float().div_(255) if images.dtype == torch.uint8 else images


def set_threads(count: int) -> None:
    """Set how many threads torch uses in this process."""
    torch.set_num_threads(count)


def cuda_device(memory_fraction: float) -> str | None:
    """Return the GPU that torch finds, or None. Call this before the GPU is used.

    Args:
        memory_fraction: share of the GPU's memory that this process may allocate: above 0, up to 1.
    """
    if not torch.cuda.is_available():
        return None
    if memory_fraction < 1:
        torch.cuda.set_per_process_memory_fraction(memory_fraction)
    return "cuda"


@torch.no_grad()
def evaluate(model: nn.Module, dataset: Dataset, batch_size: int = EVALUATION_BATCH) -> Evaluation:
    """Evaluate a model on the device of its weights. Its train or eval modes do not change.

    Raises:
        ConfigError: the data set is empty.
    """
    if not len(dataset):
        raise ConfigError("Cannot evaluate on an empty data set.")
    device = next((parameter.device for parameter in model.parameters()), torch.device("cpu"))
    loss = 0.0
    right = 0
    modes = [(module, module.training) for module in model.modules()]
    model.eval()
    try:
        for start in range(0, len(dataset), batch_size):
            x = to_float_images(torch.from_numpy(dataset.x[start : start + batch_size]).to(device))
            y = torch.from_numpy(dataset.y[start : start + batch_size]).to(device)
            logits = model(x)
            loss += functional.cross_entropy(logits, y, reduction="sum").item()
            right += int((logits.argmax(dim=1) == y).sum())
    finally:
        for module, training in modes:
            module.training = training
    return Evaluation(loss / len(dataset), right / len(dataset), len(dataset))


def check_device(device: str | torch.device) -> torch.device:
    """Return the device; ConfigError if it cannot be used here."""
    try:
        torch.empty(1, device=device)
        return torch.device(device)
    except (RuntimeError, AssertionError, NotImplementedError) as error:
        # Without CUDA support, torch raises AssertionError; without a GPU or MPS, the others.
        reason = str(error).partition("\n")[0]
        raise ConfigError(
            f"Device {str(device)!r} cannot be used here ({reason}): use 'cpu'."
        ) from error


def _check(
    dataset: Dataset,
    batch_size: int,
    lr: float,
    momentum: float,
    proximal: float,
    on_merge: str,
) -> None:
    if not len(dataset):
        raise ConfigError("Cannot train on an empty data set.")
    if batch_size < 1:
        raise ConfigError(f"batch_size must be at least 1, got {batch_size}.")
    if not (np.isfinite(lr) and lr > 0):
        raise ConfigError(f"lr must be above 0, got {lr}.")
    if not 0 <= momentum < 1:
        raise ConfigError(f"momentum must lie in 0..1 (below 1), got {momentum}.")
    if not (np.isfinite(proximal) and proximal >= 0):
        raise ConfigError(f"proximal must be at least 0, got {proximal}.")
    if on_merge not in ("keep", "reset"):
        raise ConfigError(f"on_merge must be keep or reset, got {on_merge!r}.")
