"""Compares the classes of a trainer's data where the swarm's terms cannot.

A callback may get a peer that has already joined, and the swarm's first site may have no such data.
So each member's record has a hash, too.
"""

import hashlib

import trio

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.membership.statements import CLASSES
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.drivers.membership_driver import MembershipDriver
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.wording import named

INTERVAL = 10.0  # seconds, so that the warning does not wait for the end of a long round
DIGITS = 12


class ClassCheck:
    """Announces a hash of this site's ``class_to_idx``, and compares it with the others' hashes.

    Args:
        creator: the member that has begun the swarm. Its classes are the swarm's.
        is_new: whether this site had finished no round when it started. No other site is stopped.
    """

    def __init__(
        self,
        membership: MembershipDriver,
        feed: EventFeed,
        nursery: trio.Nursery,
        *,
        creator: PeerId,
        is_new: bool,
    ) -> None:
        self._creator = creator
        self._is_new = is_new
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
        if others := [peer for peer, entry in self._announced().items() if entry != self._entry]:
            self._feed.emit(WarningIssued("other classes", self._describe(others)), is_urgent=True)

    def refuse_other_classes(self) -> None:
        """Raise ConfigError if this site is new, and its classes are not the swarm's."""
        if not self._is_new or self._creator == self._membership.machine.local:
            return
        announced = self._announced()
        if self._creator in announced:
            announced = {self._creator: announced[self._creator]}
        if announced and self._entry not in announced.values():
            raise ConfigError(self._describe(list(announced)))

    def _announced(self) -> dict[PeerId, str]:
        """Return the other members' entries; none until this site has one."""
        machine = self._membership.machine
        return {
            PeerId(record.peer): entry
            for record in (machine.member_table if self._entry else ())
            for entry in record.addrs
            if entry.startswith(CLASSES) and record.peer != machine.local
        }

    def _describe(self, others: list[PeerId]) -> str:
        return (
            f"This site's training set, with {self._count} classes, has another class_to_idx than "
            f"that of {named(sorted(others))}, so the average would mix up their classes. Give all "
            "sites one list of classes: see docs/how-to/study.md. If the same numbers do mean the "
            'same classes, pass same={"class_to_idx": None}.'
        )
