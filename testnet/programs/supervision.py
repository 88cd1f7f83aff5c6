"""Notices copies of a user's program that do not join, or that have nobody left to train with.

Nobody knows how long a program's rounds should take, so its fleet has no overall deadline.
"""

from collections.abc import Collection
from dataclasses import dataclass

from p2pfl_torrent.statistics import Joined, PeerEvent, RoundFinished, RoundStarted

MAX_SOLO = 3  # attempts at one round without other members, as `p2pfl-torrent join` makes
REMINDER_SECONDS = 60.0


@dataclass(slots=True)
class _Progress:
    started: float
    has_joined: bool = False
    has_begun: bool = False
    solo_rounds: int = 0
    reminders: int = 0


class Supervisor:
    """Follows each peer since its latest start. Times are monotonic seconds.

    Args:
        start_timeout: seconds within which a peer must join.
    """

    def __init__(self, start_timeout: float) -> None:
        self._timeout = start_timeout
        self._peers: dict[str, _Progress] = {}

    def started(self, name: str, now: float) -> None:
        """Record that a peer was started, or started again."""
        self._peers[name] = _Progress(now)

    def handle_event(self, name: str, event: PeerEvent) -> None:
        """Process a peer's event."""
        peer = self._peers[name]
        if isinstance(event, Joined):
            peer.has_joined = True
        elif isinstance(event, RoundStarted):
            peer.has_begun = True
        elif isinstance(event, RoundFinished):
            is_repeated = event.report.solo and event.report.next_round == event.report.round
            peer.solo_rounds = peer.solo_rounds + 1 if is_repeated else 0

    def overdue(self, alive: Collection[str], now: float) -> list[str]:
        """Return the peers that have not joined in time."""
        return [name for name in alive if self._seconds_outside(name, now) > self._timeout]

    def pop_reminders(self, alive: Collection[str], now: float) -> list[str]:
        """Return the peers that have not joined for another minute."""
        due = []
        for name in alive:
            minutes = int(self._seconds_outside(name, now) // REMINDER_SECONDS)
            if minutes > self._peers[name].reminders:
                self._peers[name].reminders = minutes
                due.append(name)
        return due

    def are_stranded(self, alive: Collection[str], now: float) -> bool:
        """Return whether all remaining peers wait for members that have ended."""
        return 0 < len(alive) < len(self._peers) and all(
            peer.solo_rounds >= MAX_SOLO
            or (not peer.has_begun and now - peer.started > self._timeout)
            for peer in map(self._peers.__getitem__, alive)
        )

    def _seconds_outside(self, name: str, now: float) -> float:
        peer = self._peers[name]
        return 0.0 if peer.has_joined else now - peer.started
