"""Signed statements about members: records and suspicions (docs/specs/membership.md).

A member signs a record of itself: its addresses, the round from which it takes part, and whether it
has left. Any peer may forward a record, and none can change it. About another member, a peer can
only sign a suspicion: that it can no longer reach that member.
"""

import hashlib
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import cached_property
from typing import Annotated

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.errors import LocalProtocolError, RemoteProtocolError
from p2pfl_torrent.core.membership.credentials import MAX_CREDENTIAL_BYTES
from p2pfl_torrent.core.peers import PeerId, Sign, Verify
from p2pfl_torrent.core.terms.admission_terms import Name
from p2pfl_torrent.core.transfer.manifest import MAX_ROUND, MAX_SIGNATURE_BYTES, Hash
from p2pfl_torrent.core.transfer.messages import MAX_RECORD_BYTES

VERSION = 1
SIGNING_CONTEXT = b"p2pfl-torrent member statement v1\x00"
MAX_ADDRS = 16  # a machine with several networks, each over IPv4 and IPv6
MAX_ADDR = 256  # characters; a relayed address with two peer ids has about 180
MAX_INCARNATION = 1 << 53  # every msgpack reader can hold it; enough for a change each millisecond
MAX_STATEMENTS = 4096  # in one message
MAX_BATCH_BYTES = 1 << 20  # in one message: 3,000 members with two addresses each
FINGERPRINT_BYTES = 8  # finding another statement with the same fingerprint takes 2^64 hashes

JOINING, ACTIVE, LEFT = range(3)  # a record's status
RESULT = "/result/"  # begins an entry among a record's addresses that is none; see ``result_entry``
DOWNLINK = f"{RESULT}downlink/"  # begins such an entry, which ends with bytes per second
CLASSES = f"{RESULT}classes/"  # begins such an entry, which ends with a hash of the classes
NAME = f"{RESULT}name/"  # begins such an entry, which ends with the name of the site
NO_PATH = f"{RESULT}no-path/"  # begins such an entry, which ends with a member's PeerId
SPREAD = f"{RESULT}spread/"  # begins such an entry, which ends with milliseconds
MAX_SPREAD_SECONDS = 86_400
_SPREAD_ENTRY = re.compile(rf"{SPREAD}([0-9]{{1,8}})")
_DOWNLINK_ENTRY = re.compile(rf"{DOWNLINK}([0-9]{{1,13}})")
_RESULT_ROUND = re.compile(re.escape(RESULT) + "([0-9]{1,18})/")

Incarnation = Annotated[int, msgspec.Meta(ge=1, le=MAX_INCARNATION)]


class MemberRecord(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A peer's signed record of itself. A record replaces those with a lower incarnation.

    Attributes:
        swarm: the genesis hash.
        status: JOINING (connected, but no member yet), ACTIVE (a member) or LEFT.
        joined_round: the first round in which other members wait for this peer. While the peer is
            JOINING, the round that it can resume after a restart, or 0 if it has finished none.
        addrs: multiaddrs at which the peer can be dialled, best first. The record with which a peer
            leaves after the last round has a ``result_entry`` before them, and that of a member in
            a long round its ``Activity``. A slow downlink and the site's name follow those. The
            classes come last.
    """

    version: Annotated[int, msgspec.Meta(ge=VERSION, le=VERSION)]
    swarm: Hash
    peer: Name
    incarnation: Incarnation
    status: Annotated[int, msgspec.Meta(ge=JOINING, le=LEFT)]
    joined_round: Annotated[int, msgspec.Meta(ge=0, le=MAX_ROUND)]
    addrs: Annotated[
        tuple[Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_ADDR, pattern=r"^/")], ...],
        msgspec.Meta(max_length=MAX_ADDRS),
    ]

    @property
    def multiaddrs(self) -> tuple[str, ...]:
        """The entries of ``addrs`` that are addresses."""
        return tuple(addr for addr in self.addrs if not addr.startswith(RESULT))


class AdmittedRecord(MemberRecord, frozen=True, array_like=True, tag=3):
    """A MemberRecord in a swarm that is not open, with the peer's credential.

    Attributes:
        credential: see docs/specs/admission.md; empty for an authority.
    """

    credential: Annotated[bytes, msgspec.Meta(max_length=MAX_CREDENTIAL_BYTES)]


class Suspicion(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The witness has received nothing from the subject for a while and could not reach it.

    The subject refutes a suspicion by a record with a higher incarnation.
    """

    version: Annotated[int, msgspec.Meta(ge=VERSION, le=VERSION)]
    swarm: Hash
    subject: Name
    incarnation: Incarnation
    witness: Name


Statement = MemberRecord | AdmittedRecord | Suspicion


class _Wire(msgspec.Struct, frozen=True, array_like=True):
    """An encoded statement with its signature."""

    raw: Annotated[bytes, msgspec.Meta(max_length=MAX_RECORD_BYTES)]
    signature: Annotated[bytes, msgspec.Meta(max_length=MAX_SIGNATURE_BYTES)]


@dataclass(frozen=True)
class SignedStatement:
    """A statement with its encoding and signature.

    The signature has not been checked until ``verify_statement`` accepts it.
    """

    statement: Statement
    raw: bytes
    signature: bytes

    @cached_property
    def fingerprint(self) -> bytes:
        """Eight bytes that identify the statement when two peers compare their member tables."""
        return hashlib.sha256(self.raw).digest()[:FINGERPRINT_BYTES]

    @property
    def author(self) -> PeerId:
        """The peer that must have signed it."""
        statement = self.statement
        return PeerId(statement.peer if isinstance(statement, MemberRecord) else statement.witness)

    @property
    def size(self) -> int:
        """Upper bound of its size in a batch, in bytes."""
        return len(self.raw) + len(self.signature) + 7


_encode = msgspec.msgpack.Encoder().encode
_decode_batch = msgspec.msgpack.Decoder(
    prepared(Annotated[tuple[_Wire, ...], msgspec.Meta(max_length=MAX_STATEMENTS)])
).decode
_decode_statement = msgspec.msgpack.Decoder(prepared(Statement)).decode


class Farewell(Enum):
    """Why a member leaves before the end of the run. Its record has the value as ``entry``."""

    UPDATE = "update"  # its update could not be shared
    SETTINGS = "settings"  # its model does not fit the settings
    ERROR = "error"  # any other error of its program
    STOPPED = "stopped"  # by a signal or a cancellation
    BUDGET = "budget"  # privacy.max_epsilon
    ENDED = "ended"  # its program left the loop

    @property
    def is_final(self) -> bool:
        """Whether the member has left on purpose, so that nobody waits for its return."""
        return self in (Farewell.BUDGET, Farewell.ENDED)

    @property
    def entry(self) -> str:
        """What stands before the addresses, in place of a ``result_entry``."""
        return f"{RESULT}none/{self.value}"


def read_farewell(addrs: Sequence[str]) -> Farewell | None:
    """Return why a member has left; None if its record does not say."""
    return next((each for each in Farewell if each.entry in addrs[:1]), None)


def result_entry(last_round: int, model_hash: bytes = b"") -> str:
    """Return the entry that names a member's final model; without a hash, how it begins.

    It stands among the addresses, like the other entries of a record.
    """
    return f"{RESULT}{last_round}/{model_hash.hex()}"


def has_result(addrs: Sequence[str]) -> bool:
    """Whether a member's record names its final model."""
    return any(each.removeprefix(RESULT)[:1].isdigit() for each in addrs[:1])


def read_last_round(addrs: Sequence[str]) -> int:
    """Return the round of the final model that a member's record names; 0 if it names none."""
    entry = _RESULT_ROUND.match(addrs[0]) if addrs else None
    return int(entry[1]) if entry else 0


def read_downlink(addrs: Sequence[str]) -> int:
    """Return the bytes per second that a member announces for its downlink; 0 if it does not."""
    found = filter(None, map(_DOWNLINK_ENTRY.fullmatch, addrs))
    return next((int(entry[1]) for entry in found), 0)


def read_name(addrs: Sequence[str]) -> str:
    """Return the name that a member gives its site, unchecked; empty if it gives none."""
    return next((each.removeprefix(NAME) for each in addrs if each.startswith(NAME)), "")


def read_no_path(addrs: Sequence[str]) -> str:
    """Return the member that a record's peer needs and cannot reach; empty if it names none."""
    return next((each.removeprefix(NO_PATH) for each in addrs if each.startswith(NO_PATH)), "")


def spread_entry(seconds: float) -> str:
    """Return the entry for the time in which a member would pass on all exact updates."""
    return f"{SPREAD}{round(1000 * min(seconds, MAX_SPREAD_SECONDS))}"


def read_spread(addrs: Sequence[str]) -> float | None:
    """Return the seconds in a member's ``spread_entry``; None if it has none."""
    found = filter(None, map(_SPREAD_ENTRY.fullmatch, addrs))
    return next((int(entry[1]) / 1000 for entry in found), None)


def duplicate_entry(record: bytes) -> str:
    """Return the entry that names a record of a second process with the same key."""
    return f"{RESULT}duplicate/{hashlib.sha256(record).digest()[:FINGERPRINT_BYTES].hex()}"


def sign_statement(statement: Statement, sign: Sign) -> SignedStatement:
    """Encode a statement canonically and sign it."""
    raw = _encode(statement)
    return SignedStatement(statement, raw, sign(SIGNING_CONTEXT + raw))


def sign_record(
    peer: PeerId,
    swarm: bytes,
    incarnation: int,
    status: int,
    joined_round: int,
    addrs: Sequence[str],
    sign: Sign,
    credential: bytes | None = None,
) -> SignedStatement:
    """Sign the record of a peer.

    Addresses that are too long are left out. If there are too many, the last ones are left out.

    Args:
        credential: the peer's credential in a swarm that is not open, None in an open one.

    Raises:
        LocalProtocolError: an address is not a multiaddr.
    """
    if any(not addr.startswith("/") for addr in addrs):
        raise LocalProtocolError(f"addresses must be multiaddrs, which begin with /: {addrs}")
    kept = tuple(addr for addr in addrs if len(addr) <= MAX_ADDR)[:MAX_ADDRS]
    while True:
        fields = (VERSION, swarm, peer, incarnation, status, joined_round, kept)
        record = (
            MemberRecord(*fields) if credential is None else AdmittedRecord(*fields, credential)
        )
        signed = sign_statement(record, sign)
        if len(encode_batch([signed])) <= MAX_RECORD_BYTES or not kept:
            return signed
        kept = kept[:-1]


def encode_batch(statements: Iterable[SignedStatement]) -> bytes:
    """Encode statements as one message."""
    return _encode([_Wire(signed.raw, signed.signature) for signed in statements])


def decode_batch(data: bytes, swarm: bytes) -> list[SignedStatement]:
    """Decode the statements in a message from another peer; their signatures are not verified.

    Raises:
        RemoteProtocolError: the batch is malformed, too large, not canonical, or of another swarm.
    """
    if not data:
        return []
    if len(data) > MAX_BATCH_BYTES:
        raise RemoteProtocolError(f"{len(data)} bytes of member statements are too many")
    try:
        return [_decode_one(wire, swarm) for wire in _decode_batch(data)]
    except MALFORMED as error:
        raise RemoteProtocolError(f"malformed member statement ({error})") from error


def _decode_one(wire: _Wire, swarm: bytes) -> SignedStatement:
    statement: Statement = _decode_statement(wire.raw)
    if _encode(statement) != wire.raw:
        raise RemoteProtocolError("member statement is not in canonical form")
    if statement.swarm != swarm:
        raise RemoteProtocolError("member statement of another swarm")
    if isinstance(statement, Suspicion) and statement.subject == statement.witness:
        raise RemoteProtocolError("member statement in which a peer suspects itself")
    return SignedStatement(statement, wire.raw, wire.signature)


def verify_statement(signed: SignedStatement, verify: Verify) -> None:
    """Raise RemoteProtocolError unless the statement's author signed it."""
    if not verify(signed.author, SIGNING_CONTEXT + signed.raw, signed.signature):
        raise RemoteProtocolError(f"member statement not signed by {signed.author}")
