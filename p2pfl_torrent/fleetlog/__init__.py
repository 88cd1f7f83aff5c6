"""Reads the run directory of a fleet: its peers, its events and the faults injected into it.

    fleet.json      the peers with their devices and run directories
    fleet.jsonl     events of the fleet, written by its launcher
    faults.jsonl    each injected fault, with its peers and whether it succeeded
    lock            locked by the process that runs or ends the fleet; contains its process id

Each line of the two logs has ``t``, ``what`` and ``text``; ``testnet`` writes more fields.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import TypeVar

import msgspec

from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.user_events import Joined
from p2pfl_torrent.core.user_input import repair_text
from p2pfl_torrent.runlog import (
    EVENTS,
    LineTail,
    RunLogError,
    read_events,
    read_json,
    read_statistics,
)
from p2pfl_torrent.system.files import replace, try_lock

FLEET = "fleet.json"
FLEET_EVENTS_FILE = "fleet.jsonl"
FAULTS = "faults.jsonl"
LOCK = "lock"

ENDED_EVENT = "ended"
"""``what`` of a fleet's last event."""

UNREADABLE_EVENT = "unreadable"
"""``what`` of the event that replaces an unreadable line."""

EVENTS_BEFORE_JOINING = 50  # most that are read to find a site's name

RUNS_VARIABLE = "P2PFL_TESTNET_RUNS"


class NoRunError(RunLogError):
    """There is no run in the given place."""


@dataclass(frozen=True, slots=True)
class FleetPeer:
    """A peer of a fleet.

    Attributes:
        label: its name.
        device: its type of device.
        run_dir: its run directory, relative to the fleet's.
        gpu: its share of a GPU, in thousandths; None without one.
        up: its upload rate in bit/s; None without a limit.
        down: its download rate in bit/s; None without a limit.
    """

    label: str
    device: str
    run_dir: str
    gpu: int | None = None
    up: float | None = None
    down: float | None = None


@dataclass(frozen=True, slots=True)
class FleetFile:
    """The content of ``fleet.json``.

    Attributes:
        name: the run's name.
        topology: a short name of the overlay, such as ``mesh of 3``.
        rounds: the total number of rounds.
        seats: the peers.
    """

    name: str
    topology: str
    rounds: int
    seats: tuple[FleetPeer, ...]


@dataclass(frozen=True, slots=True)
class FleetEvent:
    """An event of a fleet, or a fault injected into it.

    Attributes:
        t: seconds since 1970.
        what: the kind of event, or a fault's action.
        text: a description; can be empty.
        fault: the fault's name; empty for other events.
        peers: the peers affected.
        others: the peers on the other side of a partition.
        ends: whether this event ends the fault.
        ok: whether it succeeded.
    """

    t: float
    what: str
    text: str
    fault: str = ""
    peers: tuple[str, ...] = ()
    others: tuple[str, ...] = ()
    ends: bool = False
    ok: bool = True


N = TypeVar("N", bound=FleetEvent)


def runs_root(environment: Mapping[str, str] = os.environ) -> Path:
    """Return the directory of the runs that are known by their name."""
    chosen = environment.get(RUNS_VARIABLE)
    if chosen:
        return Path(chosen).expanduser().absolute()
    state = environment.get("XDG_STATE_HOME") or "~/.local/state"
    return Path(state).expanduser() / "p2pfl-torrent" / "testnet"


def read_fleet(directory: Path) -> FleetFile | None:
    """Read ``fleet.json``; None if the directory is not that of a fleet.

    Raises:
        RunLogError: the file cannot be read or is not valid.
    """
    return read_json(directory / FLEET, FleetFile)


def find_run(name: str) -> Path:
    """Find the directory of a run, given by its path or by the name of a fleet.

    Raises:
        NoRunError: there is no such run.
    """
    for path in (Path(name), runs_root() / name):
        if (path / FLEET).exists() or log_folders(path):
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
    if fleet is not None:
        return fleet
    seats = find_peers(directory)
    if not seats:
        raise NoRunError(
            f"{directory} is not a run directory: there is no {EVENTS} in it or its folders."
        )
    seen = next(filter(None, (read_statistics(directory / seat.run_dir) for seat in seats)), None)
    topology, rounds = (seen.topology, seen.total_rounds) if seen is not None else ("", 0)
    return FleetFile(repair_text(directory.absolute().name), topology, rounds, seats)


def find_peers(directory: Path) -> tuple[FleetPeer, ...]:
    """List the peers that have logs in a directory or its folders.

    Each is named after its site or, if that has no name or several logs, after its folder.
    """
    sites = {path: _site_name(path) for path in log_folders(directory)}
    taken = Counter([*sites.values(), *(path.name for path in sites if path.name != sites[path])])
    return tuple(
        FleetPeer(
            site if site and taken[site] == 1 else repair_text(path.absolute().name),
            "",
            str(path.relative_to(directory)),
        )
        for path, site in sites.items()
    )


def _site_name(run_dir: Path) -> str:
    """Return the name with which the peer of a log has first joined; empty if there is none."""
    with suppress(RunLogError):
        for logged in islice(read_events(run_dir), EVENTS_BEFORE_JOINING):
            if isinstance(event := logged.event, Joined):
                return event.names.get(event.peer, "")
    return ""


def log_folders(directory: Path) -> list[Path]:
    """Find the peers' run directories: this one, or those in it (``peer-2`` before ``peer-10``)."""
    if (directory / EVENTS).exists():
        return [directory]

    def place(path: Path) -> list[int | str]:
        return [int(part) if part.isdigit() else part for part in re.split(r"(\d+)", path.name)]

    return sorted((path.parent for path in directory.glob(f"*/{EVENTS}")), key=place)


def write_fleet(directory: Path, fleet: FleetFile) -> None:
    """Write ``fleet.json`` in one step, so that readers never see a part of it."""
    fresh = directory / f"{FLEET}.new"
    fresh.write_bytes(msgspec.json.format(msgspec.json.encode(fleet)))
    replace(fresh, directory / FLEET)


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


def decode_fleet_event(line: bytes, kind: type[N]) -> N | None:
    """Decode a line as an event of class ``kind``; None if it is not one."""
    try:
        return msgspec.json.decode(line, type=prepared(kind))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None
