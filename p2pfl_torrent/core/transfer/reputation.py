"""Bans peers that violate the protocol.

Violations add penalty points. From 1 point on the peer is banned, for a time that doubles with each
further point. Half of the points expire in each ``HALF_LIFE`` after the ban.

Only the peer at fault is penalised: for an altered block the peer that sent it, not the owner of
the update; for a signed statement the peer that signed it, not one that forwarded it.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass

from p2pfl_torrent.core.peer_statistics import Ban
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.transfer_effects import Drop, ReportEvent, TransferEffect
from p2pfl_torrent.core.user_events import PeerDropped

PROTOCOL_VIOLATION = 1.0  # a message that no correct peer sends
ALTERED_BLOCK = 4.0  # cannot be an accident on an authenticated connection
EQUIVOCATION = 0.5  # can happen once to a peer that loses its disk during a round
FALSE_HAVE = 1 / 32  # a chunk announced but not delivered; a damaged disk can lose many

FIRST_BAN = 60.0  # seconds; longer than most retries of a peer with a harmless fault
MAX_BAN = 3600.0  # seconds
HALF_LIFE = 1800.0  # seconds
MAX_OFFENDERS = 4096  # peers with points; an attacker can create any number of identities
NEGLIGIBLE = 1 / 64  # points; less than the lightest violation costs


@dataclass(slots=True)
class _Penalty:
    """A peer's points at the time ``since``: of its last violation, or the end of its ban."""

    points: float
    since: float

    def at(self, now: float) -> float:
        return self.points * math.pow(0.5, max(0.0, now - self.since) / HALF_LIFE)


class Reputation:
    """The penalty points and bans of all peers."""

    def __init__(self) -> None:
        self._penalties: dict[PeerId, _Penalty] = {}

    def __len__(self) -> int:
        return len(self._penalties)

    def banned_for(self, peer: PeerId, now: float) -> float:
        """Seconds until a peer's ban ends; 0 if it is not banned."""
        entry = self._penalties.get(peer)
        return 0.0 if entry is None else max(0.0, entry.since - now)

    def report_violation(
        self, peer: PeerId, weight: float, reason: str, now: float
    ) -> list[TransferEffect]:
        """Add the points of a violation. Returns the effects of a ban if it leads to one.

        A peer that is banned already only loses its connection again. It gets no more points, since
        the violations on its other open streams would otherwise count one by one.
        """
        left = self.banned_for(peer, now)
        if left:
            return [Drop(peer, reason, left)]
        entry = self._penalties.pop(peer, None)
        points = weight + (entry.at(now) if entry is not None else 0.0)
        seconds = min(MAX_BAN, FIRST_BAN * math.pow(2.0, points - 1.0)) if points >= 1.0 else 0.0
        if len(self._penalties) >= MAX_OFFENDERS:
            self._make_room(now)
        self._penalties[peer] = _Penalty(points, now + seconds)
        if not seconds:
            return []
        return [ReportEvent(PeerDropped(peer, reason, seconds)), Drop(peer, reason, seconds)]

    def bans(self, now: float) -> Iterator[Ban]:
        """All current bans."""
        for peer, entry in self._penalties.items():
            if entry.since > now:
                yield Ban(peer, entry.since - now, entry.points)

    def _make_room(self, now: float) -> None:
        """Remove all peers with negligible points, or else the one with the fewest."""
        points_now = {peer: entry.at(now) for peer, entry in self._penalties.items()}
        forgiven = [peer for peer, points in points_now.items() if points < NEGLIGIBLE]
        for peer in forgiven or [min(points_now, key=points_now.__getitem__)]:
            del self._penalties[peer]
