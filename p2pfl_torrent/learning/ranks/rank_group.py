"""Sends messages and tensors from rank 0 to the other ranks of a torch.distributed job."""

import ipaddress
import json
import os
import secrets
import socket
import time
import weakref
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from p2pfl_torrent.core.errors import ConfigError, P2PFLError, shorten
from p2pfl_torrent.core.lifecycle.backoff import doubling_pauses
from p2pfl_torrent.core.model.tensors import Array
from p2pfl_torrent.learning.ranks.deadlock_watch import DeadlockWatch

# The swarm has deadlines of its own, and a rank that dies closes its connections.
TIMEOUT = timedelta(days=365)
MAX_PAUSE = 0.05  # seconds between two checks of a collective

_ABANDONED: list[object] = []  # groups that cannot be freed, as that would wait for a collective

CONNECT_TIMEOUT = 20.0  # seconds, counted from when all ranks have arrived
FIRST_STORE_PAUSE = 0.002  # seconds
MAX_STORE_PAUSE = 0.2  # seconds between two looks at the job's store
INTERFACE_VARIABLE = "GLOO_SOCKET_IFNAME"


class RankError(P2PFLError):
    """The ranks of this site cannot continue together; the message says why."""


def count_ranks() -> int:
    """Return the number of ranks in this process's job; 1 if it is in none."""
    return dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1


class RankGroup:
    """A gloo group of all ranks. Every rank must create it, and make the same calls.

    Ranks wait here for as long as an exchange takes. In the group that is used for training, NCCL's
    watchdog would end them after ten minutes.

    Its methods raise RankError if another rank has died, or has closed the group.
    """

    def __init__(self) -> None:
        self.is_first = dist.get_rank() == 0
        self._group, store = connect_ranks()
        self._is_waiting = False
        self._deadlocks = DeadlockWatch(store)
        self._purpose = ""  # of the meeting in which this rank waits
        weakref.finalize(self, self._deadlocks.close)

    def meet(self, purpose: str) -> bool:
        """Wait for all ranks, and return whether they all have the same purpose."""
        self._purpose = purpose
        self._deadlocks.begin_meeting()
        is_same = not self.differ([zlib.crc32(purpose.encode())])[0]
        self._deadlocks.end_meeting()
        self._purpose = ""
        return is_same

    def at_any_rank(self, flags: Sequence[bool]) -> list[bool]:
        """Return for each flag whether any rank has set it."""
        return [bool(x) for x in self._largest(torch.tensor([0, *flags], device="cpu"))[1:]]

    def differ(self, codes: Sequence[int]) -> list[bool]:
        """Return for each number of up to 63 bits whether the ranks have different ones."""
        both = self._largest(torch.tensor([0, *codes, *(-x for x in codes)], device="cpu"))[1:]
        return [high != -low for high, low in zip(both, both[len(codes) :], strict=False)]

    def _largest(self, numbers: torch.Tensor) -> list[int]:
        options = dist.AllreduceOptions()
        options.reduceOp = dist.ReduceOp.MAX
        self._run("allreduce", numbers, options)
        return numbers.tolist()

    def share(self, message: bytes = b"") -> bytes:
        """Return the message that rank 0 passes, which must not be empty."""
        size = torch.tensor([len(message)], device="cpu")
        self.broadcast(size)
        data = bytearray(message if self.is_first else int(size))
        self.broadcast(torch.frombuffer(data, dtype=torch.uint8))
        return bytes(data)

    def share_arrays(self, arrays: Iterable[tuple[str, Array]]) -> Iterator[tuple[str, Array]]:
        """Yield the named arrays that rank 0 passes, one at a time. Every rank must take all."""
        if self.is_first:
            for name, array in arrays:
                self.share(json.dumps([name, array.shape, array.dtype.str]).encode())
                self.broadcast(torch.from_numpy(array).contiguous())
                yield name, array
            self.share(b"null")
            return
        while (header := json.loads(self.share())) is not None:
            name, shape, dtype = header
            array = np.empty(shape, dtype)
            self.broadcast(torch.from_numpy(array))
            yield name, array

    def broadcast(self, tensor: torch.Tensor) -> None:
        """Overwrite a contiguous CPU tensor with that of rank 0."""
        if tensor.numel():
            self._run("broadcast", tensor.reshape(-1).view(torch.uint8), dist.BroadcastOptions())

    def close(self) -> None:
        """Close the connections, so that ranks which wait for this one get an error."""
        self._deadlocks.close()
        group, self._group = self._group, None
        if group is not None and self._is_waiting:
            _ABANDONED.append(group)

    def _run(self, collective: str, tensor: torch.Tensor, options: Any) -> None:
        options.timeout = TIMEOUT
        if self._group is not None:
            with suppress(RuntimeError):  # not raised from: its traceback would keep the group open
                self._wait(getattr(self._group, collective)([tensor], options))
                return
            self._is_waiting = False
            self.close()
        raise RankError(
            "Another rank of this site has failed or ended, so the site leaves the swarm: see that "
            "rank's error, and start all ranks again."
        )

    def _wait(self, work: Any) -> None:
        """Wait for a collective in short pauses, because ``wait`` would not notice Ctrl-C."""
        self._is_waiting, pause = True, 1e-4
        while not work.is_completed():
            if self._purpose and self._deadlocks.poll():
                self.close()
                raise RankError(
                    f"This rank calls {self._purpose}, but another rank has gone on without that "
                    "call, and waits for this one in its training: make the same calls at every "
                    "rank, also if only rank 0 validates or saves."
                )
            time.sleep(pause)
            pause = min(MAX_PAUSE, 1.25 * pause)
        self._is_waiting = False
        work.wait()


def connect_ranks() -> tuple[Any, Any]:
    """Return a new ``ProcessGroupGloo`` of all ranks, and its store. Every rank must call this.

    Raises:
        ConfigError: the ranks cannot reach each other.
    """
    # The store outlives a restart by torchrun, with the addresses of dead processes in it. So each
    # group has a new session for its keys, and ranks learn of it by random names.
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
    return group, store


def _welcome_ranks(store: Any, size: int) -> str:
    """Wait for the other ranks, and return the session and the machines' names."""
    session, others = secrets.token_hex(8), range(1, size)
    hellos = [f"hello/{rank}" for rank in others]
    hosts = {}
    for rank, hello in zip(others, hellos, strict=True):
        pauses = doubling_pauses(FIRST_STORE_PAUSE, MAX_STORE_PAUSE)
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
    pauses = doubling_pauses(FIRST_STORE_PAUSE, MAX_STORE_PAUSE)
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
