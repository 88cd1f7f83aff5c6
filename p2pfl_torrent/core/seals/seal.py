"""The signed statement of which files count in a round."""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from operator import attrgetter
from typing import Annotated, Literal

import msgspec
from msgspec.structs import replace

from p2pfl_torrent.core.decoding import decode_remote, prepared
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.activity import SHORT_ID, short_id
from p2pfl_torrent.core.model.chunking import MAX_CHUNKS
from p2pfl_torrent.core.peers import MAX_PEER_ID, PeerId, Sign, Verify
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import HASH_BYTES, MAX_ROUND, MAX_SIGNATURE_BYTES, Hash

SIGNING_CONTEXT = b"p2pfl-torrent seal v1\x00"
NO_SEAL = bytes(HASH_BYTES)  # the ``previous`` of a first seal
MAX_LISTED = 1024  # updates in a seal, and absent members: as many as a swarm can have

Round = Annotated[int, msgspec.Meta(ge=1, le=MAX_ROUND)]
ShortId = Annotated[str, msgspec.Meta(min_length=1, max_length=SHORT_ID)]
Position = Annotated[int, msgspec.Meta(ge=0)]
Reason = Literal["complete", "settled", "deadline"]


class NamedUpdate(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """An update that counts.

    Attributes:
        update: its id; empty with groups, whose members do not know each other's updates.
        chunks: a bitfield of the chunks that count; empty if all do.
        was_absent: whether its owner is missing from the seal of the round before.
    """

    owner: ShortId
    update: Annotated[bytes, msgspec.Meta(max_length=HASH_BYTES)]
    chunks: Annotated[bytes, msgspec.Meta(max_length=MAX_CHUNKS // 8)] = b""
    was_absent: bool = False

    def counted(self, num_chunks: int) -> Bitfield:
        """Return the chunks that count; RemoteProtocolError if they do not fit the layout."""
        if not self.chunks:
            return Bitfield.full(num_chunks)
        return Bitfield.from_bytes(self.chunks, num_chunks)


def name_update(owner: PeerId, update: bytes, chunks: Bitfield) -> NamedUpdate:
    """Return the entry of an update of which these chunks count."""
    return NamedUpdate(short_id(owner), update, b"" if chunks.complete else chunks.to_bytes())


class Seal(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A decider's decision on a round.

    Attributes:
        previous: the id of the seal whose result is the start state.
        start: the hash of the state that the round started from.
        reason: why the decider stopped collecting, as in ``RoundReport.closed_by``.
        updates: sorted by owner, with one for each at most.
        absent: the other members that have counted in this chain, each with the last such round.
        manifests: in the mode ``reduce``, the ids of the manifests of the averages that count.
        averages: for each chunk, the number of its manifest, from 1; 0 if it has no average.
    """

    round: Round
    previous: Hash
    start: Hash
    decider: Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_PEER_ID)]
    reason: Reason
    updates: Annotated[tuple[NamedUpdate, ...], msgspec.Meta(max_length=MAX_LISTED)]
    absent: Annotated[tuple[tuple[ShortId, Round], ...], msgspec.Meta(max_length=MAX_LISTED)]
    manifests: Annotated[tuple[Hash, ...], msgspec.Meta(max_length=MAX_CHUNKS)] = ()
    averages: Annotated[tuple[Position, ...], msgspec.Meta(max_length=MAX_CHUNKS)] = ()

    def check_layout(self, num_chunks: int) -> None:
        """Raise RemoteProtocolError unless the seal fits a model with so many chunks."""
        if len(self.averages) not in (0, num_chunks):
            raise RemoteProtocolError("a seal names averages of another number of chunks")
        for named in self.updates:
            named.counted(num_chunks)

    def named_averages(self) -> dict[int, bytes]:
        """Return the id of a manifest for each chunk that has an average."""
        return {k: self.manifests[number - 1] for k, number in enumerate(self.averages) if number}

    def earlier_owners(self) -> set[str]:
        """Return the short ids of the members that have counted in the round before."""
        present = {each.owner for each in self.updates if not each.was_absent}
        return present.union(member for member, last in self.absent if last == self.round - 1)

    def last_rounds(self) -> dict[str, int]:
        """Return the last round in which each member has counted in this chain, by short id."""
        return dict(self.absent) | {each.owner: self.round for each in self.updates}

    def has_result_of(self, other: Seal) -> bool:
        """Whether both seals give the same state, whoever has signed them."""
        inputs = attrgetter("round", "start", "updates", "manifests", "averages")
        return inputs(self) == inputs(other) and self.earlier_owners() == other.earlier_owners()

    def counts_in_full(self, member: PeerId) -> bool:
        """Whether all chunks of a member's update count."""
        owner = short_id(member)
        return any(each.owner == owner and not each.chunks for each in self.updates)


class _Encoded(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    seal: Seal
    signature: Annotated[bytes, msgspec.Meta(max_length=MAX_SIGNATURE_BYTES)]


@dataclass(frozen=True)
class SignedSeal:
    """A seal whose signature is valid.

    Attributes:
        wire: its encoding, with the signature.
    """

    seal: Seal
    wire: bytes

    @cached_property
    def id(self) -> bytes:
        """The SHA-256 of the seal without its signature."""
        return hashlib.sha256(msgspec.msgpack.encode(self.seal)).digest()

    @property
    def round(self) -> int:
        return self.seal.round

    @property
    def decider(self) -> PeerId:
        return PeerId(self.seal.decider)


_decode = msgspec.msgpack.Decoder(prepared(_Encoded)).decode


def make_seal(
    *,
    round: int,
    previous: SignedSeal | None,
    start: bytes,
    decider: PeerId,
    reason: Reason,
    updates: Iterable[NamedUpdate],
    averages: Sequence[bytes] = (),
) -> Seal:
    """Return the seal that follows another one, or the first seal of a chain.

    Args:
        averages: for each chunk, the id of a manifest with its average; empty if it has none.
    """
    earlier = {} if previous is None else previous.seal.last_rounds()
    named = {
        each.owner: replace(each, was_absent=earlier.get(each.owner) != round - 1)
        for each in updates
    }
    latest_first = sorted(earlier.items(), key=lambda item: (-item[1], item[0]))
    absent = [(member, last) for member, last in latest_first if member not in named]
    numbers = {each: number for number, each in enumerate(sorted(set(averages) - {b""}), 1)}
    return Seal(
        round=round,
        previous=NO_SEAL if previous is None else previous.id,
        start=start,
        decider=decider,
        reason=reason,
        updates=tuple(named[owner] for owner in sorted(named)),
        absent=tuple(absent[:MAX_LISTED]),
        manifests=tuple(numbers),
        averages=tuple(numbers.get(each, 0) for each in averages),
    )


def sign_seal(seal: Seal, swarm: bytes, sign: Sign) -> SignedSeal:
    """Sign a seal with its decider's key."""
    signature = sign(_signed_bytes(seal, swarm))
    return SignedSeal(seal, msgspec.msgpack.encode(_Encoded(seal, signature)))


def decode_seal(data: bytes, swarm: bytes, verify: Verify) -> SignedSeal:
    """Decode and verify a seal; RemoteProtocolError if it is invalid."""
    encoded = decode_remote(_decode, data, "seal")
    seal = encoded.seal
    if msgspec.msgpack.encode(encoded) != data:
        raise RemoteProtocolError("a seal is not in its canonical form")
    owners = [each.owner for each in seal.updates]
    if owners != sorted(set(owners)):
        raise RemoteProtocolError("a seal names an owner twice, or out of order")
    if any(last >= seal.round for _, last in seal.absent):
        raise RemoteProtocolError("a seal lists an absent member with a round that is not over")
    if set(seal.averages) - {0} != set(range(1, len(seal.manifests) + 1)):
        raise RemoteProtocolError("a seal's averages do not match its manifests")
    if not verify(PeerId(seal.decider), _signed_bytes(seal, swarm), encoded.signature):
        raise RemoteProtocolError("a seal has a wrong signature")
    return SignedSeal(seal, data)


def _signed_bytes(seal: Seal, swarm: bytes) -> bytes:
    return SIGNING_CONTEXT + swarm + msgspec.msgpack.encode(seal)
