"""The program of the benchmark ``virtual_error``. Its argument is the width of its model.

It writes ``times.json``: the seconds from joining to the end of its last round, the share that
arrived in each round, and the processor time of its peer.
"""

import json
import sys
import time
from pathlib import Path

import torch
from torch import nn

import p2pfl_torrent

FILE = "times.json"
STEPS = 10
PAUSE = 2.0  # seconds in each round; a longer training would keep the cores busy


def main(width: int) -> None:
    """Learn a random rule with 300 bytes of weights for each unit of width."""
    torch.manual_seed(0)
    rule = torch.randn(64, 10)
    model = nn.Sequential(nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
    shares = []
    with p2pfl_torrent.join(model, show_progress=False, on_address=None) as peer:
        torch.manual_seed(peer.config.task.part)
        began = time.monotonic()
        cpu_before = time.process_time() - time.thread_time()
        for _ in peer.rounds():
            for inputs in torch.randn(STEPS, 16, 64):
                optimizer.zero_grad()
                loss = nn.functional.cross_entropy(model(inputs), (inputs @ rule).argmax(1))
                torch.autograd.backward(loss)
                optimizer.step()
            time.sleep(PAUSE)
            shares.append(peer.exchange(num_samples=16 * STEPS).completeness)
        seconds = time.monotonic() - began
        cpu = time.process_time() - time.thread_time() - cpu_before
    result = {"seconds": seconds, "shares": shares, "peer_cpu_seconds": cpu}
    Path(FILE).write_text(json.dumps(result), encoding="utf-8")


if __name__ == "__main__":
    main(int(sys.argv[1]))
