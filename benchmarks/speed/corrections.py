"""Measures what the corrections for unlike data cost a site that trains a ResNet-18.

    python -m benchmarks corrections

Two sites with the corrections, and two without, run three rounds as processes of their own. The
steps are timed apart from that, in turns with plain ones.
"""

import resource
import time
from collections.abc import Mapping, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import numpy as np
import torch

from benchmarks.harness.results_output import REPEATS, create_parser, format_table, write
from benchmarks.harness.timed_sites import FORKING, forked
from benchmarks.learning.resnet import ResNet18
from p2pfl_torrent import attach
from p2pfl_torrent.learning.corrections.corrected_steps import CorrectedSteps

CLASSES = 10
WAYS: dict[str, dict[str, str]] = {
    "plain": {},
    "corrected": {"federate.drift_correction": "on", "chunk.norm_policy": "restate"},
}


class _Training:
    """A ResNet-18 with AdamW, and a random batch."""

    def __init__(self, batch: int, pixels: int) -> None:
        self.model = ResNet18(CLASSES)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 1e-4)
        self._x = torch.randn(batch, 3, pixels, pixels)
        self._y = torch.arange(batch) % CLASSES

    def step(self) -> float:
        """Take a step, and return its CPU seconds."""
        began = time.process_time()
        self.optimizer.zero_grad()
        torch.autograd.backward(torch.nn.functional.cross_entropy(self.model(self._x), self._y))
        self.optimizer.step()
        return time.process_time() - began


def time_steps(batch: int, pixels: int, repeats: int) -> dict[str, float]:
    """Return the median seconds of a step for each way."""
    trainings = {way: _Training(batch, pixels) for way in WAYS}
    corrected = trainings["corrected"]
    parameters = corrected.model.named_parameters()
    offsets = {name: np.full(each.shape, 1e-4, np.float32) for name, each in parameters}
    steps = CorrectedSteps(corrected.model, corrected.optimizer)
    steps.begin(offsets.items(), offsets, is_resumed=False)
    _, *turns = ({way: trainings[way].step() for way in WAYS} for _ in range(1 + repeats))
    return {way: median(turn[way] for turn in turns) for way in WAYS}


def measure_space(settings: Mapping[str, str]) -> dict[str, float]:
    """Return a site's peak memory, and the size of a checkpoint and of its state directory."""
    with TemporaryDirectory() as folder, forked() as start_process:
        ours, theirs = FORKING.Pipe()
        start_process(_site, {**settings, "storage.state_dir": folder}, None, theirs)
        start_process(_site, settings, ours.recv(), theirs)
        theirs.close()
        peak = max(ours.recv(), ours.recv())
        checkpoint = max(Path(folder).glob("checkpoints/round-*.safetensors"))
        return {
            "peak_memory_mb": peak / 1e6,
            "checkpoint_mb": checkpoint.stat().st_size / 1e6,
            "state_directory_mb": sum(p.stat().st_size for p in Path(folder).rglob("*")) / 1e6,
        }


def _site(settings: Mapping[str, str], address: str | None, parent: Connection) -> None:
    training = _Training(4, 32)  # so small that the activations do not hide the peer's memory
    site = attach(
        training.model,
        address,
        num_samples=4,
        rounds=3,
        config=settings,
        optimizer=training.optimizer,
        on_address=None if address else parent.send,
        show_progress=False,
    )
    while not site.is_finished:
        training.step()
        site.step()
    parent.send(1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    what = "A ResNet-18 with and without the corrections for unlike data: time, memory and disk."
    sizes = ("--batch", 32, "N"), ("--pixels", 224, "N")
    args = create_parser("corrections", what, *sizes, REPEATS).parse_args(argv)
    torch.set_num_threads(1)
    spaces = {way: measure_space(settings) for way, settings in WAYS.items()}
    seconds = time_steps(args.batch, args.pixels, args.repeats)
    rows = [
        {"way": way, "step_seconds": each, "ratio": each / seconds["plain"], **spaces[way]}
        for way, each in seconds.items()
    ]
    write(args.json, {"rows": rows}, format_table(rows))
    return 0
