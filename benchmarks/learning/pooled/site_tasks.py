"""The tasks: each site's training and test data, a model, and the settings of its training loop."""

from __future__ import annotations

import runpy
import sysconfig
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.learning import resnet
from benchmarks.learning.tasks import Samples
from p2pfl_torrent.learning.datasets import load_dataset

EQUAL = (1, 1, 1, 1, 1, 1)
UNEQUAL = (9930, 3163, 2691, 1807, 655, 351)  # the sizes of FLamby's six skin centres
PACKAGES = ("asyncio", "email", "pydoc_data", "xml", "unittest", "logging")
CONTEXT = 8  # characters from which the next one is predicted
PASSAGE = 108  # characters that are all training text or all test text
STUDY = Path(__file__).parents[3] / "examples" / "study.py"


@dataclass(frozen=True, slots=True, eq=False)
class SiteTask:
    """A task whose ``train`` and ``test`` have an entry for each site. Runs copy ``model``."""

    train: Sequence[Samples]
    test: Sequence[Samples]
    model: nn.Module
    optimizer: Callable[[Iterable[Tensor]], torch.optim.Optimizer]
    epochs: int
    batch_size: int


def images(sizes: Sequence[int], data: Path, rng: np.random.Generator) -> SiteTask:
    """Return MNIST at 14 by 14 pixels, for a CNN with BatchNorm."""
    digits = _mnist(data)
    small = Samples(functional.avg_pool2d(digits.x / 255, 2), digits.y)
    model = nn.Sequential(
        *(nn.Conv2d(1, 12, 3, 2, 1), nn.BatchNorm2d(12), nn.ReLU()),
        *(nn.Conv2d(12, 24, 3, 2, 1), nn.BatchNorm2d(24), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(384, 10)),
    )
    optimizer = partial(torch.optim.SGD, lr=0.02, momentum=0.9, fused=True)
    return SiteTask(*_by_label(small, _counts(sizes, 6000), 1000, rng), model, optimizer, 6, 32)


def text(sizes: Sequence[int], data: Path, rng: np.random.Generator) -> SiteTask:
    """Return the next character of Python's library, of which each site has another package."""
    train, test = [], []
    for package, count in zip(PACKAGES, _counts(sizes, 600), strict=True):
        files = sorted(Path(sysconfig.get_path("stdlib"), package).rglob("*.py"))
        source = b" ".join(word for file in files for word in file.read_bytes().split())
        passages = torch.tensor(list(source[:100_000])).clamp(max=127).unfold(0, PASSAGE, PASSAGE)
        passages = passages[rng.permutation(len(passages))]
        train.append(_windows(passages[:count]))
        test.append(_windows(passages[count : count + 100]))
    model = nn.Sequential(
        *(nn.Embedding(128, 12), nn.Flatten(), nn.Linear(12 * CONTEXT, 96)),
        *(nn.LayerNorm(96), nn.ReLU(), nn.Linear(96, 128)),
    )
    return SiteTask(train, test, model, partial(torch.optim.AdamW, lr=5e-3, fused=True), 3, 96)


def pretrained(sizes: Sequence[int], data: Path, rng: np.random.Generator) -> SiteTask:
    """Return MNIST for ImageNet's ResNet-18, with LoRA in its last block and a new last layer."""
    features, block = _before_last_block(data)
    train, test = _by_label(features, _counts(sizes, 2400), 400, rng)
    optimizer = partial(torch.optim.AdamW, lr=3e-3, fused=True)
    return SiteTask(train, test, AdaptedBlock(block), optimizer, 5, 16)


def heart(data: Path, rng: np.random.Generator) -> SiteTask:
    """Return four hospitals' records for logistic regression, normalised by pooled statistics."""
    study = runpy.run_path(str(STUDY))
    train, test = [], []
    for hospital in study["HOSPITALS"]:
        table = study["read_hospital"](data / f"processed.{hospital}.data")
        rows = torch.tensor(rng.permutation(table.to_numpy()), dtype=torch.float32)
        x, y, count = rows[:, :-1], (rows[:, -1] > 0).long(), round(0.66 * len(rows))
        train.append(Samples(x[:count], y[:count]))
        test.append(Samples(x[count:], y[count:]))
    deviation, mean = torch.std_mean(pool(train).x, dim=0)
    for part in (*train, *test):
        part.x.sub_(mean).div_(deviation)
    return SiteTask(train, test, nn.Linear(len(mean), 2), partial(torch.optim.SGD, lr=0.02), 20, 8)


TASKS: dict[str, Callable[[Path, np.random.Generator], SiteTask]] = {
    "images": partial(images, EQUAL),
    "images-unequal": partial(images, UNEQUAL),
    "text": partial(text, EQUAL),
    "text-unequal": partial(text, UNEQUAL),
    "pretrained": partial(pretrained, EQUAL),
    "pretrained-unequal": partial(pretrained, UNEQUAL),
    "heart": heart,
}


@cache
def load_task(name: str, data: Path, seed: int) -> SiteTask:
    """Return a task whose samples and start weights are drawn with this seed."""
    torch.manual_seed(seed)
    return TASKS[name](data, np.random.default_rng(seed))


def pool(parts: Sequence[Samples]) -> Samples:
    """Return all sites' samples together."""
    return Samples(torch.cat([part.x for part in parts]), torch.cat([part.y for part in parts]))


class AdaptedLayer(nn.Module):
    """A frozen convolution and its BatchNorm, with LoRA, for inputs of one pixel.

    Only the centre of the kernel meets that pixel. The frozen weights are not in the state dict.
    """

    def __init__(self, conv: nn.Conv2d, norm: nn.BatchNorm2d, rank: int = 4) -> None:
        super().__init__()
        fused = nn.utils.fuse_conv_bn_eval(conv, norm).requires_grad_(False)
        weight = fused.weight[:, :, 1, 1].contiguous()
        self.frozen = partial(functional.linear, weight=weight, bias=fused.bias)
        self.down = nn.Parameter(torch.randn(conv.in_channels, rank) / conv.in_channels**0.5)
        self.up = nn.Parameter(torch.zeros(rank, conv.out_channels))

    def forward(self, x: Tensor) -> Tensor:
        """float32 [n, inputs] -> [n, outputs]."""
        return self.frozen(x) + x @ self.down @ self.up


class AdaptedBlock(nn.Module):
    """The last block of ResNet-18 with LoRA, and a new last layer."""

    def __init__(self, block: resnet.ResidualBlock) -> None:
        super().__init__()
        self.first = AdaptedLayer(block.conv1, block.bn1)
        self.second = AdaptedLayer(block.conv2, block.bn2)
        self.head = nn.Linear(block.conv2.out_channels, 10)

    def forward(self, x: Tensor) -> Tensor:
        """float32 [n, 512] -> logits [n, 10]."""
        return self.head((x + self.second(self.first(x).relu())).relu())  # type: ignore[no-any-return]


@cache
def _mnist(data: Path) -> Samples:
    train, _ = load_dataset("mnist", data)
    return Samples(torch.tensor(train.x), torch.tensor(train.y))


@cache
def _before_last_block(data: Path, count: int = 12_000) -> tuple[Samples, resnet.ResidualBlock]:
    """Return the output of the frozen lower layers for some digits, and the block that follows."""
    with torch.random.fork_rng(devices=[]):  # a task must not depend on whether this is cached
        model = resnet.pretrained(10, seed=0).eval()
    block = model.get_submodule("layer4.1")
    assert isinstance(block, resnet.ResidualBlock)
    model.get_submodule("layer4").add_module("1", nn.Identity())
    model.add_module("fc", nn.Identity())
    digits = _mnist(data)
    pictures = ((digits.x[:count] / 255 - 0.45) / 0.225).expand(-1, 3, -1, -1)
    with torch.no_grad():
        features = torch.cat([model(batch) for batch in torch.split(pictures, 250)])
    return Samples(features, digits.y[:count]), block


def _counts(sizes: Sequence[int], total: int) -> list[int]:
    return [round(total * size / sum(sizes)) for size in sizes]


def _by_label(
    samples: Samples, counts: Sequence[int], tested: int, rng: np.random.Generator
) -> tuple[list[Samples], list[Samples]]:
    """Return each site's training and test samples. Its mix of labels is from Dirichlet(0.3)."""
    train, test, is_free = [], [], np.ones(len(samples), bool)
    for count in counts:
        odds = (rng.dirichlet([0.3] * 10) + 1e-4)[samples.y.numpy()] * is_free
        drawn = rng.choice(len(samples), count + tested, replace=False, p=odds / odds.sum())
        rng.shuffle(drawn)
        is_free[drawn] = False
        train.append(Samples(samples.x[drawn[:count]], samples.y[drawn[:count]]))
        test.append(Samples(samples.x[drawn[count:]], samples.y[drawn[count:]]))
    return train, test


def _windows(passages: Tensor) -> Samples:
    windows = passages.unfold(1, CONTEXT + 1, 1).flatten(0, 1)
    return Samples(windows[:, :-1], windows[:, -1])
