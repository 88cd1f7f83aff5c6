"""Measures how long each importance method takes, as a share of the training time.

    python -m benchmarks scoring --steps 64 --json -

A CNN and a small Transformer train on noise, on the CPU. The methods are measured in turns, for one
round each. The share is the CPU time for reading gradients and scoring the chunks, divided by that
of the same round's training; results are medians. Short rounds make it larger, since the first step
is always read and each round is scored once.

By default torch uses one thread: its other threads wait actively after a step, which would count as
scoring. The time of reading the clock is measured too and subtracted, because at every step it can
be longer than what is measured.
"""

import time
from collections.abc import Callable, Sequence
from statistics import median

import torch
from torch import nn

from benchmarks.harness.results_output import REPEATS, create_parser, format_table, write
from p2pfl_torrent.core.model.chunking import Layout, cut_model
from p2pfl_torrent.core.model.importance import l2_norm_scores, magnitude_scores
from p2pfl_torrent.learning.gradient_stats import GradientStats
from p2pfl_torrent.learning.state import describe, to_arrays

METHODS = ("l2_norm", "magnitude", "snip", "fisher", "fisher_samples")
BATCH = 32
SAMPLES = 100  # for fisher: the configuration's default


def cnn() -> tuple[nn.Module, torch.Tensor]:
    """Return a convolutional network and a batch of images."""
    layers = (nn.Conv2d(3, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3, stride=2), nn.ReLU(),
              nn.Flatten(), nn.Linear(64 * 36, 128), nn.ReLU(), nn.Linear(128, 10))  # fmt: skip
    return nn.Sequential(*layers), torch.randn(128, 3, 16, 16)


class Transformer(nn.Module):
    """Two attention blocks over a sequence of vectors."""

    def __init__(self) -> None:
        super().__init__()
        block = nn.TransformerEncoderLayer(64, 4, 128, dropout=0.0, batch_first=True)
        self.blocks = nn.TransformerEncoder(block, 2, enable_nested_tensor=False)
        self.head = nn.Linear(64, 10)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return the logits."""
        scores: torch.Tensor = self.head(self.blocks(inputs).mean(1))
        return scores


def transformer() -> tuple[nn.Module, torch.Tensor]:
    """Return a small Transformer and a batch of sequences."""
    return Transformer(), torch.randn(128, 24, 64)


MODELS: dict[str, Callable[[], tuple[nn.Module, torch.Tensor]]] = {
    "cnn": cnn,
    "transformer": transformer,
}


def share(name: str, method: str, steps: int) -> float:
    """Return the CPU time for scoring one round, divided by that for training it."""
    torch.manual_seed(0)
    model, inputs = MODELS[name]()
    targets = torch.randint(0, 10, (len(inputs),))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loss = nn.functional.cross_entropy
    samples = (inputs, targets) if method == "fisher_samples" else None
    stats = GradientStats(model, loss=loss if samples else None, samples=samples)
    layout = cut_model(describe(model), num_chunks=20, block_size=65536)
    if method != "l2_norm":
        watched = method.removesuffix("_samples")
        stats.watch(layout, watched, history_window=10, max_steps=SAMPLES, from_samples=False)
    scoring, began = 0.0, time.process_time()
    for step in range(steps):
        some = slice(step * BATCH % len(inputs), step * BATCH % len(inputs) + BATCH)
        optimizer.zero_grad()
        loss(model(inputs[some]), targets[some]).backward()  # type: ignore[no-untyped-call]
        time.process_time()  # the first call after a step takes longer
        idle = time.process_time()
        looked = time.process_time()
        stats.on_before_step()
        scoring += time.process_time() - looked - (looked - idle)
        optimizer.step()
    ended = time.process_time()
    training = ended - began - scoring
    score(stats, layout, model, method)
    return (scoring + time.process_time() - ended) / training


def score(stats: GradientStats, layout: Layout, model: nn.Module, method: str) -> list[float]:
    """Return a round's scores, computed as a peer does it."""
    if method == "l2_norm":
        arrays = to_arrays(model, layout.spec)
        return l2_norm_scores(layout, arrays, depth_boost=0.3, normalize_by_size=True)
    if method == "magnitude":
        seen = stats.moments(1).values()
        return magnitude_scores(seen, chunks=len(layout.chunks), use_variance=True)
    if method == "snip":
        return stats.snip(1, batch_size=128, use_cached=True)
    return stats.fisher(1, num_samples=SAMPLES, damping=0.001)


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    options = ("--steps", 64, "N", "of a round"), REPEATS, ("--threads", 1, "N", "of torch")
    args = create_parser("scoring", "Scoring as a share of training.", *options).parse_args(argv)
    torch.set_num_threads(args.threads)
    runs = [  # the first one is not counted, since torch is slower at the start
        {name: {method: share(name, method, args.steps) for method in METHODS} for name in MODELS}
        for _ in range(args.repeats + 1)
    ][1:]
    shares = {
        name: {method: median([run[name][method] for run in runs]) for method in METHODS}
        for name in MODELS
    }
    settings = {"steps": args.steps, "repeats": args.repeats, "threads": args.threads}
    table = format_table([{"model": name, **row} for name, row in shares.items()])
    write(args.json, {**settings, "shares": shares}, table)
    return 0
