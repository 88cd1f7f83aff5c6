"""A child that a program forks neither holds nor closes anything of the program's peer."""

import subprocess
import sys

import pytest

PROGRAM = """
import os, socket, sys
import torch
from p2pfl_torrent import PeerStoppedError, join

with socket.create_server(("127.0.0.1", 0)) as free:
    port = free.getsockname()[1]
config = {"metrics.prometheus_port": port, "bittorrent.enable": False}
model = torch.nn.Linear(2, 2)
reading, writing = os.pipe()
with join(model, config=config, rounds=2, show_progress=False) as peer:
    for round in peer.rounds():
        if round == 1 and os.fork() == 0:
            try:
                peer.exchange(num_samples=1)
            except PeerStoppedError as error:
                print(error, flush=True)
            sys.exit()  # leaves the block, and runs the exit handlers
        elif round == 1:
            assert os.wait()[1] == 0
            assert (peer._runner.member.local.state_dir / "identity.key").exists()
        elif os.fork() == 0:
            os.close(writing)
            os.read(reading, 1)  # until the parent has ended
            os._exit(0)
        model.weight.data += 1
        peer.exchange(num_samples=1)
socket.create_server(("127.0.0.1", port)).close()
print("the port is free")
"""


@pytest.mark.slow
def test_a_child_leaves_the_peer_and_its_port_alone():
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[-2:] == [
        "This is a forked process: use the peer only in its parent.",
        "the port is free",
    ]
