"""A set of signed entries. It only grows, so merging gives the same set in any order."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Container, Iterator
from dataclasses import dataclass, field

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.peers import PeerId, Verify
from p2pfl_torrent.core.record.entries import Entry, Signature, SignedEntry, signed_bytes

MAX_ENTRIES = 4  # of one signer in a round: it may have taken over another model at the end
MAX_STRANGERS = 64  # peers in the record that are not known as members, such as those of years ago
DIGEST_BYTES = 16
MARK_BYTES = 4


@dataclass(slots=True)
class _Round:
    entries: dict[bytes, tuple[Entry, dict[PeerId, Signature]]] = field(default_factory=dict)
    marks: dict[tuple[bytes, PeerId], bytes] = field(default_factory=dict)
    digest: int = 0


class Record:
    """The entries that one member knows, with their signatures.

    Attributes:
        size: the number of signatures.
    """

    def __init__(self, swarm: bytes) -> None:
        self.size = 0
        self._swarm = swarm
        self._rounds: dict[int, _Round] = {}
        self._named: set[PeerId] = set()  # all signers and owners

    def __iter__(self) -> Iterator[SignedEntry]:
        for round in sorted(self._rounds):
            yield from self.entries(round)

    def entries(self, round: int, without: Container[bytes] = ()) -> list[SignedEntry]:
        """Return the entries of a round, in an order that is the same at all members.

        Args:
            without: the ``marks`` of signatures to leave out.
        """
        known = self._rounds.get(round, _Round())
        found = []
        for digest in sorted(known.entries):
            entry, signatures = known.entries[digest]
            signers = [p for p in sorted(signatures) if known.marks[digest, p] not in without]
            if signers:
                found.append(SignedEntry(entry, tuple(signatures[peer] for peer in signers)))
        return found

    def marks(self, round: int) -> set[bytes]:
        """Return a short hash of each signature of a round. Two signatures may have the same."""
        return set(self._rounds.get(round, _Round()).marks.values())

    def signers(self, round: int, model_hash: bytes | None) -> set[PeerId]:
        """Return the members that confirm a model as the result of a round; with None, any."""
        entries = self._rounds.get(round, _Round()).entries.values()
        return {
            peer
            for entry, peers in entries
            if model_hash in (None, entry.model_hash)
            for peer in peers
        }

    def digests(self) -> dict[int, int]:
        """Return for each round with entries a number that differs if their signatures do."""
        return {round: each.digest for round, each in self._rounds.items()}

    def add(self, signed: SignedEntry) -> None:
        """Add an entry with signatures that are known to be valid."""
        entry, digest = signed.entry, signed.entry.digest()
        for signature in signed.signatures:
            round = self._rounds.setdefault(entry.round, _Round())
            signatures = round.entries.setdefault(digest, (entry, {}))[1]
            if signature.signer not in signatures:
                signatures[signature.signer] = signature
                mark = hashlib.sha256(digest + signature.signer.encode()).digest()[:DIGEST_BYTES]
                round.marks[digest, signature.signer] = mark[:MARK_BYTES]
                round.digest ^= int.from_bytes(mark, "big")
                self._named.add(signature.signer)
                self.size += 1
        self._named.update(entry.counted)

    def merge(
        self, signed: SignedEntry, members: Container[PeerId], verify: Verify
    ) -> SignedEntry | None:
        """Add what is new and within the limits of another member's entry, and return that.

        Raises:
            RemoteProtocolError: the entry is malformed, or a new signature is false.
        """
        entry, digest = signed.entry, signed.entry.digest()
        check_entry(entry)
        entries = self._rounds.get(entry.round, _Round()).entries
        known = entries[digest][1] if digest in entries else {}
        new = {each.signer: each for each in signed.signatures if each.signer not in known}
        if not new:
            return None
        strangers = {peer for peer in self._named if peer not in members}
        limit = max(MAX_STRANGERS, len(strangers))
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


def check_entry(entry: Entry) -> None:
    """Raise RemoteProtocolError unless an entry is in its canonical form."""
    names = [name for name, value in entry.metrics if math.isfinite(value)]
    is_sorted = list(entry.counted) == sorted(set(entry.counted)) and names == sorted(set(names))
    if not is_sorted or len(names) < len(entry.metrics) or len(entry.start_hash) not in (0, 32):
        raise RemoteProtocolError("a malformed entry in the record")
