"""Runs sites that call ``join`` in network namespaces, and times their start and their rounds."""

import ctypes
import math
import multiprocessing
import os
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from multiprocessing.connection import Connection, wait
from typing import Any

import torch

from benchmarks.harness import round_picture
from benchmarks.harness.link_namespaces import NetworkNamespace
from p2pfl_torrent import LinksObserved, Peer, join
from p2pfl_torrent.learning.demo.sgd import SGD

STARTS = ("head", "same", "random")
"""How the sites' first weights differ: only in a small last layer, not at all, or everywhere."""

FORKING = multiprocessing.get_context("fork")  # so that torch is imported only once
BODY_LAYERS = 4


@dataclass(frozen=True, slots=True)
class Workload:
    """What all sites do.

    Attributes:
        drawn_round: the round of which to draw a picture; 0 for none.
        training_seconds: a site sleeps until its round has taken so long, and then exchanges.
    """

    megabytes: float
    rounds: int
    start: str
    drawn_round: int = 0
    training_seconds: float = 0.0

    @property
    def layers(self) -> list[tuple[int, int]]:
        """Return the inputs and outputs of each linear layer of the model; the last is its head."""
        width = int((self.megabytes * 1e6 / 4 / BODY_LAYERS) ** 0.5)
        return [*[(width, width)] * BODY_LAYERS, (width, 2)]


@dataclass(frozen=True, slots=True)
class RunTimes:
    """The seconds of a run, each until the last site has got that far.

    Attributes:
        start: from the first site's address to the beginning of round 1.
        unused: the share of the received bytes that no average needed.
        exact: whether each round was exact at all sites.
        picture: of the workload's ``drawn_round``.
    """

    start: float
    rounds: list[float]
    unused: float
    models_equal: bool
    exact: list[bool]
    picture: str


def time_run(
    workload: Workload, sites: Sequence[tuple[NetworkNamespace, Mapping[str, object]]]
) -> RunTimes:
    """Run sites, each in a namespace and with its settings."""
    pipes: list[Connection] = []
    address, began = None, 0.0
    with forked() as start_process:
        for number, (place, settings) in enumerate(sites):
            ours, theirs = FORKING.Pipe()
            start_process(_site, workload, number, len(sites), place, settings, address, theirs)
            theirs.close()
            pipes.append(ours)
            if address is None:
                address, began = ours.recv(), time.monotonic()
        results: dict[Connection, Any] = {}
        while waiting := [pipe for pipe in pipes if pipe not in results]:
            ready = wait(waiting)  # in any order, so that a site that has failed is noticed
            results |= {pipe: pipe.recv() for pipe in waiting if pipe in ready}
    in_order = (results[pipe] for pipe in pipes)
    times, received, unused, hashes, exact, recordings = zip(*in_order, strict=True)
    ends = [began, *map(max, zip(*times, strict=True))]
    start, *rounds = (after - before for before, after in pairwise(ends))
    picture = ""
    if drawn := workload.drawn_round:
        uplinks = [(place.link.up or math.inf) / 8 for place, _ in sites]
        begin = min(each[drawn - 1] for each in times)
        picture = round_picture.draw(recordings, uplinks, begin, ends[drawn + 1])
    return RunTimes(
        start,
        rounds,
        unused=sum(unused) / sum(received),
        models_equal=len(set(hashes)) == 1,
        exact=list(map(all, zip(*exact, strict=True))),
        picture=picture,
    )


@contextmanager
def forked() -> Iterator[Any]:
    """Yield a function that calls another in a new process. These processes end with the block."""
    processes = []

    def start_process(function: Any, *arguments: object) -> None:
        processes.append(FORKING.Process(target=function, args=arguments))
        processes[-1].start()

    try:
        yield start_process
    finally:
        for process in processes:
            process.kill()
            process.join()


def _enter(place: NetworkNamespace) -> None:
    """Move this process into a network namespace."""
    command = [*place.enter_command, "sh", "-c", "echo $$; read line"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as inside:
        assert inside.stdout is not None
        with open(f"/proc/{int(inside.stdout.readline())}/ns/net", "rb") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _model(workload: Workload, number: int) -> torch.nn.Module:
    *layers, head = workload.layers
    torch.manual_seed(number if workload.start == "random" else 0)
    body = [torch.nn.Linear(*each) for each in layers]
    torch.manual_seed(0 if workload.start == "same" else number)
    return torch.nn.Sequential(*body, torch.nn.Linear(*head))


def _site(
    workload: Workload,
    number: int,
    count: int,
    place: NetworkNamespace,
    settings: Mapping[str, object],
    address: str | None,
    parent: Connection,
) -> None:
    """Take part in a run, with noise in place of training, and send the results to the parent."""
    if place.enter_command:
        _enter(place)
    torch.set_num_threads(1)
    recording = round_picture.record() if workload.drawn_round else None
    model, times, exact, received, unused = _model(workload, number), [], [], 0, 0
    torch.manual_seed(number)
    noise = [torch.randn_like(each) for each in model.parameters()]
    optimizer = SGD(model.parameters(), lr=1e-3, momentum=0)
    settings = {"federate.start_weights": "first", **settings}  # the sites' weights may differ
    peer = join(
        model, address, peers=count, rounds=workload.rounds, listen=f"/ip4/{place.address}/tcp/0",
        config=settings, on_address=None if address else parent.send, show_progress=False,
        optimizer=optimizer,
    )  # fmt: skip
    assert isinstance(peer, Peer)
    events = peer.events()
    with peer:
        for _ in peer.rounds():
            times.append(time.monotonic())
            for parameter, change in zip(model.parameters(), noise, strict=True):
                parameter.grad = -change
            optimizer.step()
            time.sleep(max(0.0, times[-1] + workload.training_seconds - time.monotonic()))
            report = peer.exchange(num_samples=100)
            observed = [each for each in events.drain() if isinstance(each, LinksObserved)]
            unused += report.bytes_duplicate + sum(each.unused_bytes for each in observed)
            received += report.bytes_payload
            exact.append(report.is_exact)
        times.append(time.monotonic())
    parent.send((times, received, unused, report.model_hash, exact, recording))
