"""One of three peers. It prints its address, and at the end its hashes and imports as JSON."""

import json
import sys
import threading

import torch

from p2pfl_torrent import Peer
from p2pfl_torrent.core.model import kernels
from tests.peer.swarms import config

if __name__ == "__main__":
    torch.manual_seed(int(sys.argv[1]))
    model, rounds = torch.nn.Linear(1000, 501), []
    chunk = {"progressive_share": 0.09, "block_size": 65536}
    settings = config(3, sys.argv[2:], "", {"federate": {"mode": "auto"}, "chunk": chunk})
    with Peer(settings, model, on_address=lambda address: print(address, flush=True)) as peer:
        for thread in threading.enumerate():
            if thread.name.endswith("kernels"):
                thread.join()
        for _ in peer.rounds():
            model.weight.data += 0.001 * torch.randn_like(model.weight)
            report = peer.exchange(num_samples=7 + int(sys.argv[1]))
            rounds.append((report.model_hash, report.is_exact, report.unconfirmed))
    print(json.dumps([rounds, bool(kernels._installed), "numba" in sys.modules]))
