"""Measures what differential privacy costs in accuracy on MNIST.

    python -m benchmarks noise --data DIR --epsilons 8 4 2

Members train a linear classifier on images that are averaged down to 7 by 7 pixels: among ten
members, the noise would drown a larger model. Clipping, noise and the fixed-point sums are the code
of real peers. There is no network, and there are no masks, which cancel exactly. Noise is added

- ``server``: once, by a trusted server that reads all updates;
- ``secure_all``: in shares, with secure sums and ``secure_absent: 0``;
- ``secure``: in shares, with secure sums and their default threshold;
- ``local``: by each member in full, without secure sums.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from statistics import mean, stdev

import numpy as np
import numpy.typing as npt

from benchmarks.harness.results_output import PEERS, create_parser, format_table, write
from p2pfl_torrent.core.model.chunking import cut_model
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.privacy.accounting import PrivacyAccount
from p2pfl_torrent.core.privacy.private_change import PrivacyTerms, privatize, standard_normal
from p2pfl_torrent.core.secure_sums.fixed_point import FixedPoint
from p2pfl_torrent.core.secure_sums.sum_group import default_needed
from p2pfl_torrent.learning.demo.datasets import Dataset, load_dataset

Floats = npt.NDArray[np.float64]

DELTA = 1e-5
CLIP_NORM = 1.0
SIDE, CLASSES = 7, 10
BATCH_SIZE, LEARNING_RATE = 50, 0.2
SPEC = ModelSpec((TensorSpec("w", "F64", (SIDE * SIDE, CLASSES)),))
WAYS = ("server", "secure_all", "secure", "local")


@dataclass(frozen=True, slots=True)
class Samples:
    """Features, and labels from 0 to 9."""

    x: Floats
    y: npt.NDArray[np.int64]


def features(data: Dataset) -> Samples:
    """Average images down, and subtract each image's own mean."""
    blocks = data.x.reshape(len(data), SIDE, 28 // SIDE, SIDE, 28 // SIDE)
    x = blocks.mean(axis=(2, 4)).reshape(len(data), -1) / 255.0
    return Samples(x - x.mean(axis=1, keepdims=True), data.y)


def train(start: Floats, data: Samples) -> Floats:
    """Return the weights after one epoch of SGD with the cross entropy."""
    weights = start.copy()
    for begin in range(0, len(data.y), BATCH_SIZE):
        x, y = data.x[begin : begin + BATCH_SIZE], data.y[begin : begin + BATCH_SIZE]
        logits = x @ weights
        errors = np.exp(logits - logits.max(axis=1, keepdims=True))
        errors /= errors.sum(axis=1, keepdims=True)
        errors[np.arange(len(y)), y] -= 1
        weights -= LEARNING_RATE * x.T @ errors / len(y)
    return weights


def multiplier_for(epsilon: float, rounds: int) -> float:
    """Return the least ``privacy.noise_multiplier`` with which a run stays within ``epsilon``."""
    if math.isinf(epsilon):
        return 0.0
    low, high = 1e-3, 1e6
    while high > 1.0001 * low:
        middle = math.sqrt(low * high)
        is_enough = PrivacyAccount(rounds, rounds / middle**2).epsilon(DELTA) <= epsilon
        low, high = (low, middle) if is_enough else (middle, high)
    return high


def average(
    way: str, start: Floats, trained: Sequence[Floats], multiplier: float, rng: Random
) -> Floats:
    """Return the weights after a round, with noise added in one of the ``WAYS``."""
    members = len(trained)
    shares = {"secure_all": members - 1, "secure": default_needed(members) - 1}.get(way, 1)
    terms = PrivacyTerms(CLIP_NORM, 0.0 if way == "server" else multiplier, shares)
    before = {"w": start}
    shared = [privatize(SPEC, {"w": each}, before, terms, rng.randbytes) for each in trained]
    if way.startswith("secure"):
        layout = cut_model(SPEC, num_chunks=1, block_size=1024)
        fixed_point = FixedPoint(layout, members, terms.largest_change)
        words = [fixed_point.encode(0, each, before, 1) for each in shared]
        slices = fixed_point.decode(0, np.sum(words, axis=0, dtype=np.uint32), before, members)
        assert slices is not None
        return slices[0].astype(np.float64)
    total: Floats = np.array([each["w"] for each in shared], np.float64).sum(axis=0)
    if way == "server":
        noise = standard_normal(start.size, rng.randbytes).reshape(start.shape)
        total += multiplier * CLIP_NORM * noise
    return total / members


def accuracy(
    way: str, parts: Sequence[Samples], test: Samples, multiplier: float, rounds: int, seed: int
) -> float:
    """Run all rounds, and return the percentage of test images that are classified correctly."""
    weights, rng = np.zeros(SPEC.tensors[0].shape), Random(f"{way} {seed}")
    for _ in range(rounds):
        weights = average(way, weights, [train(weights, part) for part in parts], multiplier, rng)
    return 100 * float(((test.x @ weights).argmax(axis=1) == test.y).mean())


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    what = "Accuracy on MNIST with differential privacy, beside a trusted server."
    data = ("--data", "", "DIR", "with MNIST's files; default P2PFL_TORRENT_DATA")
    parser = create_parser("noise", what, PEERS, ("--rounds", 5, "N"), ("--seeds", 20, "N"), data)
    parser.add_argument("--epsilons", type=float, nargs="+", default=[math.inf, 8.0, 4.0, 2.0])
    args = parser.parse_args(argv)
    if min(args.epsilons) <= 0 or args.peers < 3 or args.rounds < 1 or args.seeds < 2:
        parser.error("give epsilons above 0, and at least three peers, one round and two seeds")
    everything, test = map(features, load_dataset("mnist", args.data or None))
    step = args.peers
    parts = [Samples(everything.x[n::step].copy(), everything.y[n::step]) for n in range(step)]
    rows: list[dict[str, object]] = []
    for epsilon in args.epsilons:
        multiplier = multiplier_for(epsilon, args.rounds)
        rows.append({"epsilon": f"{epsilon:g}", "noise_multiplier": multiplier})
        for way in WAYS:
            seeds = range(args.seeds)
            found = [accuracy(way, parts, test, multiplier, args.rounds, seed) for seed in seeds]
            rows[-1] |= {way: mean(found), f"{way}_error": stdev(found) / math.sqrt(args.seeds)}
    sizes = {"peers": args.peers, "rounds": args.rounds, "seeds": args.seeds, "delta": DELTA}
    write(args.json, {**sizes, "rows": rows}, format_table(rows))
    return 0
