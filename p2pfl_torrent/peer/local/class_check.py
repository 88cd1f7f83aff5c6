"""Warns if other sites' data sets number their classes differently.

The hash is in the member's record, and not in the swarm's terms: sites that propose a swarm to each
other at the same moment must have equal terms.
"""

from __future__ import annotations

import hashlib

import trio

from p2pfl_torrent.core.membership.statements import CLASSES
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.drivers.membership_driver import MembershipDriver
from p2pfl_torrent.peer.event_feed import EventFeed
from p2pfl_torrent.wording import named

INTERVAL = 10.0  # seconds, so that the warning does not wait for the end of a long round
DIGITS = 12


class ClassCheck:
    """Announces a hash of this site's ``class_to_idx``, and compares it with the others' hashes."""

    def __init__(
        self, membership: MembershipDriver, feed: EventFeed, nursery: trio.Nursery
    ) -> None:
        self._membership = membership
        self._feed = feed
        self._nursery = nursery
        self._entry = ""
        self._count = 0

    def begin(self, classes: str, count: int) -> None:
        """Announce so many classes, given as a text that is equal for equal numberings."""
        if self._nursery.cancel_scope.cancel_called:  # the peer was stopped meanwhile
            return
        if not self._entry:
            self._nursery.start_soon(self._keep_comparing)
        swarm = self._membership.machine.member_table.swarm
        self._entry = CLASSES + hashlib.sha256(swarm + classes.encode()).hexdigest()[:DIGITS]
        self._count = count
        self._membership.set_classes(self._entry)

    async def _keep_comparing(self) -> None:
        while True:
            self.compare()
            await trio.sleep(INTERVAL)

    def compare(self) -> None:
        """Warn, once, of the members that have announced other classes."""
        if not self._entry:
            return
        others = [
            record.peer
            for record in self._membership.machine.member_table
            if any(each.startswith(CLASSES) and each != self._entry for each in record.addrs)
        ]
        if others:
            message = (
                f"This site's training set, with {self._count} classes, has another class_to_idx "
                f"than that of {named(sorted(others))}. If the sites number their classes "
                "differently, the average mixes them up. Give all sites one list of classes: see "
                "docs/how-to/study.md."
            )
            self._feed.emit(WarningIssued("other classes", message), is_urgent=True)
