"""Replaces this process's sockets, clocks, threads and randomness.

``install`` does that for good. Call it before anything imports a peer's modules, which keep
references to some of them. ``temporary_world.py`` does it for one test.
"""

import errno
import itertools
import os
import random
import socket
import time
from collections.abc import Callable
from functools import cache
from types import SimpleNamespace
from typing import Any, NoReturn

import psutil
import trio
from cryptography.hazmat.primitives.asymmetric import rsa

from testnet.virtual.node.sockets import os_error, socket_calls
from tests.virtual.network import Network
from tests.virtual.timeline import PROCESS, Timeline

EPOCH = 1_800_000_000.0  # Unix time at the start of each run
AGENT = "p2pfl_torrent/0.2.20270115080000+g0000000"

Replace = Callable[[Any, str, Any], None]
"""Sets an attribute, as ``setattr`` does."""


class World:
    """The time, the network and the randomness of one run."""

    def __init__(self) -> None:
        self.timeline = Timeline()
        self.network = Network(self.timeline)
        self.entropy = random.Random(0)

    def install(self, replace: Replace = setattr) -> None:
        """Replace everything through which a run could depend on this machine."""
        self._replace_system(replace)
        self._replace_trio(replace)
        self._replace_socket_calls(replace)
        _adapt_libraries(replace)

    def begin(self, seed: int | str) -> None:
        """Seed all randomness, and connect the running trio program to the network."""
        from p2pfl_torrent.overlay import isolation

        generators = (self.timeline.rng, self.entropy, isolation.rng, random)
        for number, generator in enumerate(generators):
            generator.seed(f"{seed} {number}")
        trio.socket.set_custom_socket_factory(self.network)

    def _replace_system(self, replace: Replace) -> None:
        replace(time, "time", lambda: EPOCH + self.timeline.now)
        replace(time, "time_ns", lambda: int(time.time() * 1e9))
        replace(time, "monotonic", self.timeline.current_time)
        replace(time, "thread_time", lambda: 0.0)
        replace(os, "urandom", self.entropy.randbytes)
        replace(random, "_urandom", self.entropy.randbytes)
        for name in ("fsync", "fdatasync"):
            replace(os, name, lambda descriptor: None)
        replace(psutil, "net_if_addrs", _interfaces)
        for name in ("connect", "bind", "sendto"):
            replace(socket.socket, name, _refuse)

    def _replace_trio(self, replace: Replace) -> None:
        find = self.network.find
        replace(trio, "sleep", self.timeline.sleep)
        replace(trio.to_thread, "run_sync", self.timeline.run_job)
        replace(trio.socket, "socketpair", self.network.socket_pair)
        replace(trio.lowlevel, "wait_readable", lambda number: find(number).wait_readable())
        replace(trio.lowlevel, "wait_writable", lambda number: find(number).wait_writable())

    def _replace_socket_calls(self, replace: Replace) -> None:
        from p2pfl_torrent.system import sockets

        for name, function in socket_calls(self.network.find).items():
            replace(sockets, name, function)


def _adapt_libraries(replace: Replace) -> None:
    from p2pfl_torrent.overlay import identify
    from p2pfl_torrent.overlay.connection import ciphers, tls_contexts, websocket_transport
    from p2pfl_torrent.overlay.connection.tcp_transport import ExactTcpStream
    from p2pfl_torrent.peer import peer_runner

    # isort: split
    from libp2p.network.connection.swarm_connection import SwarmConn
    from libp2p.network.stream.net_stream import NetStream
    from libp2p.tools.timed_cache.base_timed_cache import BaseTimedCache

    replace(ciphers, "aes_is_fast", lambda: True)  # a measurement
    replace(identify, "AGENT", AGENT)  # its length differs between checkouts
    replace(peer_runner, "check_arithmetic", lambda: None)  # slow, and the same at each start
    replace(BaseTimedCache, "_background_cleanup", lambda self: None)  # py-libp2p's only thread

    # OpenSSL's randomness cannot be seeded, and changes the length of an ECDSA signature, but not
    # that of an RSA signature. Each world makes its own certificate, which draws from its entropy.
    keys = SimpleNamespace(SECP256R1=lambda: None, generate_private_key=_rsa_key)
    replace(tls_contexts, "ec", keys)
    replace(websocket_transport, "server_context", cache(tls_contexts.server_context.__wrapped__))

    # Peers iterate over sets of these objects, whose order would depend on addresses in memory.
    numbers = itertools.count()
    for kind in (NetStream, SwarmConn, ExactTcpStream):
        replace(kind, "__hash__", lambda self: vars(self).setdefault("_hash", next(numbers)))


def _rsa_key(curve: None) -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(public_exponent=65537, key_size=2048)


def _interfaces() -> dict[str, list[SimpleNamespace]]:
    own = SimpleNamespace(family=socket.AF_INET, address=PROCESS.get().ip, netmask="255.255.255.0")
    return {"eth0": [own]}


def _refuse(*arguments: object) -> NoReturn:
    """Keep real sockets, such as those for hole punching, off the real network."""
    raise os_error(errno.ENETUNREACH)


# The world of a process that is virtual for good.
_world = World()
timeline = _world.timeline
network = _world.network
_entropy = _world.entropy
begin = _world.begin


def install() -> None:
    """Make this process virtual. Its sites build their addresses, and so need a common secret."""
    os.environ["P2PFL_TORRENT_SECRET"] = "the secret of all virtual sites"
    _world.install()
