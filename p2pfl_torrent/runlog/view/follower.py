"""Updates a display from the logs in a run directory."""

from __future__ import annotations

import heapq
import os
import time
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter, itemgetter
from pathlib import Path

from p2pfl_torrent.runlog import STATISTICS, EventTail, read_statistics
from p2pfl_torrent.runlog.fleet_files import (
    FAULTS,
    FLEET_EVENTS_FILE,
    SILENCE,
    FleetEvent,
    FleetEventTail,
    FleetFile,
    find_peers,
    log_folders,
)
from p2pfl_torrent.runlog.log_reader import MAX_BATCH
from p2pfl_torrent.runlog.view.display import Display
from p2pfl_torrent.runlog.view.fleet_state import FleetState
from p2pfl_torrent.statistics import Joined, Left, PeerEvent, SitesChanged

_Timed = tuple[float, str, FleetEvent | PeerEvent]  # with its time, and its peer's label


class RunFollower:
    """Reads the logs of a run's peers and passes new events and statistics to a display.

    Args:
        renames_peers: whether a peer has its folder's name only until its log names its site.
    """

    def __init__(
        self, directory: Path, fleet: FleetFile, display: Display, *, renames_peers: bool = False
    ) -> None:
        self._directory = directory
        self._display = display
        self._dirs = {seat.label: directory / seat.run_dir for seat in fleet.seats}
        self._tails = {label: EventTail(path) for label, path in self._dirs.items()}
        self._fleet_event_tails = [
            FleetEventTail(directory / name) for name in (FLEET_EVENTS_FILE, FAULTS)
        ]
        self._renames_peers = renames_peers
        self._statistics_read: dict[str, int] = {}  # modification time of the last read

    def skip_fleet_events(self) -> None:
        """Process the fleet's events so far without printing them."""
        for event in self._new_fleet_events():
            self._handle_fleet_event(event)

    def add_new_peers(self) -> None:
        """Follow also the peers whose folders have appeared in the directory since the start."""
        known = set(self._dirs.values())
        if known.issuperset(log_folders(self._directory)):
            return
        for seat in find_peers(self._directory):
            if seat.label not in self._dirs and self._directory / seat.run_dir not in known:
                self._dirs[seat.label] = self._directory / seat.run_dir
                self._tails[seat.label] = EventTail(self._dirs[seat.label])
                self._display.swarm.add_peer(seat)

    def poll(self) -> list[tuple[str, PeerEvent]]:
        """Read and show everything new; return the peers' new events in order, with their labels.

        Raises:
            RunLogError: a log cannot be read or is not valid.
        """
        found: list[tuple[str, PeerEvent]] = []
        self.show_new(found.append)
        return found

    def show_new(self, on_event: Callable[[tuple[str, PeerEvent]], None] | None = None) -> None:
        """As ``poll``, but without keeping the events, which may not fit into the memory."""
        fleet_events = [(event.t, "", event) for event in self._new_fleet_events()]
        logs: list[Iterable[_Timed]] = [fleet_events, *map(self._new_events, list(self._tails))]
        has_left = False
        for t, label, event in heapq.merge(*logs, key=itemgetter(0)):
            if isinstance(event, FleetEvent):
                self._display.show_lines(self._handle_fleet_event(event))
                continue
            self._display.show_event(label, event, t)
            has_left |= isinstance(event, Left)
            if on_event is not None:
                on_event((label, event))
        if self._display.is_due or has_left:
            for label in self._tails:
                self._mark_if_silent(label, self._update_statistics(label))
            self._display.refresh()

    def _new_events(self, label: str) -> Iterator[_Timed]:
        tail = self._tails[label]
        while True:
            batch = sorted(tail.poll(), key=attrgetter("t"))
            if any(isinstance(logged.event, Joined | SitesChanged) for logged in batch):
                label = self._name_after_site(label)
            yield from ((logged.t, label, logged.event) for logged in batch)
            if len(batch) < MAX_BATCH:
                return

    def _name_after_site(self, label: str) -> str:
        """Rename a peer whose log has just named its site, and return its label."""
        swarm = self._display.swarm
        if not self._renames_peers or swarm.peers[label].ids:
            return label
        for seat in find_peers(self._directory):
            if self._directory / seat.run_dir == self._dirs[label] and seat.label not in self._dirs:
                swarm.rename_peer(label, seat)
                self._dirs[seat.label] = self._dirs.pop(label)
                self._tails[seat.label] = self._tails.pop(label)
                return seat.label
        return label

    def _new_fleet_events(self) -> list[FleetEvent]:
        return sorted(
            (event for tail in self._fleet_event_tails for event in tail.poll()),
            key=lambda event: event.t,
        )

    def _handle_fleet_event(self, event: FleetEvent) -> list[str]:
        state = self._display.swarm
        return state.handle_fleet_event(event) if isinstance(state, FleetState) else []

    def _update_statistics(self, label: str) -> float:
        """Read a peer's statistics if they are new; otherwise return their age in seconds."""
        try:
            written = os.stat(os.path.join(self._dirs[label], STATISTICS)).st_mtime_ns
        except OSError:
            return 0.0
        if written == self._statistics_read.get(label):  # decoding takes time
            return time.time() - written / 1e9
        self._statistics_read[label] = written
        if (snapshot := read_statistics(self._dirs[label])) is not None:
            self._display.show_statistics(label, snapshot)
        return 0.0

    def _mark_if_silent(self, label: str, age: float) -> None:
        """Mark a peer that may have been killed. In a fleet, the launcher reports that itself."""
        swarm = self._display.swarm
        peer = swarm.peers[label]
        # Between ``agree`` and joining, the program runs without a peer that would write.
        has_peer = any(row.state != "preparing" for row in peer.sites.rows[:1])
        is_running = not peer.has_ended and (has_peer or peer.phase not in ("starting", "joining"))
        is_silent = age > SILENCE or swarm.is_lost(peer)
        if is_running and is_silent and not isinstance(swarm, FleetState):
            peer.mark_silent()
