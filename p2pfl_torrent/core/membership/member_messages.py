"""Messages of the members protocol (docs/specs/membership.md).

Each request has one response. ``Join`` asks a bootstrap node or a member for the swarm with given
terms, ``Sync`` makes the member tables of two peers equal, and ``Probe`` checks that a peer is
alive. With ``HasMet``, a peer that has restarted finds out whether its swarm has gone on.
"""

from typing import Annotated

import msgspec

from p2pfl_torrent.core.decoding import decode_remote, prepared
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.member_table import MAX_MEMBERS, MAX_WITNESSES, MemberTable
from p2pfl_torrent.core.membership.statements import (
    ACTIVE,
    FINGERPRINT_BYTES,
    LEFT,
    MAX_BATCH_BYTES,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import (
    MAX_GENESIS_BYTES,
    Genesis,
    Terms,
    decode_terms,
    encode_terms,
)
from p2pfl_torrent.core.terms.revision import REVISION
from p2pfl_torrent.core.transfer.manifest import Hash
from p2pfl_torrent.core.transfer.messages import MAX_RECORD_BYTES

PROTOCOL_ID = f"/p2pfl-torrent/members/{REVISION}.0.0"
"""A peer of another revision cannot begin to join, and asks for the reason by the admission
protocol."""
MAX_FINGERPRINTS = MAX_MEMBERS * (1 + MAX_WITNESSES) * FINGERPRINT_BYTES
"""Bytes of fingerprints in one request."""
MAX_REFUSAL = 512  # characters
MAX_MESSAGE = MAX_BATCH_BYTES + MAX_FINGERPRINTS + MAX_GENESIS_BYTES + 1024
"""Bytes of one message of the membership protocol."""

MORE_KEYS = (
    "To make room, stop all members and bootstrap nodes, and then start them again: the run "
    "continues. Give every device a state_dir, so that it keeps its key."
)

GenesisBytes = Annotated[bytes, msgspec.Meta(max_length=MAX_GENESIS_BYTES)]
Batch = Annotated[bytes, msgspec.Meta(max_length=MAX_BATCH_BYTES)]
Fingerprints = Annotated[bytes, msgspec.Meta(max_length=MAX_FINGERPRINTS)]


class Join(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Request for the swarm with these terms.

    Attributes:
        terms: the sender's terms, in canonical encoding.
        genesis: the swarm that the sender proposes if there is none yet; empty if it proposes none.
        record: the sender's signed record in that swarm, or empty.
    """

    terms: GenesisBytes
    genesis: GenesisBytes
    record: Annotated[bytes, msgspec.Meta(max_length=MAX_RECORD_BYTES)]


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Response to Join: the swarm's genesis, and the statements about its members."""

    genesis: GenesisBytes
    statements: Batch


class Mismatch(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Response to Join: the swarm of that name has these terms instead."""

    terms: GenesisBytes


class Refused(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Response to any request: it is refused, with the reason in one sentence."""

    reason: Annotated[str, msgspec.Meta(max_length=MAX_REFUSAL)]


class Sync(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Request to make the statements of two peers equal.

    Attributes:
        digest: of all statements that the sender knows.
        fingerprints: of each of these statements; None in the first request, since the digests may
            be equal.
        news: statements that the receiver may lack.
    """

    swarm: Hash
    digest: Hash
    fingerprints: Fingerprints | None
    news: Batch


class Statements(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Response to Sync.

    Attributes:
        digest: of all statements that the responding peer knows, including those it just received.
        fingerprints: of each of these statements; empty if the digests are equal.
        news: statements that the requesting peer lacks, if it sent its fingerprints.
    """

    digest: Hash
    fingerprints: Fingerprints
    news: Batch


class Probe(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Request for a sign of life. ``news`` has the suspicions that the receiver should refute."""

    swarm: Hash
    news: Batch


class Alive(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Response to Probe and HasMet: the newest record of the responding peer."""

    record: Annotated[bytes, msgspec.Meta(max_length=MAX_RECORD_BYTES)]


class HasMet(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Request for ``Alive`` from a member that has met the sender since its own start."""

    swarm: Hash


MemberRequest = Join | Sync | Probe | HasMet
MemberResponse = Welcome | Mismatch | Refused | Statements | Alive

_encode = msgspec.msgpack.Encoder().encode
_decode_request = msgspec.msgpack.Decoder(prepared(MemberRequest)).decode
_decode_response = msgspec.msgpack.Decoder(prepared(MemberResponse)).decode


def encode_member_message(message: MemberRequest | MemberResponse) -> bytes:
    """Encode a message, without the length that precedes it on a stream."""
    return _encode(message)


def decode_member_request(data: bytes | bytearray) -> MemberRequest:
    """Decode a request; RemoteProtocolError for anything else."""
    request: MemberRequest = decode_remote(_decode_request, data, "request about members")
    return request


def decode_member_response(data: bytes | bytearray) -> MemberResponse:
    """Decode a response; RemoteProtocolError for anything else."""
    response: MemberResponse = decode_remote(_decode_response, data, "response about members")
    return response


def check_terms(join: Join, ours: Terms, genesis: Genesis) -> Refused | Mismatch | None:
    """Return the refusal of a Join with other terms than this member's and its genesis's.

    Args:
        ours: the terms with the schedule that is configured now.

    Raises:
        RemoteProtocolError: the terms in the request are malformed.
    """
    theirs = decode_terms(join.terms)
    if theirs.name != ours.name:
        reason = f"this peer is in the swarm {ours.name}, not in {theirs.name}"
        return Refused(reason[:MAX_REFUSAL])
    return None if theirs in (ours, genesis.terms) else Mismatch(encode_terms(ours))


def check_room(member_table: MemberTable, sender: PeerId) -> Refused | None:
    """Return the refusal of a Join from a new key, if the swarm can take no more."""
    if sender in member_table or len(member_table) < member_table.capacity:
        return None
    return Refused(
        f"this peer's key is new, and the swarm is full: it takes {member_table.capacity:,} keys, "
        f"including those that have left. {MORE_KEYS}"
    )


def has_other_schedule(mismatch: Mismatch, ours: Terms) -> bool:
    """Whether a Mismatch has valid terms that differ from these in the schedule only."""
    try:
        return ours.is_compatible(decode_terms(mismatch.terms))
    except RemoteProtocolError:
        return False


SwarmRank = tuple[bool, tuple[int, ...], bool, bytes]
"""Sort key of swarms with the same terms: the one with the lowest rank continues."""


def swarm_rank(genesis: Genesis, member_table: MemberTable) -> SwarmRank:
    """Rank swarms that have begun first, then by ``Genesis.rank``, then those with members.

    A swarm has begun if as many members are ready as round 1 waits for, or if a member has finished
    a round. Two swarms with the same terms can arise when peers reach different bootstrap nodes.
    All peers that learn of both choose the same one by this rank.
    """
    ready = sum(record.status == ACTIVE for record in member_table)
    has_finished_rounds = any(record.joined_round > 1 for record in member_table)
    has_begun = ready >= genesis.terms.rounds.client_num or has_finished_rounds
    is_empty = all(record.status == LEFT for record in member_table)
    return not has_begun, genesis.rank, is_empty, genesis.swarm_id


def replaces(new: Genesis, new_rank: SwarmRank, old: Genesis, old_rank: SwarmRank) -> bool:
    """Whether the members of a swarm move to another one with compatible terms.

    They move only before their swarm has begun. If the schedules differ, the other one must have
    begun, since its members may have changed the schedule to the same as here. A number of rounds
    that is still open does not count as a difference.
    """
    has_begun = not old_rank[0]
    new_has_begun = not new_rank[0]
    terms = old.with_rounds_of(new).terms if old.has_open_rounds else old.terms
    return not has_begun and new_rank < old_rank and (new_has_begun or new.terms == terms)


def first_sync(swarm: bytes, member_table: MemberTable, news: bytes) -> Sync:
    """Create the first request of a synchronisation. It has no fingerprints, so it is short."""
    return Sync(swarm, member_table.digest(), None, news)


def second_sync(swarm: bytes, member_table: MemberTable, response: Statements) -> Sync | None:
    """Create the second request, with the statements that the other peer lacks.

    Returns None if both peers have the same statements.
    """
    if response.digest == member_table.digest():
        return None
    news = member_table.delta_for(response.fingerprints)
    return Sync(swarm, member_table.digest(), member_table.fingerprints(), news)


def answer_sync(member_table: MemberTable, sync: Sync) -> Statements:
    """Create the response to a Sync request, after its ``news`` were merged."""
    if sync.digest == member_table.digest():
        return Statements(sync.digest, b"", b"")
    news = b"" if sync.fingerprints is None else member_table.delta_for(sync.fingerprints)
    return Statements(member_table.digest(), member_table.fingerprints(), news)
