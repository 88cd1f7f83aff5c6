"""The files of a run, the lock on its name, and the list of runs.

lock                 held by the launcher or by `down`; contains a process id, valid while locked
fleet.toml           the description as the user gave it
plan.json            the plan, written before anything is created
swarm.yaml           the peers' configuration
fleet.json           the peers, for programs that show the run
origin.json          the command, the versions, hashes of the named files, and the trace
links.json           each link as planned and as measured
fleet.jsonl          what the launcher did
faults.jsonl         the faults that were applied
summary.json         the results
peers/NAME/state, peers/NAME/run, peers/NAME/log, and the same in bootstrap/
peers/NAME/work      the working directory of a user's program
"""

import fcntl
import hashlib
import os
import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

import msgspec

from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.errors import quoted
from p2pfl_torrent.runlog import fleet_files
from p2pfl_torrent.runlog.fleet_files import runs_root
from p2pfl_torrent.runlog.history.fleet import ENDED_EVENT, FleetEvent
from p2pfl_torrent.system.files import make_private_directory, read_file
from testnet.backends import BOOTSTRAP
from testnet.clock import Clock
from testnet.plans.plan import Plan, key
from testnet.testnet_errors import TestnetError

NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,39}")
"""Valid names of runs. They become parts of the names of containers, networks and namespaces."""

_NAMES = re.compile(rf"{NAME.pattern}(\.\d+)?")  # earlier runs of a name have a number
OLD = re.compile(r"(?P<name>.+)\.(?P<number>\d+)")  # an earlier run; the oldest has number 1
REMOVED = "removed"
"""``what`` of the log entry which says that nothing of the run is left."""

ENDING = "ending"
"""Follows the process id in the lock while that process removes the run."""

POLL = 0.05  # seconds between two attempts to take a lock


class RunError(TestnetError):
    """There is no such run, or its name is in use."""


@dataclass(frozen=True, slots=True)
class RunDir:
    """The paths of a run's files.

    Attributes:
        clock: gives the times in its logs.
    """

    path: Path
    clock: Clock = field(default_factory=Clock, compare=False, repr=False)

    @property
    def name(self) -> str:
        """Return the run's name."""
        return self.path.name

    @property
    def key(self) -> str:
        """Return the run's key. Unlike the name, it is unique on this machine."""
        try:
            return self.read_plan().key
        except RunError:
            return key(self.name, root_id(self.path.parent))

    @property
    def lock(self) -> Path:
        return self.path / fleet_files.LOCK

    @property
    def fleet(self) -> Path:
        return self.path / "fleet.toml"

    @property
    def plan(self) -> Path:
        return self.path / "plan.json"

    @property
    def swarm(self) -> Path:
        return self.path / "swarm.yaml"

    @property
    def links(self) -> Path:
        return self.path / "links.json"

    @property
    def event_log(self) -> Path:
        return self.path / fleet_files.FLEET_EVENTS_FILE

    @property
    def fault_log(self) -> Path:
        return self.path / fleet_files.FAULTS

    @property
    def summary(self) -> Path:
        return self.path / "summary.json"

    def node_folder(self, node: str) -> Path:
        """Return the folder of a node."""
        return self.path / BOOTSTRAP if node == BOOTSTRAP else self.path / "peers" / node

    def state(self, node: str) -> Path:
        """Return a node's state directory: identity, chunks and checkpoints."""
        return self.node_folder(node) / "state"

    def peer_run_dir(self, node: str) -> Path:
        """Return a peer's own run directory."""
        return self.node_folder(node) / "run"

    def log(self, node: str) -> Path:
        """Return the file with a node's standard output and errors."""
        return self.node_folder(node) / "log"

    def read_plan(self) -> Plan:
        """Read the plan.

        Raises:
            RunError: there is none, or it cannot be read.
        """
        try:
            return msgspec.json.decode(read_file(self.plan), type=prepared(Plan))
        except FileNotFoundError:
            raise RunError(f"Run {self.name} has no plan: nothing of it was started.") from None
        except (OSError, msgspec.MsgspecError) as error:
            raise RunError(f"{self.plan} cannot be read: {error}.") from error

    def write(self, path: Path, data: bytes) -> None:
        """Replace a file of the run, so that readers see either all of the new data or the old."""
        fresh = path.with_name(f"{path.name}.new")
        fresh.write_bytes(data)
        os.replace(fresh, path)

    def log_event(self, what: str, text: str) -> None:
        """Log what the launcher did."""
        append(self.event_log, FleetEvent(self.clock.time(), what, text))

    def ended(self) -> bool:
        """Return whether the launcher has logged the end of the run."""
        return self._noted(ENDED_EVENT)

    def removed(self) -> bool:
        """Return whether the run was removed.

        What has its name now belongs to another directory.
        """
        return self._noted(REMOVED)

    def _noted(self, what: str) -> bool:
        return any(note.what == what for note in fleet_files.FleetEventTail(self.event_log).poll())


def root_id(root: Path) -> str:
    """Identify a directory of runs in a few letters, since names of containers must be short."""
    return hashlib.sha256(os.fsencode(os.path.realpath(root))).hexdigest()[:6]


def append(path: Path, note: FleetEvent) -> None:
    """Append an entry to a log, on a line of its own.

    Raises:
        OSError: the disk is full. An incomplete entry may be left, which readers skip.
    """
    left = memoryview(msgspec.json.encode(note) + b"\n")
    with path.open("a+b", buffering=0) as file:
        if file.seek(0, os.SEEK_END):
            file.seek(-1, os.SEEK_END)
            if file.read(1) != b"\n":  # the last writer was killed, or the disk was full
                left = memoryview(b"\n" + left)
        while left:  # a short write raises no error; writing the rest does
            left = left[file.write(left) :]


def find(name: str) -> RunDir:
    """Return a run by its name.

    Raises:
        RunError: there is none.
    """
    run = RunDir(fleet_files.find_named(name))
    if _NAMES.fullmatch(name) is None or not run.path.is_dir():
        known = ", ".join(each.name for each in runs()) or "none"
        raise RunError(f"There is no run {quoted(name)} in {runs_root()}; there are: {known}.")
    return run


def runs() -> list[RunDir]:
    """Return all runs that have a directory, the latest first."""
    own, *others = fleet_files.runs_roots()
    roots = [own, *(root for root in others if os.access(root, os.W_OK))]
    found = [RunDir(path) for root in roots for path in root.glob("*") if path.is_dir()]
    return sorted(found, key=lambda run: run.path.stat().st_mtime, reverse=True)


def lock_holder(run: RunDir) -> int | None:
    """Return the id of the process that has locked a run; None if it is not locked."""
    return fleet_files.launcher_pid(run.path)


@contextmanager
def lock_run(run: RunDir, *, ending: bool = False) -> Iterator[None]:
    """Lock a run until the block or this process ends.

    Args:
        ending: the run is about to be removed, so that ``stop_lock_holder`` waits.

    Raises:
        RunError: another process has locked it.
    """
    with _locked(run, ENDING if ending else ""):
        yield


@contextmanager
def created(name: str, still_there: Callable[[RunDir], str | None]) -> Iterator[RunDir]:
    """Create and lock an empty directory for a run. An earlier run of this name is renamed.

    Args:
        still_there: describes what is left of an earlier run, or returns None.

    Raises:
        RunError: the name is invalid or in use.
    """
    if NAME.fullmatch(name) is None:
        raise RunError(
            f"{quoted(name)} cannot name a run: take up to 40 letters, digits, '-' and '_', and "
            "begin with a letter or digit."
        )
    run = RunDir(runs_root() / name)
    try:
        make_private_directory(run.path.parent)  # programs save their models in their runs
        run.path.mkdir(exist_ok=True)
        if caller := _sudo_caller(run):  # no other user may read the logs
            os.chown(run.path.parent, -1, caller[1])
            run.path.parent.chmod(0o750)
    except OSError as error:
        raise RunError(f"{run.path} cannot be made: {error.strerror}.") from error
    with _locked(run):
        left = still_there(run)
        if left is not None:
            raise RunError(
                f"Run {name} is still there ({left}): `python -m testnet down {name}` removes it, "
                "or give this one another --name."
            )
        if not run.plan.exists():
            yield run
            return
        if not run.removed():
            run.log_event(REMOVED, "")  # from now on the key belongs to the new run
        os.rename(run.path, _old_name(run.path))
        run.path.mkdir()
    with _locked(run):
        yield run


def give_to_caller(run: RunDir) -> None:
    """Make the user who has called sudo the owner of a run, for ``report`` and ``export``."""
    if caller := _sudo_caller(run):
        for _, folders, files, parent in os.fwalk(run.path, topdown=False):
            for name in (*folders, *files):
                os.chown(name, *caller, dir_fd=parent, follow_symlinks=False)
        os.chown(run.path, *caller)


def _sudo_caller(run: RunDir) -> tuple[int, int] | None:
    """Return the user and group for which root keeps this run; None if it does not."""
    user, group = os.environ.get("SUDO_UID", ""), os.environ.get("SUDO_GID", "")
    is_kept = os.geteuid() == 0 and run.path.parent.parent == fleet_files.SUDO_RUNS
    return (int(user), int(group)) if is_kept and user.isdigit() and group.isdigit() else None


def stop_lock_holder(run: RunDir, patience: float) -> bool:
    """End the process that has locked a run; return whether it had to be killed.

    A process that is already removing the run may finish.

    Raises:
        RunError: the process cannot be ended, or takes too long to remove the run.
    """
    if not _signal_and_wait(run, signal.SIGTERM, patience):
        if not _signal_and_wait(run, signal.SIGKILL, patience):
            raise RunError(f"Process {lock_holder(run)}, which uses run {run.name}, does not end.")
        return True
    return False


def _signal_and_wait(run: RunDir, number: signal.Signals, patience: float) -> bool:
    """Signal the process that has locked a run, and wait until the lock is free."""
    pid = lock_holder(run)
    if pid and not _is_ending(run):
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            pass  # it has just ended
        except PermissionError as error:
            raise RunError(
                f"Run {run.name} is used by process {pid} of another user: run this as that user."
            ) from error
    deadline = time.monotonic() + patience
    while lock_holder(run) is not None:
        if time.monotonic() > deadline:
            if _is_ending(run):
                raise _in_use(run)
            return False
        time.sleep(POLL)
    return True


def _is_ending(run: RunDir) -> bool:
    """Return whether the process that has locked a run is removing it."""
    try:
        return lock_holder(run) is not None and run.lock.read_text().split()[1:] == [ENDING]
    except FileNotFoundError:
        return False  # the directory has just been renamed


@contextmanager
def _locked(run: RunDir, why: str = "") -> Iterator[None]:
    # Children do not inherit the lock: a peer that outlives the launcher must not seem to be it.
    with run.lock.open("ab+") as file:
        if not _try_lock(file) or not _is_same_file(file, run.lock):
            raise _in_use(run)
        file.truncate(0)
        file.write(f"{os.getpid()} {why}".strip().encode())
        file.flush()
        yield


def _in_use(run: RunDir) -> RunError:
    pid = lock_holder(run)
    by = f" by process {pid}" if pid else ""
    if _is_ending(run):
        return RunError(f"Run {run.name} is already being removed{by}: wait until that is done.")
    return RunError(
        f"Run {run.name} is in use{by}: `python -m testnet down {run.name}` ends it, or give this "
        "one another --name."
    )


def _try_lock(file: IO[bytes]) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError as error:
        raise RunError(
            f"{file.name} cannot be locked ({error.strerror}), as on some network drives: set "
            f"{fleet_files.RUNS_VARIABLE} to a folder on another drive."
        ) from error
    return True


def _is_same_file(file: IO[bytes], path: Path) -> bool:
    """Return whether a path still names this open file: its directory may have been renamed."""
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False


def _old_name(path: Path) -> Path:
    taken = [
        int(match["number"])
        for each in path.parent.iterdir()
        if (match := OLD.fullmatch(each.name)) is not None and match["name"] == path.name
    ]
    return path.with_name(f"{path.name}.{max(taken, default=0) + 1}")
