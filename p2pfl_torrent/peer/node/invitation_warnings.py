"""Warns before invitations end, since a site stops when its invitation does."""

from collections.abc import Iterator, Mapping

from p2pfl_torrent.core.membership.credentials import (
    DAY,
    format_date,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.wording import some_of

NOTICE_DAYS = (1, 7)  # a warning is due when an invitation ends within so many days
RENEWAL = "`p2pfl-torrent invite` writes one; a running site reads its file again every minute."


class InvitationWarnings:
    """Warns of each invitation a week before its end, and again a day before."""

    def __init__(self, local: PeerId) -> None:
        self._local = local
        self._warned: dict[PeerId, tuple[int, int]] = {}  # the end, and the days of the notice

    def take_due(self, ends: Mapping[PeerId, int], now: float) -> Iterator[WarningIssued]:
        """Yield the warnings that are due, and have not been given.

        Args:
            ends: the Unix time at which each admitted peer's invitation ends.
        """
        due = []
        for peer, end in sorted(ends.items()):
            days = next((days for days in NOTICE_DAYS if end - now <= days * DAY), None)
            if days is not None and self._warned.get(peer) != (end, days):
                self._warned[peer] = end, days
                due.append(peer)
        if self._local in due:
            due.remove(self._local)
            yield self._warning(self._local, describe_own_end(ends[self._local]))
        if due:
            first = min(due, key=ends.__getitem__)
            date = format_date(ends[first])
            what = f"The invitation of {first} ends on {date}, and that site then stops"
            if len(due) > 1:
                what = f"The invitations of {some_of(due)} end from {date} on, and those sites stop"
            yield self._warning(first, f"{what}. Each needs a new invitation by then: {RENEWAL}")

    def _warning(self, peer: PeerId, message: str) -> WarningIssued:
        end, days = self._warned[peer]
        return WarningIssued(f"invitation of {peer} until {end}, within {days} d", message)


def describe_own_end(end: int) -> str:
    """Return the warning that this site's invitation ends soon."""
    return (
        f"This site's invitation ends on {format_date(end)}, and the site then stops. Ask for a "
        f"new one: {RENEWAL}"
    )
