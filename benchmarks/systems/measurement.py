"""Starts the processes of one system, and measures its rounds."""

import json
import os
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.harness.child_process import ChildProcess, ProcessFailed, ProcessGroup
from benchmarks.swarm_member import MemberSpec, noise_model, noise_weights
from benchmarks.systems.child import DIALLED, SystemTask, digest_of
from benchmarks.systems.system_table import System

PARTINGS = 20  # attempts to have no peer connected
MODELS_PER_AVERAGE = 5  # that a peer writes: its update, parts of others, averages, a checkpoint


@dataclass(frozen=True, slots=True)
class Workload:
    """The work of all systems: each peer has an update, and all peers need all updates.

    Attributes:
        directory: contains the updates, and the files of the running system.
        needs_average: whether the peers need only the average.
    """

    peers: int
    topology: str
    directory: Path
    needs_average: bool = False

    @property
    def bytes_written(self) -> int:
        """Return how many bytes all peers together write in a round."""
        copies = MODELS_PER_AVERAGE if self.needs_average else self.peers
        return self.peers * copies * (self.directory / "update-0.bin").stat().st_size

    @property
    def digest(self) -> str:
        """Return the hash of all updates, as peers that have them compute it."""
        return digest_of(self.directory / f"update-{index}.bin" for index in range(self.peers))


@dataclass(frozen=True, slots=True)
class RoundTiming:
    """The results of one round of one system.

    Attributes:
        seconds: until the last process has everything.
        seconds_from_start: the same, including steps that a system needs before, such as a vote.
        merged_seconds: until the last process has averaged the updates, if the system reports it.
        cpu_seconds: of all processes, from the start until all have ended.
        links_before: number of connections that still existed when peers should connect.
        duplicate_ratio: payload received more than once, divided by the payload, if reported.
        equal: whether all processes ended with the same result, and with the right one if known.
        bytes_received: by all processes on their TCP connections; 0 if they do not report it.
        calls, messages: of the process that has counted them; None if none has.
    """

    seconds: float
    seconds_from_start: float
    merged_seconds: float | None
    cpu_seconds: float
    links_before: int
    duplicate_ratio: float | None
    equal: bool
    bytes_received: int = 0
    calls: int | None = None
    messages: int | None = None


def write_updates(directory: Path, peers: int, megabytes: float) -> None:
    """Write an update of noise for each peer, as our members create them in their first round."""
    for index in range(peers):
        arrays = noise_weights(
            noise_model(MemberSpec({}, index, megabytes)), np.random.default_rng(index + 1)
        )
        with (directory / f"update-{index}.bin").open("wb") as file:
            for array in arrays.values():
                file.write(array.tobytes())


def run(system: System, python: str, work: Workload, scratch: Path) -> dict[str, RoundTiming]:
    """Measure each kind of round of a system, with new processes.

    Raises:
        ProcessFailed: a process failed, or the system was too slow.
    """
    with _processes(system, python, work, scratch) as fleet:
        addresses = [process.wait_for("address")["address"] for process in fleet]
        _say(fleet, json.dumps(addresses))
        _hear(fleet, "ready")
        timings: defaultdict[str, list[RoundTiming]] = defaultdict(list)
        for kind in system.rounds:
            if kind not in timings:
                claim_memory(work.directory, work.bytes_written * 5 // 4)
            timings[kind].append(_round(system, fleet, kind, work))
        return {kind: typical(rounds) for kind, rounds in timings.items()}


def typical(rounds: Sequence[RoundTiming]) -> RoundTiming:
    """Return the round with the median time. It counts as wrong if any round was."""
    middle = sorted(rounds, key=lambda timing: timing.seconds)[len(rounds) // 2]
    return replace(middle, equal=all(timing.equal for timing in rounds))


def _say(fleet: Sequence[ChildProcess], line: str) -> None:
    for process in fleet:
        process.send_line(line)


def _hear(fleet: Sequence[ChildProcess], key: str) -> list[dict[str, Any]]:
    return [process.wait_for(key) for process in fleet]


def claim_memory(directory: Path, size: int) -> None:
    """Write and delete ``size`` bytes, so that a virtual machine has that much memory ready.

    The host assigns memory page by page, which takes ten times as long as writing, and takes back
    idle memory. Without this, the first system would be slower.
    """
    free = os.sysconf("SC_AVPHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    piece = os.urandom(1 << 20)
    with tempfile.TemporaryFile(dir=directory) as file:
        for _ in range(min(size, free // 2) // len(piece)):
            file.write(piece)


def _round(system: System, fleet: Sequence[ChildProcess], kind: str, work: Workload) -> RoundTiming:
    _say(fleet, f"prepare {kind}")
    links = _links(_hear(fleet, "prepared"))
    for _ in range(PARTINGS if kind == DIALLED else 0):
        if not links:
            break
        _say(fleet, "part")
        links = _links(_hear(fleet, "prepared"))
    began = time.monotonic()
    _say(fleet, "go")
    ends = _hear(fleet, "ended")
    _say(fleet, "check")
    checks = _hear(fleet, "cpu_seconds")
    return lap(began, ends, checks, links, work.digest if system.gathers else None)


def _links(answers: Sequence[dict[str, Any]]) -> int:
    ends: int = sum(answer.get("links", 0) for answer in answers)
    return ends // 2


def lap(
    began: float,
    ends: Sequence[dict[str, Any]],
    checks: Sequence[dict[str, Any]],
    links: int,
    expected: str | None,
) -> RoundTiming:
    """Compute the results from the processes' answers.

    ``expected`` is the hash that each must have, if known. A system that starts later by itself,
    for example after a vote, reports ``began``.
    """
    word, began = began, max([began, *(end["began"] for end in ends if "began" in end)])
    merged = [end["merged"] for end in ends if "merged" in end]
    digests = {check["digest"] for check in checks}
    ended = max(end["ended"] for end in ends)
    counts = next((check for check in checks if "calls" in check), {})
    return RoundTiming(
        seconds=ended - began,
        seconds_from_start=ended - word,
        merged_seconds=max(merged) - began if merged else None,
        cpu_seconds=sum(check["cpu_seconds"] for check in checks),
        links_before=links,
        duplicate_ratio=_duplicates(checks),
        equal=(
            len(digests) == 1
            and (expected is None or digests == {expected})
            and all(check.get("complete", True) for check in checks)
        ),
        bytes_received=sum(check.get("received", 0) for check in checks),
        calls=counts.get("calls"),
        messages=counts.get("messages"),
    )


def _duplicates(checks: Sequence[dict[str, Any]]) -> float | None:
    payload: int = sum(check.get("payload", 0) for check in checks)
    duplicate: int = sum(check.get("duplicate", 0) for check in checks)
    return duplicate / payload if payload else None


@contextmanager
def _processes(
    system: System, python: str, work: Workload, scratch: Path
) -> Iterator[list[ChildProcess]]:
    """Start the processes, and end them after the block, or earlier if they take too long."""
    fleet: list[ChildProcess] = []
    with ProcessGroup() as processes:
        for index in range(work.peers + system.servers):
            own = scratch / f"process-{index}"
            own.mkdir(parents=True)
            task = SystemTask(index, work.peers, work.topology, str(work.directory), str(own))
            process = processes.start(
                f"{system.name} {index}",
                f"systems.{system.module}",
                task,
                *system.arguments,
                python=python,
                environment=environment(system, own),
            )
            fleet.append(process)
        with _in_time(system, fleet):
            yield fleet


@contextmanager
def _in_time(system: System, fleet: Sequence[ChildProcess]) -> Iterator[None]:
    late = threading.Event()

    def kill() -> None:
        late.set()
        for process in fleet:
            process.kill()

    timer = threading.Timer(system.patience, kill)
    timer.start()
    try:
        yield
    except ProcessFailed as error:
        if late.is_set():
            raise ProcessFailed(
                f"{system.name} did not finish within {system.patience:g} s"
            ) from error
        raise
    finally:
        timer.cancel()


def environment(system: System, own: Path) -> dict[str, str]:
    """Return the variables of a process: its own temporary folder, and one thread for numpy."""
    variables = {**os.environ, "TMPDIR": str(own), "OMP_NUM_THREADS": "1"}
    variables["GLOO_SOCKET_IFNAME"] = "lo"
    if system.environment is not None:
        # Another interpreter must see only this package: its parent imports the library.
        shared = own / "path"
        (shared / "benchmarks").mkdir(parents=True)
        (shared / "benchmarks" / "__init__.py").touch()  # else a package of that name would win
        (shared / "benchmarks" / "systems").symlink_to(Path(__file__).resolve().parent)
        for name, folder in system.environment.borrowed().items():
            (shared / name).symlink_to(folder)
        variables["PYTHONPATH"] = str(shared)
        variables["PYTHONSAFEPATH"] = "1"  # the working directory may be the whole clone
        variables["PYTHONDONTWRITEBYTECODE"] = "1"
    return variables
