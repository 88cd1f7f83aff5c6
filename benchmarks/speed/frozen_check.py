"""Measures the check that a frozen base has not changed, which a peer makes in every round.

python -m benchmarks frozen_check --megabytes 1000
"""

import time
from collections.abc import Sequence
from statistics import median

import torch
from torch import nn

from benchmarks.harness.results_output import REPEATS, create_parser, format_table, write
from p2pfl_torrent import PeerConfig
from p2pfl_torrent.peer.model.local_model import LocalModel

WIDTH = 1024  # a layer has 2.1 MB in bfloat16


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    what = "CPU seconds to read an update from a model with a frozen base, check included."
    parser = create_parser("frozen_check", what, ("--megabytes", 1000.0, "M"), REPEATS)
    args = parser.parse_args(argv)
    torch.set_num_threads(1)
    count = max(1, round(args.megabytes * 1e6 / (2 * WIDTH * (WIDTH + 1))))
    base = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, dtype=torch.bfloat16) for _ in range(count)))
    model = nn.Sequential(base.requires_grad_(False), nn.Linear(WIDTH, 2))
    config = PeerConfig().checked()
    local = LocalModel(config, model, evaluate=None, optimizer=None, calibration=None)
    seconds = []
    for _ in range(args.repeats):
        began = time.process_time()
        local.arrays()
        seconds.append(time.process_time() - began)
    row = {"megabytes": args.megabytes, "cpu_seconds": median(seconds), "most": max(seconds)}
    write(args.json, row, format_table([row]))
    return 0
