"""Composes and signs the record that a peer publishes about itself."""

from collections import deque
from collections.abc import Sequence

from p2pfl_torrent.core.errors import LocalProtocolError
from p2pfl_torrent.core.membership.activity import Activity, Task
from p2pfl_torrent.core.membership.admission import Admission
from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.membership.statements import (
    DOWNLINK,
    JOINING,
    LEFT,
    MAX_INCARNATION,
    NAME,
    NO_PATH,
    Farewell,
    MemberRecord,
    duplicate_entry,
    result_entry,
    sign_record,
)
from p2pfl_torrent.core.peers import PeerId, Sign

MAX_FOREIGN_RECORDS = 4  # after a restart, several members may each send an old one
KEPT_RECORDS = 8  # of this process; a second process with its key names a recent one


class OwnRecord:
    """What this peer announces. A change of an attribute takes effect with ``publish``.

    Attributes:
        status, joined_round: those of the latest record.
        addrs: all addresses; the record may have room for only some of them.
        classes, spread: entries of those kinds; empty if there is none.
        downlink: a slow downlink in bytes per second; 0 if it is not slow.
        no_path: a member that this peer needs and cannot reach.
    """

    def __init__(
        self,
        peer: PeerId,
        addrs: Sequence[str],
        name: str,
        table: MemberTable,
        sign: Sign,
        admission: Admission | None,
    ) -> None:
        self.peer = peer
        self.sign = sign
        self.status = JOINING
        self.joined_round = 0
        self.addrs = tuple(addrs)
        self.activity: Activity | None = None
        self.classes = ""
        self.spread = ""
        self.downlink = 0
        self.no_path: PeerId | None = None
        self._name = name
        self._table = table
        self._admission = admission
        self._recent: deque[bytes] = deque(maxlen=KEPT_RECORDS)
        self._num_foreign = 0  # received records of this peer that another process signed
        self._duplicate_record: bytes | None = None  # the one that revealed a second process

    def publish(self) -> None:
        """Put a record with a higher incarnation into the member table."""
        known = self._table.get(self.peer)
        incarnation = 1 if known is None else known.incarnation + 1
        if incarnation > MAX_INCARNATION:
            raise LocalProtocolError("this peer has used up all incarnations of its record")
        signed = sign_record(
            self.peer,
            self._table.swarm,
            incarnation,
            self.status,
            self.joined_round,
            self._entries(),
            self.sign,
            None if self._admission is None else self._admission.credential(self.peer),
        )
        self._table.add(signed)
        self._recent.append(self._table.record_bytes(self.peer))

    def _entries(self) -> tuple[str, ...]:
        entries = [] if self.activity is None else list(self.activity.entries)
        if self.downlink:  # after the activity, which readers expect in the first place
            entries.append(f"{DOWNLINK}{self.downlink}")
        if self._name:
            entries.append(f"{NAME}{self._name}")
        if self.no_path:
            entries.append(f"{NO_PATH}{self.no_path}")
        if self.spread:  # before the addresses, of which there may be too many
            entries.append(self.spread)
        return (*entries, *self.addrs, *filter(None, [self.classes]))

    def leave(
        self, result: tuple[int, bytes] | None, farewell: Farewell | None, round: int
    ) -> None:
        """Prepare the last record, with the result of the run or else the reason for leaving."""
        self.status = LEFT
        self.activity = None
        self.downlink = 0
        self.no_path = None
        self.spread = ""
        self._name = ""  # readers expect the result or the farewell in the first place
        if self._duplicate_record is not None:
            self.addrs = (duplicate_entry(self._duplicate_record), *self.addrs)
        if result is not None:
            self.addrs = (result_entry(*result), *self.addrs)
        elif farewell is not None:
            last = [Activity(round, Task.LEAVING).entry] if round > 0 else []
            self.addrs = (farewell.entry, *last, *self.addrs)

    @property
    def has_duplicate(self) -> bool:
        """Whether a second process is known to use this peer's key."""
        return self._duplicate_record is not None

    def count_foreign(self, foreign: MemberRecord) -> None:
        """Count this peer's record in the table, which this process did not sign.

        A few such records are left from before a restart. More of them come from a second process
        with the same key, for example on a machine that was set up from a copy of this one's disk.
        The process that notices this first may leave before the other has received enough records,
        so its last record names one that the other has signed.
        """
        self._num_foreign += 1
        is_named = any(duplicate_entry(own) in foreign.addrs for own in self._recent)
        if not self.has_duplicate and (is_named or self._num_foreign >= MAX_FOREIGN_RECORDS):
            self._duplicate_record = self._table.record_bytes(self.peer)
