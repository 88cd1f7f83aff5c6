"""What the processes of all systems share. Imports only the standard library, since some of them
run in other environments.

A process reads lines from standard input and answers with lines of JSON. First it prints its
``address``. Then it receives the addresses of all processes, connects and prints ``ready``. For
each round it receives ``prepare`` with the kind of round, ``go``, and when all have ended
``check``. Its answers are ``prepared``, ``ended`` (a time that is comparable between processes),
and ``cpu_seconds`` with a ``digest`` of its result.
"""

from __future__ import annotations

import hashlib
import json
import os
import resource
import socket
import struct
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO

OPEN = "open"  # peers are connected before the time starts
DIALLED = "dialled"  # peers connect within the time
FIRST = "first"  # as OPEN, but its time is not reported: caches and buffers are still empty
COUNTED = "counted"  # as OPEN, but one process counts its work, which slows it down
SAMPLES = 100  # weight of each update, for systems that use weights
TCP_BYTES_RECEIVED = struct.Struct("=128xQ")  # tcpi_bytes_received in Linux's struct tcp_info


@dataclass(frozen=True, slots=True)
class SystemTask:
    """What a process is to do.

    Attributes:
        place: index of the process, from 0.
        peers: number of processes with an update.
        topology: "full" or "ring".
        updates: folder with all updates.
        scratch: folder for this process.
    """

    place: int
    peers: int
    topology: str
    updates: str
    scratch: str

    def update(self, index: int) -> Path:
        """Return the file with a peer's update."""
        return Path(self.updates) / f"update-{index}.bin"

    def neighbours(self) -> list[int]:
        """Return the peers to which this one is connected."""
        if self.topology == "full":
            return [index for index in range(self.peers) if index != self.place]
        around = {(self.place - 1) % self.peers, (self.place + 1) % self.peers}
        return sorted(around - {self.place})


def read_task() -> SystemTask:
    """Return the task, which is the first argument."""
    return SystemTask(**json.loads(sys.argv[1]))


_out = sys.stdout


def keep_stdout() -> None:
    """Redirect other output to stderr, so that only ``print_json`` writes to the benchmark."""
    global _out
    _out = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)


def print_json(**values: object) -> None:
    """Print a line of JSON."""
    _out.write(json.dumps(values) + "\n")
    _out.flush()


def read_line() -> str:
    """Wait for the next line on standard input; exit at its end."""
    line = sys.stdin.readline()
    if not line:
        sys.exit(0)
    return line.strip()


def cpu_seconds() -> float:
    """Return the CPU time of this process so far: user and system, all threads."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_utime + usage.ru_stime


def cpu_seconds_with_children() -> float:
    """Return the CPU time of this process and of all that it has started, which still run."""
    parents: dict[int, int] = {}
    ticks: dict[int, int] = {}
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            fields = (folder / "stat").read_text().rpartition(")")[2].split()
        except OSError:
            continue  # it has ended meanwhile
        pid = int(folder.name)
        parents[pid], ticks[pid] = int(fields[1]), int(fields[11]) + int(fields[12])
    family = {os.getpid()}
    while more := {pid for pid, parent in parents.items() if parent in family} - family:
        family |= more
    return sum(ticks[pid] for pid in family) / os.sysconf("SC_CLK_TCK")


def bytes_received() -> int:
    """Return the bytes that this process has received on the TCP connections that are open."""
    total = 0
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # it was closed meanwhile, or is another kind of socket
            if not os.readlink(link).startswith("socket:"):
                continue
            with socket.fromfd(int(link.name), socket.AF_INET, socket.SOCK_STREAM) as own:
                info = own.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_BYTES_RECEIVED.size)
            total += TCP_BYTES_RECEIVED.unpack(info)[0]
    return total


def anonymous_bytes() -> int:
    """Return the resident memory that is not backed by files: what this process really needs."""
    with open("/proc/self/statm", "rb", buffering=0) as pages:
        return read_anonymous(pages)


def read_anonymous(pages: IO[bytes]) -> int:
    """Return the same from the open file ``/proc/self/statm``."""
    _, resident, shared, *_ = os.pread(pages.fileno(), 256, 0).split()
    return (int(resident) - int(shared)) * os.sysconf("SC_PAGE_SIZE")


def digest_of(updates: Iterable[bytes | bytearray | memoryview | Path]) -> str:
    """Return one hash for several updates, in the order of their owners."""
    whole = hashlib.sha256()
    for update in updates:
        data = update.read_bytes() if isinstance(update, Path) else update
        whole.update(hashlib.sha256(data).digest())
    return whole.hexdigest()


def run_single_call(
    work: Callable[[], object],
    digest: Callable[[], str],
    *,
    prepare: Callable[[], object] = lambda: None,
    is_right: Callable[[], bool] = lambda: True,
    cpu: Callable[[], float] = cpu_seconds,
) -> None:
    """Run one round, if the work is a single call that returns when everything has arrived.

    Args:
        digest: returns a hash that must be the same in all processes.
        prepare: does what comes before the time starts.
        is_right: returns whether the result is right, if that can be checked without other
            processes.
        cpu: returns the CPU time so far, for systems that start more processes.
    """
    read_line()
    prepare()
    received = bytes_received()  # before any process starts
    print_json(prepared=True)
    read_line()
    used = cpu()
    work()
    print_json(ended=time.monotonic())
    read_line()
    used, received = cpu() - used, bytes_received() - received
    print_json(cpu_seconds=used, digest=digest(), complete=is_right(), received=received)
