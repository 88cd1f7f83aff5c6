"""Moves the bytes of an exact round over plain TCP, to show what the kernel alone achieves.

Among equal sites, each sends every other one its share of an update and of the average.
"""

import selectors
import socket
import time
from collections.abc import Sequence
from itertools import pairwise
from multiprocessing.connection import Connection
from statistics import median

from benchmarks.harness.link_namespaces import NetworkNamespace
from benchmarks.harness.timed_sites import FORKING, _enter, forked
from p2pfl_torrent.system.sockets import limit_unsent

BLOCK = 32 << 10  # bytes that a connection takes at a time, so that a slow one holds up few
ROUNDS = 4  # of which the first only opens the windows


def measure(places: Sequence[NetworkNamespace], size: int, connections: int) -> float:
    """Return the median seconds of a round.

    Args:
        size: bytes of the model.
        connections: how many carry the bytes from one site to another.
    """
    with forked() as start_process:
        pipes = []
        for place in places:
            ours, theirs = FORKING.Pipe()
            start_process(_site, place, 2 * size // len(places), connections, theirs)
            theirs.close()
            pipes.append(ours)
        addresses = [pipe.recv() for pipe in pipes]
        for pipe, own in zip(pipes, addresses, strict=True):
            pipe.send([address for address in addresses if address != own])
        ends = []
        for _ in range(ROUNDS):
            for pipe in pipes:
                pipe.send("go")
            ends.append(max(float(pipe.recv()) for pipe in pipes))
    return median(after - before for before, after in pairwise(ends))


def _site(place: NetworkNamespace, size: int, connections: int, parent: Connection) -> None:
    """Exchange ``size`` bytes with each other site whenever the parent asks for a round."""
    _enter(place)
    listener = socket.create_server((place.address, 0), backlog=socket.SOMAXCONN)
    parent.send(listener.getsockname())
    others = parent.recv()
    outgoing = [[socket.create_connection(other) for _ in range(connections)] for other in others]
    incoming = [listener.accept()[0] for _ in range(connections * len(others))]
    for each in (each for to_one in outgoing for each in to_one):
        each.setblocking(False)
        each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        limit_unsent(each, BLOCK)
    while parent.recv():
        _exchange(outgoing, incoming, size)
        parent.send(time.monotonic())


def _exchange(
    outgoing: Sequence[Sequence[socket.socket]], incoming: Sequence[socket.socket], size: int
) -> None:
    """Send to each site over whichever of its connections has room, and receive from all."""
    unsent = [size] * len(outgoing)
    missing = size * len(outgoing)
    buffer = memoryview(bytearray(8 * BLOCK))
    with selectors.DefaultSelector() as selector:
        for each in incoming:
            selector.register(each, selectors.EVENT_READ, (each, None))
        for site, to_one in enumerate(outgoing):
            for each in to_one:
                selector.register(each, selectors.EVENT_WRITE, (each, site))
        while missing or any(unsent):
            for key, _ in selector.select():
                connection, site = key.data
                if site is None:
                    missing -= connection.recv_into(buffer)
                elif unsent[site]:
                    unsent[site] -= connection.send(buffer[: min(BLOCK, unsent[site])])
                else:
                    selector.unregister(connection)
