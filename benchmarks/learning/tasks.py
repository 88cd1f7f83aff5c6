"""What is learned: digits with CNNs, one of them pretrained, and text with a small Transformer."""

import copy
import pydoc_data.topics
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from benchmarks.learning.resnet import pretrained
from p2pfl_torrent.core.model.aggregators import FEDAVG, Aggregator
from p2pfl_torrent.core.model.chunking import Layout, cut_model
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.learning.demo.datasets import load_dataset
from p2pfl_torrent.learning.demo.models import Conv2d, Linear, initialise_weights
from p2pfl_torrent.learning.demo.partition import partition
from p2pfl_torrent.learning.demo.sgd import SGD
from p2pfl_torrent.learning.state import describe, load_arrays, snapshot

Tensor = torch.Tensor

MAX_BLOCK = 256 << 10  # bytes: the maximum of chunk.block_size
CONTEXT = 32  # characters that the Transformer sees
WIDTH = 32
HEADS = 4
BLOCKS = 2
FIRST_RARE = 7  # with the scheme ``rare``, few peers have the digits from this one on
RARE_OWNERS = 0.3  # their share of the peers


class Optimizer(Protocol):
    """The methods that training needs."""

    def zero_grad(self) -> None: ...

    def step(self) -> Any: ...


@dataclass(frozen=True, slots=True, eq=False)
class Samples:
    """Inputs and targets; the first dimension is the sample."""

    x: Tensor
    y: Tensor

    def __len__(self) -> int:
        return len(self.x)


class Score(NamedTuple):
    """How good a model is on the test set.

    Attributes:
        accuracy: the share of correct answers.
        rare_accuracy: the same for the labels from ``FIRST_RARE`` on.
    """

    accuracy: float
    loss: float
    rare_accuracy: float


@dataclass(frozen=True, slots=True, eq=False)
class LearningTask:
    """Data divided among peers, and how to learn from it.

    Attributes:
        build: returns a model whose start weights depend on the seed.
        loss: of (model's output, targets), averaged over them.
        epochs, batch_size: of the training in each round.
        optimizer: created for each round, so that no state survives a merge.
    """

    name: str
    build: Callable[[int], nn.Module]
    loss: Callable[[Tensor, Tensor], Tensor]
    parts: Sequence[Samples]
    test: Samples
    epochs: int
    batch_size: int
    optimizer: Callable[[Iterable[Tensor]], Optimizer]

    def layout(self, model: nn.Module, chunks: int, aggregator: Aggregator = FEDAVG) -> Layout:
        """Divide the model into about this many equally large chunks with a few blocks each."""
        exchanged = aggregator.update_spec(describe(model))
        block = min(MAX_BLOCK, max(4096, exchanged.nbytes // chunks // 8))
        return cut_model(exchanged, num_chunks=chunks, block_size=block)

    def start(self, model: nn.Module) -> Arrays:
        """Return the model's current weights."""
        return snapshot(model, describe(model))

    def score(self, model: nn.Module, arrays: Arrays) -> Score:
        """Evaluate these weights on the test set."""
        load_arrays(model, describe(model), arrays)
        model.eval()
        with torch.no_grad():
            output = model(self.test.x)
        model.train()
        right = (output.argmax(dim=-1) == self.test.y).double()
        rare = right[self.test.y >= FIRST_RARE]
        return Score(float(right.mean()), float(self.loss(output, self.test.y)), float(rare.mean()))


def mnist(
    peers: int, seed: int, scheme: str, samples: int = 6000, tested: int = 1000
) -> LearningTask:
    """Digits, learned by a CNN with 19,258 weights.

    Args:
        scheme: see ``learning.demo.partition``; with dirichlet(0.3) most peers have few labels. Or
            ``rare``: see ``rare_partition``.
    """
    train, test = load_dataset("mnist")
    rng = np.random.default_rng(seed)
    chosen = train.subset(rng.choice(len(train), samples, replace=False))
    is_rare = scheme == "rare"
    parts = (
        rare_partition(chosen.y, peers, rng) if is_rare else partition(scheme, chosen.y, peers, rng)
    )
    held_out = test.subset(np.arange(tested))
    return LearningTask(
        name="mnist",
        build=lambda number: _drawn(_cnn(), number),
        loss=functional.cross_entropy,
        parts=[_images(chosen.x[part], chosen.y[part]) for part in parts],
        test=_images(held_out.x, held_out.y),
        epochs=2,
        batch_size=32,
        optimizer=lambda parameters: SGD(parameters, lr=0.1, momentum=0.5),
    )


def mnist_lenet(peers: int, seed: int, scheme: str) -> LearningTask:
    """All of MNIST, learned by LeNet in ten epochs a round, as in NIID-Bench (Li et al. 2022)."""

    def lenet(number: int) -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(number)
            return nn.Sequential(
                *(nn.Conv2d(1, 6, 5), nn.ReLU(), nn.MaxPool2d(2)),
                *(nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()),
                *(nn.Linear(256, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 10)),
            )

    return replace(
        mnist(peers, seed, scheme, samples=60_000, tested=10_000),
        build=lenet,
        epochs=10,
        batch_size=64,
        optimizer=lambda weights: torch.optim.SGD(weights, 0.01, momentum=0.9, weight_decay=1e-5),
    )


def rare_partition(labels: np.ndarray, peers: int, rng: np.random.Generator) -> list[np.ndarray]:
    """Return each peer's samples: the first peers have the rare labels, the others all the rest."""
    owners = max(1, round(RARE_OWNERS * peers))
    rare, usual = np.flatnonzero(labels >= FIRST_RARE), np.flatnonzero(labels < FIRST_RARE)
    others = partition("dirichlet(0.3)", labels[usual], peers - owners, rng)
    return [*np.array_split(rng.permutation(rare), owners), *(usual[part] for part in others)]


def digits(peers: int, seed: int, scheme: str, samples: int = 192) -> LearningTask:
    """scikit-learn's digits as images, learned by a pretrained ResNet-18.

    It was trained on ImageNet, and then for 100 steps on samples that no peer has.
    """
    train, test = load_dataset("digits")
    rng = np.random.default_rng(seed)
    order = rng.permutation(len(train))
    chosen, others = train.subset(order[:samples]), train.subset(order[samples:])
    parts = partition(scheme, chosen.y, peers, rng)
    return LearningTask(
        name="digits",
        build=lambda number: copy.deepcopy(_tuned(number, _pictures(others.x, others.y))),
        loss=functional.cross_entropy,
        parts=[_pictures(chosen.x[part], chosen.y[part]) for part in parts],
        test=_pictures(test.x, test.y),
        epochs=1,
        batch_size=16,
        optimizer=lambda parameters: SGD(parameters, lr=0.01, momentum=0.9),
    )


_tuned_models: dict[int, nn.Module] = {}


def _tuned(seed: int, data: Samples) -> nn.Module:
    """Return the pretrained network after those steps, computed once for each seed."""
    if seed not in _tuned_models:
        model = pretrained(10, seed)
        optimizer = SGD(model.parameters(), lr=0.01, momentum=0.9)
        order = torch.randperm(len(data)).repeat(2)
        for batch in torch.split(order, 16)[:100]:
            optimizer.zero_grad()
            functional.cross_entropy(model(data.x[batch]), data.y[batch]).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
        _tuned_models[seed] = model
    return _tuned_models[seed]


def _pictures(x: np.ndarray, y: np.ndarray) -> Samples:
    """Convert images to 32 by 32 pixels and three colours."""
    enlarged = functional.interpolate(torch.from_numpy(x), size=32, mode="bilinear")
    return Samples(enlarged.repeat(1, 3, 1, 1), torch.from_numpy(y))


def text(
    peers: int, seed: int, scheme: str, samples: int = 4000, tested: int = 500
) -> LearningTask:
    """The next character of Python's language reference, from its built-in help.

    Each peer has its own sections, which have different subjects. With the scheme iid, the samples
    of all sections are divided at random.
    """
    sections = [pydoc_data.topics.topics[name] for name in sorted(pydoc_data.topics.topics)]
    alphabet = {letter: index for index, letter in enumerate(sorted(set("".join(sections))))}
    rng = np.random.default_rng(seed)
    order = rng.permutation(len(sections))
    codes = np.array([alphabet[c] for k in order for c in sections[k]], np.int64)
    whole = len(codes) // (CONTEXT + 1)
    windows = codes[: whole * (CONTEXT + 1)].reshape(whole, CONTEXT + 1)
    held_out = windows[rng.choice(whole, tested, replace=False)]
    step = (samples + peers - 1) // peers
    starts = np.linspace(0, whole - step, peers).astype(int)  # the start of each peer's sections
    parts = [windows[start : start + step] for start in starts]
    if scheme == "iid":
        dealt = rng.permutation(np.concatenate(parts))
        parts = list(np.array_split(dealt, peers))
    return LearningTask(
        name="text",
        build=lambda number: _drawn(Characters(len(alphabet)), number),
        loss=lambda output, y: functional.cross_entropy(output.flatten(0, 1), y.flatten()),
        parts=[_sequences(part) for part in parts],
        test=_sequences(held_out),
        epochs=1,
        batch_size=16,
        optimizer=lambda parameters: torch.optim.Adam(parameters, lr=1e-2),
    )


def _images(x: np.ndarray, y: np.ndarray) -> Samples:
    return Samples(torch.from_numpy(x).float() / 255.0, torch.from_numpy(y))


def _sequences(windows: np.ndarray) -> Samples:
    codes = torch.from_numpy(np.ascontiguousarray(windows))
    return Samples(codes[:, :-1].contiguous(), codes[:, 1:].contiguous())


def _drawn(model: nn.Module, seed: int) -> nn.Module:
    generator = torch.Generator().manual_seed(seed)
    initialise_weights(model, generator)
    with torch.no_grad():
        for module in model.modules():
            if isinstance(module, nn.Embedding):
                module.weight.normal_(0.0, 0.1, generator=generator)
            elif isinstance(module, nn.LayerNorm):
                module.reset_parameters()
    return model


def _cnn() -> nn.Module:
    layers: OrderedDict[str, nn.Module] = OrderedDict()
    channels = 1
    for number, out, padding in ((1, 12, 1), (2, 24, 1), (3, 32, 0)):  # 14, 7 and 3 a side
        layers[f"conv{number}"] = Conv2d(channels, out, 3, stride=2, padding=padding)
        layers[f"relu{number}"] = nn.ReLU()
        channels = out
    layers["flatten"] = nn.Flatten()
    layers["linear1"] = Linear(channels * 9, 32)
    layers["relu4"] = nn.ReLU()
    layers["linear2"] = Linear(32, 10)
    return nn.Sequential(layers)


class Characters(nn.Module):
    """A decoder with two pre-norm blocks and learned positions.

    Returns logits for every position.
    """

    def __init__(self, letters: int) -> None:
        super().__init__()
        self.letters = nn.Embedding(letters, WIDTH)
        self.places = nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.ModuleList(TransformerBlock() for _ in range(BLOCKS))
        self.norm = nn.LayerNorm(WIDTH)
        self.head = Linear(WIDTH, letters)

    def forward(self, codes: Tensor) -> Tensor:
        """int64 [n, CONTEXT] -> float32 [n, CONTEXT, letters]."""
        x = self.letters(codes) + self.places.weight[: codes.shape[1]]
        for block in self.blocks:
            x = block(x)
        return self.head(self.norm(x))  # type: ignore[no-any-return]


class TransformerBlock(nn.Module):
    """Causal self-attention, and a feed-forward layer four times as wide."""

    def __init__(self) -> None:
        super().__init__()
        self.norm1, self.norm2 = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.qkv, self.out = Linear(WIDTH, 3 * WIDTH), Linear(WIDTH, WIDTH)
        self.up, self.down = Linear(WIDTH, 4 * WIDTH), Linear(4 * WIDTH, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        """float32 [n, positions, WIDTH] -> the same shape."""
        n, positions, _ = x.shape
        shaped = self.qkv(self.norm1(x)).view(n, positions, 3, HEADS, WIDTH // HEADS)
        query, key, value = shaped.permute(2, 0, 3, 1, 4)
        seen = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.out(seen.transpose(1, 2).reshape(n, positions, WIDTH))
        return x + self.down(functional.relu(self.up(self.norm2(x))))  # type: ignore[no-any-return]


TASKS: dict[str, Callable[[int, int, str], LearningTask]] = {
    "mnist": mnist,
    "mnist_lenet": mnist_lenet,
    "digits": digits,
    "text": text,
}
TARGETS = {"mnist": 0.9, "mnist_lenet": 0.98, "digits": 0.9, "text": 0.3}
"""Accuracy that counts as reached."""
