"""The training program of the benchmark `training`: a small CNN on one thread of torch.

    python -m benchmarks.harness.training_loop SPEC

Lines on standard input control it. ``train`` trains until the next line. ``join`` makes it a peer,
with the network in a thread of this process: then ``take train`` and ``take wait`` receive an
update, with or without training meanwhile, and send one back. For each batch it reports when it
ended (by time.monotonic), and how long the thread had waited for a core until then.
"""

import json
import os
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import torch
from torch import nn

from benchmarks.harness.training_node import arrival
from benchmarks.swarm_member import MemberSpec, noise_model
from benchmarks.systems.child import cpu_seconds, print_json
from p2pfl_torrent import Peer, PeerConfig
from p2pfl_torrent.learning.demo.models import small_cnn

LEAD = 2.0  # seconds of training before and after a transfer, for comparison
SHAPE = (1, 28, 28)  # MNIST's
BATCH = 32  # images
MALLOC_KEEPS = 28 << 20  # bytes: glibc adapts its threshold to blocks of up to 32 MiB

Batch = tuple[float, float]  # when it ended, and how long training had waited for a core until then


def waited_for_core() -> float:
    """Return for how long this thread has been ready to run but had no core, in seconds."""
    return int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9


class PaddedModel(nn.Module):
    """A small CNN that is trained, and other tensors that are only exchanged.

    So updates can have any size while the time of a batch stays the same.
    """

    def __init__(self, spec: MemberSpec) -> None:
        super().__init__()
        self.cnn = small_cnn(SHAPE, 10)
        for tensor in noise_model(spec).tensors:
            name, _, leaf = tensor.name.partition(".")
            layer = nn.Module()
            values = nn.Parameter(torch.zeros(tensor.shape), requires_grad=False)
            layer.register_parameter(leaf, values)
            self.add_module(name, layer)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        result: torch.Tensor = self.cnn(images)
        return result


class TrainingLoop:
    """Trains on batches of noise."""

    def __init__(self, network: nn.Module) -> None:
        generator = torch.Generator().manual_seed(0)
        self._images = torch.rand((BATCH, *SHAPE), generator=generator)
        self._labels = torch.randint(10, (BATCH,), generator=generator)
        self._network = network
        self._optimizer = torch.optim.SGD(network.parameters(), lr=0.01)

    def batches(self, over: Callable[[], bool]) -> list[Batch]:
        """Train until ``over`` returns True."""
        times: list[Batch] = []
        while not over():
            self._optimizer.zero_grad()
            loss = nn.functional.cross_entropy(self._network(self._images), self._labels)
            loss.backward()  # type: ignore[no-untyped-call]  # torch's own
            self._optimizer.step()
            times.append((time.monotonic(), waited_for_core()))
        return times


def timed(seconds: float) -> Callable[[], bool]:
    """Return a function that returns True after some seconds."""
    until = time.monotonic() + seconds
    return lambda: time.monotonic() >= until


def read_line() -> str:
    return sys.stdin.readline().strip()


def take(peer: Peer, training: TrainingLoop | None) -> None:
    """Receive the other peer's update, with training if given, and then send ours."""
    events = peer.events()
    arrived = threading.Event()
    window: list[float] = []

    def watch() -> None:
        window.extend(arrival(events, peer.peer_id))
        arrived.set()

    watching = threading.Thread(target=watch)
    watching.start()
    times = training.batches(timed(LEAD)) if training else []
    used = cpu_seconds()
    print_json(taking=True)
    times += training.batches(arrived.is_set) if training else []
    watching.join()
    used = cpu_seconds() - used
    times += training.batches(timed(LEAD)) if training else []
    print_json(window=window, batches=times, cpu_seconds=used)
    read_line()
    peer.exchange(num_samples=100)
    print_json(shared=True)


def train(training: TrainingLoop) -> None:
    """Train until the next line on standard input."""
    over = threading.Event()

    def wait() -> None:
        read_line()
        over.set()

    threading.Thread(target=wait).start()
    print_json(training=True)
    print_json(batches=training.batches(over.is_set))


def main(spec: MemberSpec) -> None:
    torch.set_num_threads(1)
    # At first malloc returns each batch's memory to the system, until a larger block was freed
    # once. Real programs have loaded data before. Here, only one of the variants would have.
    torch.empty(MALLOC_KEEPS, dtype=torch.uint8)
    network = PaddedModel(spec)
    training = TrainingLoop(network.cnn)
    training.batches(timed(0.5))  # allocates what the first batches need
    print_json(up=True)
    while (line := read_line()) == "train":
        train(training)
    if line != "join":
        return
    with Peer(PeerConfig.from_mapping(spec.config), network) as peer:
        print_json(ready=peer.peer_id)
        while line := read_line():
            take(peer, training if line == "take train" else None)


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    main(MemberSpec(**json.loads(sys.argv[1])))
