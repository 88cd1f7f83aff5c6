"""The current state of a swarm, from its peers' events and statistics."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from p2pfl_torrent.runlog.fleet_files import FleetPeer
from p2pfl_torrent.runlog.history.run_history import RunHistory
from p2pfl_torrent.runlog.view.event_narrator import EventNarrator, SiteNarrator
from p2pfl_torrent.runlog.view.peer_state import PeerState
from p2pfl_torrent.runlog.view.replication import ReplicationTracker
from p2pfl_torrent.statistics import (
    ChunkReceived,
    Joined,
    PeerEvent,
    PeerStatistics,
    RoundStarted,
    SiteTable,
)
from p2pfl_torrent.wording import printable

MAX_EVENTS = 200  # most lines to keep; the view shows as many as fit


class SwarmState(RunHistory[PeerState]):
    """The peers that a view shows, and the latest events.

    Args:
        total_rounds: the run's number of rounds; if it is 0, it and the topology are taken from the
            statistics.
        peers: the peers' names or, for a fleet, their devices.
    """

    def __init__(
        self, name: str, topology: str, total_rounds: int, peers: Iterable[str | FleetPeer]
    ) -> None:
        seats = [FleetPeer(peer, "", "") if isinstance(peer, str) else peer for peer in peers]
        super().__init__(name, topology, total_rounds, seats, PeerState)
        self.latest_events: deque[str] = deque(maxlen=MAX_EVENTS)
        self.replication = ReplicationTracker()
        self._narrator = EventNarrator(self)
        self._site_narrator = SiteNarrator(self)

    def add_peer(self, seat: FleetPeer) -> None:
        """Add a peer that started after the view."""
        self.seats[seat.label] = seat
        self.peers[seat.label] = PeerState(seat.label)

    def rename_peer(self, label: str, seat: FleetPeer) -> None:
        """Give a peer that has not joined yet the label of another seat. It keeps its place."""
        self.peers[label].label = seat.label
        self.peers = {peer.label: peer for peer in self.peers.values()}
        seats = self.seats | {seat.label: seat}
        self.seats = {each: seats[each] for each in self.peers}

    def handle_event(self, label: str, event: PeerEvent, t: float = 0.0) -> list[str]:
        """Process a peer's event of the time ``t``; return the lines that describe it, if any."""
        if isinstance(event, RoundStarted) and 0 < self.total_rounds < event.round:
            return []  # a peer logs the start of another round after the last one
        self.record_event(self.peers[label], event, t)
        self._keep_marked_killed(label)
        if isinstance(event, ChunkReceived):
            self.replication.record_chunk(label, event)
        if len(self.peers) > 1 or self.trains_alone:
            return self.add_lines(self._narrator.describe(label, event))
        if isinstance(event, Joined):
            self._narrator.describe(label, event)  # it counts this peer if further logs appear
        return self.add_lines(self._site_narrator.describe(label, event))

    def update_statistics(self, label: str, snapshot: PeerStatistics) -> None:
        """Process a peer's statistics."""
        if not self.total_rounds:
            self.topology, self.total_rounds = snapshot.topology, snapshot.total_rounds
        self.peers[label].update_statistics(snapshot)
        self._keep_marked_killed(label)
        self.replication.record_progress(self.peers[label])

    def mark_failed(self, label: str, problem: str) -> list[str]:
        """Record that a peer has ended with an error; return the lines that describe it."""
        self.peers[label].mark_failed(problem)
        return self.add_lines(
            [f"{label} failed: {problem}", *self._narrator.describe_finished_rounds()]
        )

    def add_lines(self, lines: Iterable[str]) -> list[str]:
        """Add lines to the latest events; return them with control characters escaped."""
        shown = [printable(line) for line in lines]
        self.latest_events.extend(shown)
        return shown

    @property
    def shown_sites(self) -> SiteTable | None:
        """The table of all sites; None if the view has the logs of all, which show more."""
        return self.site_table() if self.lacks_logs else None

    @property
    def round(self) -> int:
        """The lowest current round of the running peers; if none runs, the highest of all."""
        running = [peer.round for peer in self.peers.values() if not peer.has_ended]
        return min(running, default=max((peer.round for peer in self.peers.values()), default=0))

    def _keep_marked_killed(self, label: str) -> None:
        """Keep a killed peer marked as killed when older lines of its log are read later."""
        if label in self.down:
            self.peers[label].phase = "killed"
