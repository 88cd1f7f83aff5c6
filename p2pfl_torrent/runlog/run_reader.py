"""Reads the run directory of a peer, a fleet or a demo into a history, also while it grows."""

import heapq
import time
from collections.abc import Iterator
from contextlib import suppress
from operator import itemgetter
from pathlib import Path

from p2pfl_torrent.core.user_events import PeerEvent
from p2pfl_torrent.runlog import fleet_files
from p2pfl_torrent.runlog.history.fleet import (
    UNREADABLE_EVENT,
    FleetEvent,
    describe_simulated_time,
)
from p2pfl_torrent.runlog.history.peer_history import PeerHistory
from p2pfl_torrent.runlog.history.run_history import SILENCE, RunHistory
from p2pfl_torrent.runlog.log_format import STATISTICS, RunLogError
from p2pfl_torrent.runlog.log_reader import (
    MAX_BATCH,
    EventTail,
    read_events,
    read_samples,
    read_statistics,
)
from p2pfl_torrent.runlog.run_origin import ORIGIN

_Timed = tuple[float, PeerHistory | None, FleetEvent | PeerEvent]  # with its time and its peer


def new_history[R: RunHistory](directory: Path, kind: type[R]) -> R:
    """Return a history without events for the peers in a run directory; errors as ``read_run``."""
    fleet = fleet_files.read_run(directory)
    is_fleet = (directory / fleet_files.FLEET).exists()
    run = kind(fleet.name, fleet.topology, fleet.rounds, fleet.seats, is_fleet=is_fleet)
    run.renames_peers = not is_fleet
    run.simulated_time = describe_simulated_time(fleet.settings)
    run.training = fleet.training
    run.congestion = fleet.congestion
    # Only older virtual runs, which have no origin, have logged the wrong clocks.
    run.has_wrong_clocks = not (run.simulated_time and (directory / ORIGIN).exists())
    return run


def load_run(directory: Path) -> RunHistory:
    """Read a whole run directory; the run may have ended, been killed or still be running.

    Raises:
        NoRunError: there are no logs in it.
        RunLogError: a file cannot be read, or has a newer format.
    """
    now = time.time()  # long logs take a while to read
    has_launcher = fleet_files.launcher_pid(directory) is not None
    run = new_history(directory, RunHistory)
    errors: list[RunLogError] = []
    for event in RunReader(directory, run).new_fleet_events():
        if event.what == UNREADABLE_EVENT:
            run.unreadable_lines += 1
        else:
            run.handle_fleet_event(event)
    for peer in list(run.peers.values()):
        run_dir = directory / peer.seat.run_dir
        for logged in read_events(run_dir, errors.append):
            run.handle_event(peer.label, logged.event, logged.t)
        for sample in read_samples(run_dir, errors.append):
            peer.traffic.add(sample)
        with suppress(RunLogError):  # the events alone give a page
            if not peer.ending and (snapshot := read_statistics(run_dir)) is not None:
                run.update_statistics(peer.label, snapshot)
    run.unreadable_lines += len(errors)
    if not any(peer.last_event for peer in run.peers.values()):
        raise fleet_files.NoRunError(
            f"{directory} has no events yet, so there is nothing to report: try again later."
        )
    furthest = run.last_report.next_round if run.last_report else 1
    for peer in run.peers.values():
        is_writing = peer.last_event > now - SILENCE and not run.is_lost(peer)
        # A launcher also knows that a frozen peer runs.
        if not peer.has_ended and not (has_launcher if run.is_fleet else is_writing):
            peer.phase = "silent"
        # Its log says "finished". A restarted peer may have come back only for the final model.
        if peer.ending == "left" and 0 < peer.round < furthest and not peer.was_restarted:
            peer.stopped = "its training ended before that of the others"
    if run.lacks_logs and run.observer is not None:
        run.name = run.observer.sites.name or run.name
    return run


class RunReader:
    """Passes what is new in a run directory to a history."""

    def __init__(self, directory: Path, run: RunHistory) -> None:
        self._directory = directory
        self._run = run
        self._tails: dict[PeerHistory, EventTail] = {}
        names = fleet_files.FLEET_EVENTS_FILE, fleet_files.FAULTS
        self._fleet_tails = [fleet_files.FleetEventTail(directory / name) for name in names]
        self._statistics_read: dict[PeerHistory, int] = {}  # modification time of the last read

    def add_new_peers(self) -> None:
        """Follow also the peers whose folders have appeared in the directory since the start."""
        known = {peer.seat.run_dir for peer in self._run.peers.values()}
        for seat in fleet_files.find_peers(self._directory):
            if seat.run_dir not in known:
                self._run.add_peer(seat)

    def new_fleet_events(self) -> list[FleetEvent]:
        """Return the fleet's events since the last call, in order, without passing them on."""
        events = (event for tail in self._fleet_tails for event in tail.poll())
        return sorted(events, key=lambda event: event.t)

    def read_events(self) -> Iterator[tuple[str, PeerEvent | None, list[str]]]:
        """Pass on the new events of all logs by their time.

        Yields:
            The label of each event's peer, the event unless it is the fleet's, and its lines.

        Raises:
            RunLogError: a log cannot be read or is not valid.
        """
        run = self._run
        of_fleet: list[_Timed] = [(event.t, None, event) for event in self.new_fleet_events()]
        logs = map(self._new_events, list(run.peers.values()))
        for t, peer, event in heapq.merge(of_fleet, *logs, key=itemgetter(0)):
            if isinstance(event, FleetEvent):
                yield "", None, run.handle_fleet_event(event)
            elif peer is not None:
                yield peer.label, event, run.handle_event(peer.label, event, t)

    def _new_events(self, peer: PeerHistory) -> Iterator[_Timed]:
        tail = self._tails.setdefault(peer, EventTail(self._folder(peer)))
        while True:
            batch = tail.poll()
            yield from ((logged.t, peer, logged.event) for logged in batch)
            if len(batch) < MAX_BATCH:
                return

    def _folder(self, peer: PeerHistory) -> Path:
        return self._directory / (peer.seat.run_dir or peer.seat.label)

    def read_statistics(self) -> None:
        """Pass on new statistics, and mark the peers that may have been killed."""
        run = self._run
        for peer in run.peers.values():
            age = 0.0
            with suppress(OSError):  # the peer has written none yet
                written = (self._folder(peer) / STATISTICS).stat().st_mtime_ns
                if written == self._statistics_read.get(peer):  # decoding takes time
                    age = time.time() - written / 1e9
                elif (snapshot := read_statistics(self._folder(peer))) is not None:
                    self._statistics_read[peer] = written
                    run.update_statistics(peer.label, snapshot)
            # Between ``agree`` and joining, the program runs without a peer that would write.
            has_peer = any(row.state != "preparing" for row in peer.sites.rows[:1])
            is_running = not peer.has_ended and (
                has_peer or peer.phase not in ("starting", "joining")
            )
            # In a fleet, the launcher reports that itself.
            if is_running and not run.is_fleet and (age > SILENCE or run.is_lost(peer)):
                peer.phase = peer.ending = "silent"
