"""Connects the ranks of a torch.distributed job by gloo, whatever backend it trains with."""

from __future__ import annotations

import ipaddress
import os
import secrets
import socket
import time
from collections.abc import Iterable
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from p2pfl_torrent.core.backoff import doubling_pauses
from p2pfl_torrent.core.errors import ConfigError, shorten

CONNECT_TIMEOUT = 20.0  # seconds, counted from when all ranks have arrived
FIRST_PAUSE = 0.002  # seconds
MAX_PAUSE = 0.2  # seconds between two looks at the job's store
INTERFACE_VARIABLE = "GLOO_SOCKET_IFNAME"


def connect_ranks() -> Any:
    """Return a new ``ProcessGroupGloo`` of all ranks. Every rank must call this.

    Raises:
        ConfigError: the ranks cannot reach each other.
    """
    rank, size = dist.get_rank(), dist.get_world_size()
    prefixed = vars(dist)["PrefixStore"]  # torch's types do not export it
    store = prefixed("p2pfl-torrent", dist.distributed_c10d._get_default_store())
    session, *hosts = (_welcome_ranks(store, size) if rank == 0 else _greet(store, rank)).split()
    store, timeout = prefixed(session, store), timedelta(seconds=CONNECT_TIMEOUT)
    gloo: Any = dist.ProcessGroupGloo
    try:
        if (address := _reachable_address(hosts)) is None:
            group = gloo(store, rank, size, timeout)
        else:
            options = gloo._Options()
            options._timeout, options._devices = timeout, [gloo.create_device(hostname=address)]
            group = gloo(store, rank, size, options)
    except RuntimeError as error:
        raise ConfigError(
            f"The ranks of this site cannot connect to each other ({shorten(str(error))}): set "
            f"{INTERFACE_VARIABLE} on each machine to the interface that reaches the others."
        ) from error
    # A rank that closed the group at once, as after a refusal, would break another's connecting.
    with suppress(RuntimeError):  # the next collective reports a failed rank
        group.barrier().wait()
    return group


# The store outlives a restart by torchrun, with the addresses of dead processes in it. So each
# group has a new session for its keys, and ranks learn of it by random names.


def _welcome_ranks(store: Any, size: int) -> str:
    """Wait for the other ranks, and return the session and the machines' names."""
    session, others = secrets.token_hex(8), range(1, size)
    hellos = [f"hello/{rank}" for rank in others]
    hosts = {}
    for rank, hello in zip(others, hellos, strict=True):
        pauses = doubling_pauses(FIRST_PAUSE, MAX_PAUSE)
        while not store.check([f"{session}/arrived/{rank}"]):
            if store.check([hello]):
                store.set(f"welcome/{store.get(hello).decode()}", session)
            time.sleep(next(pauses))
        hosts[rank] = store.get(f"{session}/arrived/{rank}").decode()
    plan = " ".join(dict.fromkeys([session, socket.gethostname(), *hosts.values()]))
    store.set(f"{session}/plan", plan)
    return plan


def _greet(store: Any, rank: int) -> str:
    """Wait for all ranks, and return what ``_welcome_ranks`` does."""
    name = secrets.token_hex(8)
    store.set(f"hello/{rank}", name)
    session = _await_key(store, f"welcome/{name}")
    store.set(f"{session}/arrived/{rank}", socket.gethostname())
    return _await_key(store, f"{session}/plan")


def _await_key(store: Any, key: str) -> str:
    pauses = doubling_pauses(FIRST_PAUSE, MAX_PAUSE)
    while not store.check([key]):  # `get` would time out, and would not notice Ctrl-C
        time.sleep(next(pauses))
    return str(store.get(key).decode())


def _reachable_address(hosts: Iterable[str]) -> str | None:
    """Return the address to listen on; None if gloo's own choice will do, or none is known.

    gloo takes the address of this machine's name, which is 127.0.1.1 on a fresh Debian.
    """
    own = socket.gethostname()
    others = [host for host in hosts if host != own]
    if not others or os.environ.get(INTERFACE_VARIABLE) or _source_towards(own) is not None:
        return None
    targets = filter(None, [os.environ.get("MASTER_ADDR"), *others])
    return next(filter(None, map(_source_towards, targets)), None)


def _source_towards(host: str) -> str | None:
    """Return this machine's address on the route to a host; None for loopback, or without one."""
    with suppress(OSError):
        family, kind, _, _, address = socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)  # chooses a route, and sends nothing
            source = str(probe.getsockname()[0])
        return None if ipaddress.ip_address(source).is_loopback else source
    return None
