"""The newest signed statements about every member of a swarm, and how two peers synchronise theirs.

Merging gives the same result whatever the order of arrival, and merging again changes nothing: for
each peer, the record with the highest incarnation is kept, and the suspicions of that incarnation.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.statements import (
    FINGERPRINT_BYTES,
    LEFT,
    MAX_BATCH_BYTES,
    MAX_STATEMENTS,
    AdmittedRecord,
    MemberRecord,
    SignedStatement,
    Suspicion,
    decode_batch,
    encode_batch,
    verify_statement,
)
from p2pfl_torrent.core.peers import PeerId, Verify

MAX_MEMBERS = 1024  # in one run of a swarm, including those that left; none is ever forgotten
MAX_WITNESSES = 4  # kept per subject: two are needed, and two may turn out to be wrong

VerifyMember = Callable[[PeerId, bytes], None]
"""(author of a record, credential in it); raises RemoteProtocolError if it does not admit them."""

EMPTY_DIGEST = hashlib.sha256().digest()


@dataclass(frozen=True, slots=True)
class MemberDelta:
    """What a merge changed.

    Attributes:
        records: peers with a newer record, and whether they were unknown before.
        suspicions: suspicions that were not known.
    """

    records: Mapping[PeerId, bool]
    suspicions: tuple[Suspicion, ...]

    def __bool__(self) -> bool:
        return bool(self.records or self.suspicions)


class MemberTable:
    """The newest statements about each peer that was ever in the swarm.

    A signature is verified once, when its statement is new.

    Args:
        verify_member: in a swarm that is not open, checks the credential in a new record. It raises
            RemoteProtocolError if the credential does not admit the record's author.
    """

    def __init__(
        self, swarm: bytes, verify: Verify, verify_member: VerifyMember | None = None
    ) -> None:
        self.swarm = swarm
        self._verify = verify
        self._verify_member = verify_member
        self._records: dict[PeerId, SignedStatement] = {}
        self._members: dict[PeerId, MemberRecord] = {}  # the decoded records, for quick access
        self._suspicions: dict[PeerId, dict[PeerId, SignedStatement]] = {}  # by subject, witness
        self._by_fingerprint: dict[bytes, SignedStatement] = {}
        self._digest: bytes | None = EMPTY_DIGEST  # None after a change

    def __contains__(self, peer: object) -> bool:
        return peer in self._records

    def __len__(self) -> int:
        return len(self._records)

    def __iter__(self) -> Iterator[MemberRecord]:
        return iter(self._members.values())

    @property
    def capacity(self) -> int:
        """The most peers that the table takes."""
        return MAX_MEMBERS

    def get(self, peer: PeerId) -> MemberRecord | None:
        """The newest record of a peer."""
        return self._members.get(peer)

    def addrs(self, peer: PeerId) -> tuple[str, ...]:
        """The addresses at which a peer can be dialled; empty if they are unknown."""
        record = self._members.get(peer)
        return record.multiaddrs if record else ()

    @property
    def num_statements(self) -> int:
        """The number of records and suspicions."""
        return len(self._by_fingerprint)

    def statement(self, fingerprint: bytes) -> SignedStatement | None:
        """The statement with this fingerprint; None if it is unknown, or was replaced."""
        return self._by_fingerprint.get(fingerprint)

    def record_bytes(self, peer: PeerId) -> bytes:
        """The newest record of a peer as a batch with one statement; empty if there is none."""
        signed = self._records.get(peer)
        return b"" if signed is None else encode_batch([signed])

    def is_suspected(self, peer: PeerId) -> bool:
        """Whether another member suspects the peer's current incarnation."""
        return peer in self._suspicions

    def witnesses(self, subject: PeerId) -> tuple[PeerId, ...]:
        """Members that suspect the subject's current incarnation, in canonical order."""
        return tuple(sorted(self._suspicions.get(subject, ())))

    def suspicion_bytes(self, subject: PeerId) -> bytes:
        """The suspicions of a subject as a batch; empty if there are none."""
        by_witness = self._suspicions.get(subject)
        if not by_witness:
            return b""
        return encode_batch(by_witness[witness] for witness in sorted(by_witness))

    # --- merging -------------------------------------------------------------------------------

    def merge(self, data: bytes) -> MemberDelta:
        """Add the new statements in a batch from another peer. If one is refused, none is added.

        Raises:
            RemoteProtocolError: the batch is malformed or of another swarm, or a new statement has
                a false signature.
        """
        batch = decode_batch(data, self.swarm)
        new = [signed for signed in batch if signed.fingerprint not in self._by_fingerprint]
        records = self._select_records(new)
        new_records = {signed.author: _record(signed) for signed in records}
        suspicions = [
            signed
            for signed in new
            if isinstance(signed.statement, Suspicion)
            and self._is_relevant(signed.statement, new_records)
        ]
        for signed in (*records, *suspicions):
            verify_statement(signed, self._verify)
        if self._verify_member is not None:
            for signed in records:
                self._verify_member(signed.author, _credential_of(signed))
        changed: dict[PeerId, bool] = {}
        for signed in records:
            is_new_peer = signed.author not in self._records
            if self.add(signed):
                changed[signed.author] = is_new_peer
        added = [signed.statement for signed in suspicions if self.add(signed)]
        return MemberDelta(
            changed, tuple(statement for statement in added if isinstance(statement, Suspicion))
        )

    def add(self, signed: SignedStatement) -> bool:
        """Add a statement whose signature was verified. Returns whether it changed anything."""
        if isinstance(signed.statement, MemberRecord):
            return self._add_record(signed)
        return self._add_suspicion(signed, signed.statement)

    def _select_records(self, statements: Iterable[SignedStatement]) -> list[SignedStatement]:
        """Select the records that would be kept, one for each peer.

        Only these are worth verifying: a batch can hold thousands of records of one author or of
        unknown peers, and each signature takes a tenth of a millisecond.
        """
        newest: dict[PeerId, SignedStatement] = {}
        room = MAX_MEMBERS - len(self._records)
        for signed in statements:
            if not isinstance(signed.statement, MemberRecord) or not self._is_newer(signed):
                continue
            known = newest.get(signed.author)
            if known is None and signed.author not in self._records:
                if not room:
                    continue
                room -= 1
            if known is None or _precedence(signed) > _precedence(known):
                newest[signed.author] = signed
        return list(newest.values())

    def _is_newer(self, signed: SignedStatement) -> bool:
        old = self._records.get(signed.author)
        if old is None:
            return len(self._records) < MAX_MEMBERS
        return _precedence(signed) > _precedence(old)

    def _is_relevant(
        self, suspicion: Suspicion, new_records: Mapping[PeerId, MemberRecord]
    ) -> bool:
        """Whether a suspicion is about a current incarnation and by a known member.

        This check is cheap, so it comes before the signature's.
        """
        subject, witness = PeerId(suspicion.subject), PeerId(suspicion.witness)
        return (witness in self._records or witness in new_records) and any(
            record is not None and record.incarnation == suspicion.incarnation
            for record in (self.get(subject), new_records.get(subject))
        )

    def _add_record(self, signed: SignedStatement) -> bool:
        if not self._is_newer(signed):
            return False
        peer = signed.author
        old = self._records.get(peer)
        if old is not None:
            del self._by_fingerprint[old.fingerprint]
            new = _record(signed)
            # Suspicions of an earlier incarnation, or of a member that has left, are void.
            if _record(old).incarnation < new.incarnation or new.status == LEFT:
                for void in self._suspicions.pop(peer, {}).values():
                    del self._by_fingerprint[void.fingerprint]
        self._records[peer] = signed
        self._members[peer] = _record(signed)
        self._by_fingerprint[signed.fingerprint] = signed
        self._digest = None
        return True

    def _add_suspicion(self, signed: SignedStatement, suspicion: Suspicion) -> bool:
        subject, witness = PeerId(suspicion.subject), PeerId(suspicion.witness)
        record = self.get(subject)
        if (
            record is None
            or record.incarnation != suspicion.incarnation
            or record.status == LEFT
            or witness not in self._records
        ):
            return False
        by_witness = self._suspicions.setdefault(subject, {})
        if witness in by_witness:
            return False
        if len(by_witness) >= MAX_WITNESSES:  # all peers keep the same: the first ones by peer id
            last = max(by_witness)
            if witness > last:
                return False
            del self._by_fingerprint[by_witness.pop(last).fingerprint]
        by_witness[witness] = signed
        self._by_fingerprint[signed.fingerprint] = signed
        self._digest = None
        return True

    # --- synchronising -------------------------------------------------------------------------

    def digest(self) -> bytes:
        """SHA-256 of the sorted fingerprints: equal for equal sets of statements."""
        if self._digest is None:
            self._digest = hashlib.sha256(self.fingerprints()).digest()
        return self._digest

    def fingerprints(self) -> bytes:
        """The sorted fingerprints of all statements, concatenated."""
        return b"".join(sorted(self._by_fingerprint))

    def delta_for(self, fingerprints: bytes) -> bytes:
        """Encode the statements that a peer with the given fingerprints lacks, as one batch.

        What does not fit into one message is sent by the next synchronisation.

        Raises:
            RemoteProtocolError: the length is not a multiple of a fingerprint's.
        """
        if len(fingerprints) % FINGERPRINT_BYTES:
            raise RemoteProtocolError(f"fingerprints of {len(fingerprints)} bytes")
        theirs = {
            fingerprints[at : at + FINGERPRINT_BYTES]
            for at in range(0, len(fingerprints), FINGERPRINT_BYTES)
        }
        chosen: list[SignedStatement] = []
        bytes_left = MAX_BATCH_BYTES - 16
        for signed in self._in_order():
            if signed.fingerprint in theirs:
                continue
            if signed.size > bytes_left or len(chosen) == MAX_STATEMENTS:
                break
            bytes_left -= signed.size
            chosen.append(signed)
        return encode_batch(chosen) if chosen else b""

    def _in_order(self) -> Iterator[SignedStatement]:
        """Records first, because a suspicion is ignored without the records that it refers to."""
        yield from self._records.values()
        for by_witness in self._suspicions.values():
            yield from by_witness.values()


def _credential_of(signed: SignedStatement) -> bytes:
    statement = signed.statement
    return statement.credential if isinstance(statement, AdmittedRecord) else b""


def _precedence(signed: SignedStatement) -> tuple[int, bytes]:
    """Sort key by which all peers keep the same of two records.

    An author should never sign two records of one incarnation. If it did, the encoding decides.
    """
    return _record(signed).incarnation, signed.raw


def _record(signed: SignedStatement) -> MemberRecord:
    assert isinstance(signed.statement, MemberRecord)
    return signed.statement
