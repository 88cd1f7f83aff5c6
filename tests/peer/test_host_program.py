"""A peer does not change the random state, locale, signals or logging of its program."""

import subprocess
import sys

import pytest

PROGRAM = """
import locale, logging, random, signal, sys, threading
import numpy as np
import torch
from torch import nn

from p2pfl_torrent import Peer, PeerConfig

locale.setlocale(locale.LC_ALL, "English" if sys.platform == "win32" else "C.UTF-8")
random.seed(7)
np.random.seed(7)
torch.manual_seed(7)
addresses, is_listening = [], threading.Event()
models = [nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout()) for _ in range(3)]

def set_address(address):
    addresses.append(address)
    is_listening.set()

def take_part(model, is_first):
    assert is_first or is_listening.wait(60)
    config = PeerConfig.from_mapping({
        "federate": {"mode": "swarm", "client_num": 3, "total_round_num": 1, "join_timeout": 60},
        "topology": {"type": "ring"},
        "chunk": {"norm_policy": "recalibrate"},
        "network": {"bootstrap": [] if is_first else addresses[0]},
    })
    with Peer(config, model, on_address=set_address, calibration=[torch.ones(8, 4)]) as peer:
        assert peer.exchange(num_samples=1).closed_by == "complete"

def state():
    return {
        "random": random.getstate(),
        "numpy": str(np.random.get_state()),
        "torch": torch.get_rng_state().tolist(),
        "locale": locale.setlocale(locale.LC_ALL),
        "signals": [signal.getsignal(number) for number in signal.valid_signals()],
        "logging": (logging.root.level, list(logging.root.handlers), logging.raiseExceptions),
    }

before = state()
threads = [threading.Thread(target=take_part, args=(m, m is models[0])) for m in models]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
after = state()
print(*(name for name in before if before[name] != after[name]))
"""


@pytest.mark.first_level
@pytest.mark.thorough
def test_a_peer_does_not_change_the_programs_state() -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=100, check=False
    )
    assert (done.returncode, done.stdout.split()) == (0, []), done.stderr[-2000:]
