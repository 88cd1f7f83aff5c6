"""Replaces this process's sockets, clocks, threads and randomness, for good.

Call ``install`` before anything imports the package, which keeps references to some of them.
"""

from __future__ import annotations

import errno
import itertools
import os
import random
import socket
import time
from types import SimpleNamespace
from typing import NoReturn

import psutil
import trio

from tests.virtual.network import Network, os_error
from tests.virtual.timeline import PROCESS, Timeline

EPOCH = 1_800_000_000.0  # Unix time at the start of each run

timeline = Timeline()
network = Network(timeline)
_entropy = random.Random(0)


def install() -> None:
    """Replace everything through which a run could depend on this machine."""
    _replace_system()
    _replace_trio()
    _adapt_libraries()


def begin(seed: int) -> None:
    """Seed all randomness, and connect the running trio program to the network."""
    from p2pfl_torrent.overlay import isolation

    for number, generator in enumerate((timeline.rng, _entropy, isolation.rng, random)):
        generator.seed(f"{seed} {number}")
    trio.socket.set_custom_socket_factory(network)


def _replace_system() -> None:
    time.time = lambda: EPOCH + timeline.now
    time.time_ns = lambda: int(time.time() * 1e9)
    time.monotonic = timeline.current_time
    time.thread_time = lambda: 0.0
    os.urandom = random._urandom = _entropy.randbytes
    os.fsync = os.fdatasync = lambda descriptor: None
    psutil.net_if_addrs = _interfaces
    socket.socket.connect = socket.socket.bind = socket.socket.sendto = _refuse


def _replace_trio() -> None:
    trio.sleep = timeline.sleep
    trio.to_thread.run_sync = timeline.run_job
    trio.socket.socketpair = network.socket_pair
    trio.lowlevel.wait_readable = lambda descriptor: network.find(descriptor).wait_readable()
    trio.lowlevel.wait_writable = lambda descriptor: network.find(descriptor).wait_writable()


def _adapt_libraries() -> None:
    from p2pfl_torrent.system import sockets

    sockets.receive_into = lambda descriptor, into: network.find(descriptor).receive_nowait(into)
    sockets.send = lambda descriptor, data: network.find(descriptor).send_nowait(data)

    from p2pfl_torrent.overlay import identify
    from p2pfl_torrent.overlay.connection import ciphers
    from p2pfl_torrent.overlay.connection.tcp_transport import ExactTcpStream
    from p2pfl_torrent.peer import peer_runner

    # isort: split
    from libp2p.network.connection.swarm_connection import SwarmConn
    from libp2p.network.stream.net_stream import NetStream
    from libp2p.tools.timed_cache.base_timed_cache import BaseTimedCache

    ciphers.aes_is_fast = lambda: True  # a measurement
    identify.current_version = lambda: "0"  # its length differs between checkouts
    peer_runner.check_arithmetic = lambda: None  # slow, and the same at each start
    BaseTimedCache._background_cleanup = lambda self: None  # py-libp2p's only thread

    # Peers iterate over sets of these objects, whose order would depend on addresses in memory.
    numbers = itertools.count()
    for kind in (NetStream, SwarmConn, ExactTcpStream):
        kind.__hash__ = lambda self: vars(self).setdefault("_hash", next(numbers))


def _interfaces() -> dict[str, list[SimpleNamespace]]:
    own = SimpleNamespace(family=socket.AF_INET, address=PROCESS.get().ip, netmask="255.255.255.0")
    return {"eth0": [own]}


def _refuse(*arguments: object) -> NoReturn:
    """Keep real sockets, such as those for hole punching, off the real network."""
    raise os_error(errno.ENETUNREACH)
