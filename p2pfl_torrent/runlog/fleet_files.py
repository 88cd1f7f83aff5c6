"""Reads the run directory of a fleet: its peers, its events and the faults injected into it.

    fleet.json      the peers with their devices and run directories
    fleet.jsonl     events of the fleet, written by its launcher
    faults.jsonl    each injected fault, with its peers and whether it succeeded
    lock            locked by the process that runs or ends the fleet; contains its process id

Each line of the two logs has ``t``, ``what`` and ``text``; ``testnet`` writes more fields.
"""

import dataclasses
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.parsing.user_input import repair_text
from p2pfl_torrent.runlog import EVENTS, RunLogError, read_statistics
from p2pfl_torrent.runlog.history.fleet import UNREADABLE_EVENT, FleetEvent, FleetFile, FleetPeer
from p2pfl_torrent.runlog.log_reader import LineTail, read_json
from p2pfl_torrent.system.files import replace, try_lock
from p2pfl_torrent.wording import name_order

FLEET = "fleet.json"
FLEET_EVENTS_FILE = "fleet.jsonl"
FAULTS = "faults.jsonl"
LOCK = "lock"


RUNS_VARIABLE = "P2PFL_TESTNET_RUNS"

SUDO_RUNS = Path("/var/lib/p2pfl-torrent")
"""Has a folder for each user's runs under sudo. The user cannot read root's home, and peers, which
give up root's privileges, cannot read the user's."""

SWEEP_SUFFIX = ".sweep.json"
"""Follows a sweep's name in that of the file which lists its runs."""

VARIED_SUFFIX = ".varied.json"
"""Likewise for the file with each run's values of ``--vary``."""


class NoRunError(RunLogError):
    """There is no run in the given place."""


def runs_root(environment: Mapping[str, str] = os.environ) -> Path:
    """Return the directory for new runs that are known by their name."""
    return runs_roots(environment)[0]


def runs_roots(environment: Mapping[str, str] = os.environ) -> list[Path]:
    """Return all directories with this user's runs, with and without sudo."""
    if chosen := environment.get(RUNS_VARIABLE):
        return [Path(os.path.expanduser(chosen)).absolute()]
    state = environment.get("XDG_STATE_HOME") or "~/.local/state"
    state = os.path.expanduser(state)
    if state.startswith("~"):  # a container's user may have no home
        state = os.path.abspath(".state")
    home = Path(state, "p2pfl-torrent", "testnet")
    user, caller = environment.get("USER"), environment.get("SUDO_USER", "root")
    if user == "root" and caller != "root":
        return [SUDO_RUNS / caller, home]
    return [home, SUDO_RUNS / user] if user else [home]


def find_named(name: str) -> Path:
    """Return the newest entry of this name in ``runs_roots``, or the path for a new one."""
    found = [root / name for root in runs_roots() if os.path.exists(root / name)]
    return max(found, key=os.path.getmtime, default=runs_root() / name)


def write_sweep(name: str, runs: Sequence[str]) -> None:
    """Record the names of a sweep's runs."""
    runs_root().mkdir(parents=True, exist_ok=True)
    _write_json(runs_root() / f"{name}{SWEEP_SUFFIX}", runs)


def write_varied(sweep: str, values: Mapping[str, Mapping[str, str]]) -> None:
    """Record the varied values of a sweep's runs, by the names of the runs."""
    _write_json(runs_root() / f"{sweep}{VARIED_SUFFIX}", values)


def read_varied(sweep: str) -> dict[str, dict[str, str]]:
    """Return what ``write_varied`` has recorded; nothing for a sweep of an older version."""
    return read_json(find_named(f"{sweep}{VARIED_SUFFIX}"), dict[str, dict[str, str]]) or {}


def find_sweep(name: str) -> list[Path] | None:
    """Return the directories of a sweep's runs, which may not exist yet.

    Returns None if there is no such sweep, or if a run of this name is newer.
    """
    file, run = find_named(f"{name}{SWEEP_SUFFIX}"), find_named(name) / FLEET
    if not file.exists() or (run.exists() and run.stat().st_mtime > file.stat().st_mtime):
        return None
    return [file.parent / each for each in read_json(file, list[str]) or ()]


def read_fleet(directory: Path) -> FleetFile | None:
    """Read ``fleet.json``; None if the directory is not that of a fleet.

    Raises:
        RunLogError: the file cannot be read or is not valid.
    """
    return read_json(directory / FLEET, FleetFile)


def is_run(directory: Path) -> bool:
    """Return whether a directory has the files of a fleet, or the logs of any peer."""
    return (directory / FLEET).exists() or bool(log_folders(directory))


def find_run(name: str) -> Path:
    """Find the directory of a run, given by its path or by the name of a fleet.

    Raises:
        NoRunError: there is no such run.
    """
    for path in (Path(name), find_named(name)):
        if is_run(path):
            return path
    raise NoRunError(
        f"No run found at {name}: give the run directory of a peer, a demo or a fleet, or a "
        "fleet's name."
    )


def read_run(directory: Path) -> FleetFile:
    """List the peers of a run, from ``fleet.json`` or else from the logs in the directory.

    Raises:
        NoRunError: the directory has neither.
        RunLogError: a file cannot be read or is not valid.
    """
    fleet = read_fleet(directory)
    if fleet is not None and fleet.rounds:
        return fleet
    seats = find_peers(directory) if fleet is None else fleet.seats
    if not seats:
        raise NoRunError(
            f"{directory} is not a run directory: there is no {EVENTS} in it or its folders."
        )
    seen = next(filter(None, (read_statistics(directory / seat.run_dir) for seat in seats)), None)
    topology, rounds = (seen.topology, seen.total_rounds) if seen is not None else ("", 0)
    if fleet is not None:
        return dataclasses.replace(fleet, topology=topology, rounds=rounds)
    return FleetFile(repair_text(directory.absolute().name), topology, rounds, seats)


def find_peers(directory: Path) -> tuple[FleetPeer, ...]:
    """List the peers that have logs in a directory or its folders, named after their folders."""
    return tuple(
        FleetPeer(repair_text(path.absolute().name), "", str(path.relative_to(directory)))
        for path in log_folders(directory)
    )


def log_folders(directory: Path) -> list[Path]:
    """Find the peers' run directories: this one, or those in it (``peer-2`` before ``peer-10``)."""
    if (directory / EVENTS).exists():
        return [directory]
    folders = (path.parent for path in directory.glob(f"*/{EVENTS}"))
    return sorted(folders, key=lambda folder: name_order(folder.name))


def write_fleet(directory: Path, fleet: FleetFile) -> None:
    """Write ``fleet.json``."""
    _write_json(directory / FLEET, fleet)


def _write_json(path: Path, content: object) -> None:
    """Write a file in one step, so that readers never see a part of it."""
    fresh = path.with_name(f"{path.name}.new")
    fresh.write_bytes(msgspec.json.format(msgspec.json.encode(content)))
    replace(fresh, path)


def launcher_pid(directory: Path) -> int | None:
    """Return the id of the process that runs a fleet, or None if there is none.

    The system releases the lock when that process ends; 0 means that it has not written its id yet.
    """
    try:
        with (directory / LOCK).open("rb") as file:
            with suppress(OSError):  # a drive without locks; a run there must be a copy
                if not try_lock(file.fileno(), is_shared=True):
                    written = file.read().split()
                    return int(written[0]) if written and written[0].isdigit() else 0
    except FileNotFoundError:
        pass
    return None


class FleetEventTail:
    """Reads the new events of a growing log of a fleet."""

    def __init__(self, path: Path) -> None:
        self._tail = LineTail(path)
        self._t = 0.0  # time of the last event, used for an unreadable line

    def poll(self) -> list[FleetEvent]:
        """Return the events since the last call; none if the file does not exist yet.

        A line that a crash or a full disk has damaged becomes an event that says so.

        Raises:
            RunLogError: the file cannot be read.
        """
        found = []
        for number, line in self._tail.poll():
            event = decode_fleet_event(line, FleetEvent)
            if event is None:
                text = f"{self._tail.path.name}, line {number} cannot be read and was skipped"
                event = FleetEvent(self._t, UNREADABLE_EVENT, text, ok=False)
            self._t = event.t
            found.append(event)
        return found


def decode_fleet_event[N: FleetEvent](line: bytes, kind: type[N]) -> N | None:
    """Decode a line as an event of class ``kind``; None if it is not one."""
    try:
        return msgspec.json.decode(line, type=prepared(kind))
    except MALFORMED:
        return None
