"""Passes gossiped statements on to further members, many in one message.

Statements are signed by their authors, so the message around them need not be. If each had a
message of its own, a hundred members that announce something would cost each of them hundreds of
messages.
"""

from typing import NamedTuple

from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.membership.statements import SignedStatement, decode_batch, encode_batch
from p2pfl_torrent.core.peers import PeerId

MAX_GOSSIP_BYTES = 15 << 10  # of the statements in a batch; the largest record has a third of it


class Batch(NamedTuple):
    """Encoded statements, and the peers that are known to have all of them."""

    data: bytes
    holders: frozenset[PeerId]


class StatementRelay:
    """Queues each statement once, and only while the member table has it.

    So only verified statements are passed on, and the table's size limits the queue.
    """

    def __init__(self, table: MemberTable) -> None:
        self._table = table
        self._seen: set[bytes] = set()  # fingerprints
        self._holders: dict[bytes, set[PeerId]] = {}  # of each queued statement, the oldest first

    @property
    def has_queued(self) -> bool:
        """Whether ``take_batch`` may return a batch."""
        return bool(self._holders)

    def add(self, data: bytes, sender: PeerId) -> None:
        """Queue the statements of a batch, after the table has merged it."""
        for signed in decode_batch(data, self._table.swarm):
            fingerprint = signed.fingerprint
            if fingerprint not in self._seen and self._table.statement(fingerprint):
                self._seen.add(fingerprint)
                self._holders[fingerprint] = {signed.author}
            if fingerprint in self._holders:
                self._holders[fingerprint].add(sender)
        if len(self._seen) > 2 * self._table.num_statements:
            self._forget_replaced()

    def take_batch(self) -> Batch | None:
        """Remove and return the oldest statements; None if there are none."""
        chosen: list[SignedStatement] = []
        holders: list[set[PeerId]] = []
        size = 0
        for fingerprint in list(self._holders):
            signed = self._table.statement(fingerprint)
            if signed is None:
                del self._holders[fingerprint]
                continue
            size += signed.size
            if chosen and size > MAX_GOSSIP_BYTES:
                break
            chosen.append(signed)
            holders.append(self._holders.pop(fingerprint))
        if not chosen:
            return None
        return Batch(encode_batch(chosen), frozenset(set.intersection(*holders)))

    def _forget_replaced(self) -> None:
        self._seen = set(filter(self._table.statement, self._seen))
        self._holders = {key: peers for key, peers in self._holders.items() if key in self._seen}
