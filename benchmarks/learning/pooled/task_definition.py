"""What a task consists of, and helpers that divide its data among sites."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.learning.tasks import Samples

MakeOptimizer = Callable[[Iterable[Tensor]], torch.optim.Optimizer]
Parts = tuple[list[Samples], list[Samples]]
"""Each site's training samples, and each site's test samples."""


def cross_entropy(model: nn.Module, batch: Samples) -> Iterator[Tensor]:
    """Yield the only loss of a model whose logits have the classes in their second dimension."""
    yield functional.cross_entropy(model(batch.x), batch.y)


def predict(model: nn.Module, x: Tensor) -> Tensor:
    """Return the most likely classes."""
    return torch.cat([model(batch).argmax(1) for batch in torch.split(x, 250)])


def accuracy(model: nn.Module, data: Samples) -> float:
    """Return the percentage of correct answers."""
    return 100 * float((predict(model, data.x) == data.y).double().mean())


@dataclass(frozen=True, slots=True, eq=False)
class SiteTask:
    """A task whose ``train`` and ``test`` have an entry for each site. Runs copy ``model``.

    Attributes:
        networks: the names of the submodules that have an optimizer each.
        losses: yields a loss for each network, whose optimizer steps before the next is computed.
        has_schedule: the learning rate follows a cosine; otherwise it is constant.
    """

    train: Sequence[Samples]
    test: Sequence[Samples]
    model: nn.Module
    optimizer: MakeOptimizer
    epochs: int
    batch_size: int
    metric: Callable[[nn.Module, Samples], float] = accuracy
    networks: Sequence[str] = ("",)
    losses: Callable[[nn.Module, Samples], Iterator[Tensor]] = cross_entropy
    has_schedule: bool = True

    def score(self, model: nn.Module, data: Samples) -> float:
        """Put the model into evaluation mode, and return its metric on this data."""
        with torch.no_grad():
            return round(self.metric(model.eval(), data), 2)


def adamw(rate: float) -> MakeOptimizer:
    """Return a factory for AdamW with this learning rate."""
    return partial(torch.optim.AdamW, lr=rate, fused=True)


def pool(parts: Sequence[Samples]) -> Samples:
    """Return all sites' samples together."""
    return Samples(torch.cat([part.x for part in parts]), torch.cat([part.y for part in parts]))


def select(samples: Samples, rows: Tensor | slice | npt.NDArray[Any]) -> Samples:
    """Return the samples that a mask, a slice or indices name."""
    return Samples(samples.x[rows], samples.y[rows])


def share_out(sizes: Sequence[int], total: int) -> list[int]:
    """Return counts in the proportions of ``sizes``, whose sum is about ``total``."""
    return [round(total * size / sum(sizes)) for size in sizes]


def by_site(samples: Samples, sites: Tensor, is_test: Tensor) -> Parts:
    """Divide samples by each one's site, and by whether it is for testing."""
    masks = [sites == site for site in range(int(sites.max()) + 1)]
    train = [select(samples, mask & ~is_test) for mask in masks]
    return train, [select(samples, mask & is_test) for mask in masks]


def by_label(
    samples: Samples,
    counts: Sequence[int],
    tested: int,
    rng: np.random.Generator,
    concentration: float = 0.3,
) -> Parts:
    """Draw each site's digits. Its mix of labels is from a Dirichlet distribution."""
    train = []
    test = []
    is_free = np.ones(len(samples), bool)
    for count in counts:
        odds = (rng.dirichlet([concentration] * 10) + 1e-4)[samples.y.numpy()] * is_free
        drawn = rng.choice(len(samples), count + tested, replace=False, p=odds / odds.sum())
        rng.shuffle(drawn)
        is_free[drawn] = False
        train.append(select(samples, drawn[:count]))
        test.append(select(samples, drawn[count:]))
    return train, test


def stored(data: Path, name: str, compute: Callable[[], dict[str, Tensor]]) -> dict[str, Tensor]:
    """Return tensors that are computed once, and kept in the folder ``prepared`` of the data."""
    path = data / "prepared" / f"{name}.safetensors"
    if not path.exists():
        # A task's random numbers must not depend on whether the file exists.
        with torch.random.fork_rng(devices=[]), torch.no_grad():
            tensors = {key: value.contiguous() for key, value in compute().items()}
        path.parent.mkdir(exist_ok=True)
        unfinished = path.with_suffix(".partial")
        save_file(tensors, unfinished)
        unfinished.replace(path)
    return load_file(path)
