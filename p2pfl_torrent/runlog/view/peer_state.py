"""The current state of one peer, from its events and latest statistics."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from p2pfl_torrent.runlog.history.run_history import PeerHistory, mean_score
from p2pfl_torrent.statistics import (
    Joined,
    Left,
    PeerEvent,
    PeerStatistics,
    RoundClosed,
    RoundFinished,
    RoundStarted,
    SitesChanged,
    StateProgress,
    TrainingProgress,
    UpdateProgress,
)
from p2pfl_torrent.wording import printable

LOST_PHASES = ("failed", "killed", "gone", "silent")
"""Phases of peers that ended unexpectedly. A silent one may yet write again."""


@dataclass
class PeerState(PeerHistory):
    """A peer with its current state.

    Attributes:
        phase: one of ``PeerStatistics.phase``, or "starting", "left", "failed", "killed", "gone" or
            "silent".
        batches: number of batches done, and in total, in this round.
        links: the neighbours that it was connected to when it last had any.
        exchange_share: the highest ``PeerStatistics.exchange_share`` of the current round. That
            falls when a peer decides to fetch more, and a bar must not.
        is_downloading: whether it has begun to download the others' model in this round.
        problem: the error, if the phase is "failed".
    """

    phase: str = "starting"
    batches: tuple[int, int] = (0, 0)
    loss: float | None = None
    snapshot: PeerStatistics | None = None
    links: frozenset[str] = frozenset()
    exchange_share: float = 0.0
    is_downloading: bool = False
    problem: str = ""

    @property
    def is_lost(self) -> bool:
        """Whether it ended unexpectedly."""
        return self.phase in LOST_PHASES

    @property
    def has_ended(self) -> bool:
        """Whether it no longer runs."""
        return self.phase == "left" or self.is_lost

    @property
    def is_unfinished(self) -> bool:
        """Whether it has ended before the end of the run."""
        return self.has_ended and self.shown_phase != "left"

    @property
    def shown_phase(self) -> str:
        """Its phase, or a more exact word.

        That is "downloading" a model, "waiting" for members that train, "stopped" by an error or a
        signal, or "left early" because its program has ended its loop.
        """
        if self.phase == "left":
            if self.ending in ("stopped", "failed"):
                return "stopped"
            return "left early" if self.ending == "left" else "left"
        if self.is_downloading and self.phase in ("exchanging", "aggregating"):
            return "downloading"
        # A wait for members, or for the partners of a secure sum, comes before the exchange.
        if self.phase in ("joining", "training") and self.sites.round == self.round:
            if any(own.state == "waiting" for own in self.sites.rows[:1]):
                return "waiting"
        shown = self.snapshot
        if self.phase != "exchanging" or shown is None:
            return self.phase
        if shown.mode:
            return "waiting" if shown.is_waiting else self.phase
        # Logs of older versions do not list the members that a peer waits for.
        published = sum(update.round == shown.round for update in self.other_updates)
        is_waiting = shown.completeness == 1 and published < len(shown.members) - 1
        return "waiting" if is_waiting else self.phase

    @property
    def accuracies(self) -> list[float]:
        """The accuracy after each round in which the model was evaluated."""
        scores = (report.accuracy_after for report in self.reports.values())
        return [score for score in scores if score is not None]

    @property
    def depth(self) -> float | None:
        """``OwnerReport.depth`` of its own update in its last round; None if it has not counted."""
        owners = () if self.last_report is None else self.last_report.owners
        return next((own.depth for own in owners if own.owner == self.peer and own.merged), None)

    @property
    def other_updates(self) -> list[UpdateProgress]:
        """The progress of other peers' updates, without its own, which is always complete."""
        if self.snapshot is None:
            return []
        return [update for update in self.snapshot.progress if update.owner != self.snapshot.peer]

    @property
    def rates(self) -> tuple[float, float]:
        """Bytes per second received and sent."""
        if self.snapshot is None or self.has_ended:
            return 0.0, 0.0
        neighbours = self.snapshot.neighbours
        return sum(n.rate_down for n in neighbours), sum(n.rate_up for n in neighbours)

    def handle_event(self, event: PeerEvent) -> None:
        """Process an event."""
        super().handle_event(event)
        is_new_start = isinstance(event, SitesChanged) and self.phase in ("starting", "left")
        if isinstance(event, Joined) or is_new_start:
            self.phase = "joining"
        elif isinstance(event, RoundStarted):
            self.phase, self.batches = "training", (0, 0)
            self.is_downloading = False
        elif isinstance(event, TrainingProgress):
            self.batches = (event.done, event.total)
            self.loss = event.loss if event.loss is not None else self.loss
        elif isinstance(event, RoundFinished):
            self.loss = event.report.metrics.get("loss", self.loss)
        elif isinstance(event, RoundClosed):
            self.phase = "aggregating"
        elif isinstance(event, StateProgress):
            self.is_downloading = event.done < event.total
        elif isinstance(event, Left):
            self.phase = "left"

    def update_statistics(self, snapshot: PeerStatistics) -> None:
        """Process new statistics."""
        last = self.snapshot
        has_collected = last is not None and last.round == snapshot.round and last.bytes_to_collect
        before = self.exchange_share if has_collected else 0.0
        self.exchange_share = max(before, snapshot.exchange_share)
        self.snapshot = snapshot
        self.peer = snapshot.peer
        self.last_event = max(self.last_event, snapshot.sites.time)
        if snapshot.sites.time >= self.sites.time:
            self.sites = snapshot.sites
        if self.phase == "silent":
            self.ending = ""
        self.links = frozenset(n.peer for n in snapshot.neighbours if n.connected) or self.links
        if self.phase not in ("left", "failed"):
            self.phase = snapshot.phase
            self.round = max(self.round, min(snapshot.round, snapshot.total_rounds))

    def mark_silent(self) -> None:
        """Record that its logs have stood still for long, or since the others have lost it."""
        self.phase = self.ending = "silent"

    def mark_failed(self, problem: str) -> None:
        """Record that the peer has ended with an error."""
        self.phase, self.problem = "failed", printable(problem)


def current_peers(peers: Collection[PeerState]) -> list[PeerState]:
    """Return the peers that count in a current mean: those that have not dropped out.

    If all have, these are the peers that came furthest.
    """
    if remaining := [peer for peer in peers if not peer.is_unfinished]:
        return remaining
    furthest = max((max(peer.reports, default=0) for peer in peers), default=0)
    return [peer for peer in peers if max(peer.reports, default=0) == furthest]


def current_score(peers: Collection[PeerState], name: str) -> float | None:
    """Return the ``mean_score`` that the ``current_peers`` had after their latest scored merge."""
    scores = []
    for peer in current_peers(peers):
        scored = (each for each in reversed(peer.reports.values()) if name in each.scores("after"))
        if report := next(scored, None):
            scores.append((report.scores("after")[name], report.test_samples))
    return mean_score(scores)
