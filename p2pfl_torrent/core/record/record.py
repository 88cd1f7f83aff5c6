"""A set of signed entries. It only grows, so merging gives the same set in any order."""

import hashlib
import math
from array import array
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import msgspec
import numpy as np

from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.peers import PeerId, Verify
from p2pfl_torrent.core.record.entries import Entry, Signature, SignedEntry, signed_bytes
from p2pfl_torrent.core.transfer.manifest import MAX_ROUND

MAX_ENTRIES = 4  # of one signer in a round: it may have taken over another model at the end
MAX_STRANGERS = 64
"""Peers in one round that are not known as members, such as those of years ago.

A swarm with more members allows as many strangers as it has members.
"""
ROUNDS_IN_MEMORY = 32  # of a record with an archive: those that were used last
MARK_BYTES = 4

_decoder = msgspec.msgpack.Decoder(prepared(list[SignedEntry]))

DIGEST_BYTES = 16
NOT_ARCHIVED = -1


class Archive(Protocol):
    """Keeps bytes outside the memory."""

    def put(self, data: bytes) -> int | None:
        """Store data and return their position; None if that fails."""
        ...

    def get(self, position: int) -> bytes | None:
        """Return the data at a position; None if they are lost."""
        ...

    def release(self, position: int) -> None:
        """Let later data take the place of those at a position."""
        ...


class Members(Protocol):
    """The peers that are known as members."""

    def __contains__(self, peer: object, /) -> bool: ...

    def __len__(self) -> int: ...


@dataclass(slots=True)
class _Round:
    entries: dict[bytes, tuple[Entry, dict[PeerId, Signature]]] = field(default_factory=dict)
    marks: dict[tuple[bytes, PeerId], bytes] = field(default_factory=dict)
    digest: int = 0

    def add(self, signed: SignedEntry) -> None:
        digest = signed.entry.digest()
        for signature in signed.signatures:
            signatures = self.entries.setdefault(digest, (signed.entry, {}))[1]
            if signature.signer not in signatures:
                signatures[signature.signer] = signature
                mark = hashlib.sha256(digest + signature.signer.encode()).digest()[:DIGEST_BYTES]
                self.marks[digest, signature.signer] = mark[:MARK_BYTES]
                self.digest ^= int.from_bytes(mark, "big")

    def signed_entries(self, without: Container[bytes] = ()) -> list[SignedEntry]:
        found = []
        for digest in sorted(self.entries):
            entry, signatures = self.entries[digest]
            signers = [p for p in sorted(signatures) if self.marks[digest, p] not in without]
            if signers:
                found.append(SignedEntry(entry, tuple(signatures[peer] for peer in signers)))
        return found

    def named(self) -> set[PeerId]:
        """Return all signers and owners."""
        entries = self.entries.values()
        return {peer for entry, signers in entries for peer in (*entry.counted, *signers)}


class Record:
    """The entries that one member knows, with their signatures.

    Args:
        archive: takes the rounds that have not been used lately; without one, all stay in memory.

    Attributes:
        size: the number of signatures.
        before_change: is called with the number of a round before signatures are added to it.
    """

    def __init__(self, swarm: bytes, archive: Archive | None = None) -> None:
        self.size = 0
        self.before_change: Callable[[int], None] = lambda round: None
        self._swarm = swarm
        self._archive = archive
        self._index = RoundIndex()
        self._in_memory: OrderedDict[int, _Round] = OrderedDict()  # the last one was used last

    def __iter__(self) -> Iterator[SignedEntry]:
        for round in self.rounds():
            yield from self.entries(round)

    def rounds(self, start: int = 1, stop: int = MAX_ROUND + 1) -> Sequence[int]:
        """Return the rounds with entries, from ``start`` up to, but without, ``stop``."""
        return self._index.rounds(start, stop)

    def digest(self, start: int = 1, stop: int = MAX_ROUND + 1) -> bytes:
        """Return bytes that differ if the signatures of those rounds do; zeros for none."""
        return self._index.digest(start, stop)

    def entries(self, round: int, without: Container[bytes] = ()) -> list[SignedEntry]:
        """Return the entries of a round, in an order that is the same at all members.

        Args:
            without: the ``marks`` of signatures to leave out.
        """
        return self._load(round).signed_entries(without)

    def marks(self, round: int) -> set[bytes]:
        """Return a short hash of each signature of a round. Two signatures may have the same."""
        return set(self._load(round).marks.values())

    def signers(self, round: int, model_hash: bytes | None) -> set[PeerId]:
        """Return the members that confirm a model as the result of a round; with None, any."""
        entries = self._load(round).entries.values()
        return {
            peer
            for entry, peers in entries
            if model_hash in (None, entry.model_hash)
            for peer in peers
        }

    def add(self, signed: SignedEntry) -> None:
        """Add an entry with signatures that are known to be valid."""
        round = signed.entry.round
        self.before_change(round)
        known = self._load(round)
        size = len(known.marks)
        known.add(signed)
        if len(known.marks) > size:
            self.size += len(known.marks) - size
            position = self._index.position(round)
            if self._archive is not None and position != NOT_ARCHIVED:
                self._archive.release(position)
            self._index.put(round, known.digest, NOT_ARCHIVED)
            self._keep(round, known)

    def merge(self, signed: SignedEntry, members: Members, verify: Verify) -> SignedEntry | None:
        """Add what is new and within the limits of another member's entry, and return that.

        Raises:
            RemoteProtocolError: the entry is malformed, or a new signature is false.
        """
        entry, digest = signed.entry, signed.entry.digest()
        check_entry(entry)
        round = self._load(entry.round)
        entries = round.entries
        known = entries[digest][1] if digest in entries else {}
        new = {each.signer: each for each in signed.signatures if each.signer not in known}
        if not new:
            return None
        strangers = {peer for peer in round.named() if peer not in members}
        limit = max(MAX_STRANGERS, len(members), len(strangers))
        strangers.update(peer for peer in entry.counted if peer not in members)
        accepted = []
        for signer, signature in new.items():
            is_stranger = signer not in members and signer not in strangers
            count = sum(signer in signatures for _, signatures in entries.values())
            if len(strangers) + is_stranger > limit or count >= MAX_ENTRIES:
                continue
            message = signed_bytes(self._swarm, digest, signature.name)
            if not verify(signer, message, signature.signature):
                raise RemoteProtocolError("a false signature in the record")
            if is_stranger:
                strangers.add(signer)
            accepted.append(signature)
        if not accepted:
            return None
        self.add(added := SignedEntry(entry, tuple(accepted)))
        return added

    def _load(self, round: int) -> _Round:
        """Return what is known of a round, which may be nothing."""
        if round in self._in_memory:
            self._in_memory.move_to_end(round)
            return self._in_memory[round]
        known = _Round()
        position = self._index.position(round)
        if self._archive is None or position == NOT_ARCHIVED:
            return known
        data = self._archive.get(position)
        if data is None:  # with a digest of zeros, the next merge brings the round back
            self._index.put(round, 0, NOT_ARCHIVED)
            return known
        for signed in _decoder.decode(data):
            known.add(signed)
        self._keep(round, known)
        return known

    def _keep(self, round: int, known: _Round) -> None:
        """Keep a round in memory, and move those that were used longest ago to the archive."""
        self._in_memory[round] = known
        while self._archive is not None and len(self._in_memory) > ROUNDS_IN_MEMORY:
            number, oldest = next(iter(self._in_memory.items()))
            if self._index.position(number) == NOT_ARCHIVED:
                position = self._archive.put(msgspec.msgpack.encode(oldest.signed_entries()))
                if position is None:
                    return
                self._index.put(number, oldest.digest, position)
            del self._in_memory[number]


def check_entry(entry: Entry) -> None:
    """Raise RemoteProtocolError unless an entry is in its canonical form."""
    names = [name for name, value in entry.metrics if math.isfinite(value)]
    is_sorted = list(entry.counted) == sorted(set(entry.counted)) and names == sorted(set(names))
    if not is_sorted or len(names) < len(entry.metrics) or len(entry.start_hash) not in (0, 32):
        raise RemoteProtocolError("a malformed entry in the record")


class RoundIndex:
    """The numbers of rounds in order, each with its digest and its position in an archive."""

    def __init__(self) -> None:
        self._rounds = array("q")
        self._positions = array("q")
        self._digests = bytearray()

    def rounds(self, start: int, stop: int) -> Sequence[int]:
        """Return the known rounds from ``start`` up to, but without, ``stop``."""
        return self._rounds[bisect_left(self._rounds, start) : bisect_left(self._rounds, stop)]

    def digest(self, start: int, stop: int) -> bytes:
        """Return the XOR of the digests of those rounds."""
        digests = np.frombuffer(self._digests, np.uint64).reshape(-1, 2)
        span = digests[bisect_left(self._rounds, start) : bisect_left(self._rounds, stop)]
        return bytes(np.bitwise_xor.reduce(span).tobytes())

    def position(self, round: int) -> int:
        """Return the position of a round in the archive, or ``NOT_ARCHIVED``."""
        at = self._find(round)
        return NOT_ARCHIVED if at is None else self._positions[at]

    def put(self, round: int, digest: int, position: int) -> None:
        """Add a round, or replace what is known of it."""
        at = self._find(round)
        data = digest.to_bytes(DIGEST_BYTES, "big")
        if at is None:
            at = bisect_left(self._rounds, round)
            self._rounds.insert(at, round)
            self._positions.insert(at, position)
            self._digests[at * DIGEST_BYTES : at * DIGEST_BYTES] = data
        else:
            self._positions[at] = position
            self._digests[at * DIGEST_BYTES : (at + 1) * DIGEST_BYTES] = data

    def _find(self, round: int) -> int | None:
        at = bisect_left(self._rounds, round)
        return at if at < len(self._rounds) and self._rounds[at] == round else None
