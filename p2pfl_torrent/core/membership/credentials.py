"""Credentials that admit a peer to a closed swarm (docs/specs/admission.md).

A credential is a proof that the peer holds the swarm's secret, an invitation signed by an
authority, or a proof that the peer is on the allowlist in the genesis. Each is valid for one peer
only, so it need not be kept secret.
"""

import base64
import hashlib
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Annotated

import msgspec
import numpy as np

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.errors import P2PFLError, RemoteProtocolError
from p2pfl_torrent.core.parsing.user_input import normalize_name
from p2pfl_torrent.core.peers import PeerId, Sign, Verify
from p2pfl_torrent.core.terms.admission_terms import AdmissionTerms, Name
from p2pfl_torrent.core.transfer.manifest import MAX_SIGNATURE_BYTES, Hash

VERSION = 1
SIGNING_CONTEXT = b"p2pfl-torrent admission v1\x00"
TEXT_PREFIX = "p2pfl-invitation-"
MAX_SWARM_NAME = 128  # characters, as in the genesis
MAX_STATEMENT_BYTES = 1024  # an invitation whose swarm name has 128 four-byte characters takes 700
MAX_CREDENTIAL_BYTES = MAX_STATEMENT_BYTES + MAX_SIGNATURE_BYTES + 16
"""Bytes of an invitation or a revocation, with its signature."""
MAX_DEPTH = 16  # of the allowlist's Merkle tree: 65,536 peers
MAX_DATE = 253402300799  # the last second of the year 9999, in Unix time
DAY = 86400  # seconds

SwarmName = Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_SWARM_NAME)]
Date = Annotated[int, msgspec.Meta(ge=0, le=MAX_DATE)]


class Invitation(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """An authority's permission for a peer to take part in a swarm until a date.

    Attributes:
        swarm: the swarm's name. An invitation holds for every run of that name.
        issued: Unix time of issue in seconds. A revocation issued then or later voids the
            invitation.
        until: the last second in which it is valid, in Unix time.
    """

    version: Annotated[int, msgspec.Meta(ge=VERSION, le=VERSION)]
    swarm: SwarmName
    peer: Name
    issued: Date
    until: Date
    authority: Name


class Revocation(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Voids a peer's credentials that were issued up to ``issued``, by whichever authority."""

    version: Annotated[int, msgspec.Meta(ge=VERSION, le=VERSION)]
    swarm: SwarmName
    peer: Name
    issued: Date
    authority: Name


class AllowlistProof(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A Merkle proof that a peer is on the allowlist.

    Attributes:
        path: (whether the sibling is on the left, its hash) for each level from the peer's leaf up
            to the root.
    """

    path: Annotated[tuple[tuple[bool, Hash], ...], msgspec.Meta(max_length=MAX_DEPTH)]


class SecretProof(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Stands before a signature of the peer's id, by the key that the swarm's secret seeds."""


class _Wire(msgspec.Struct, frozen=True, array_like=True):
    """An encoded statement with its signature, which is empty for an AllowlistProof."""

    raw: Annotated[bytes, msgspec.Meta(max_length=MAX_STATEMENT_BYTES)]
    signature: Annotated[bytes, msgspec.Meta(max_length=MAX_SIGNATURE_BYTES)]


_Statement = Invitation | AllowlistProof | SecretProof
_encode = msgspec.msgpack.Encoder().encode
_decode_wire = msgspec.msgpack.Decoder(prepared(_Wire)).decode
_decode_credential = msgspec.msgpack.Decoder(prepared(_Statement)).decode
_decode_revocation = msgspec.msgpack.Decoder(prepared(Revocation)).decode


class CredentialError(P2PFLError):
    """A credential does not admit its peer; the message says why, and what to do."""


@dataclass(frozen=True, slots=True)
class VerifiedCredential:
    """The dates of a credential that was verified.

    Attributes:
        issued: Unix time of issue in seconds; 0 for an allowlist proof. A revocation issued then or
            later voids the credential.
        until: the last second in which it is valid, in Unix time.
    """

    issued: int
    until: int


def format_date(seconds: int) -> str:
    """Return a Unix time as ``2030-01-31 12:00:00 UTC``."""
    return str(np.datetime64(seconds, "s")).replace("T", " ") + " UTC"


# --- invitations -----------------------------------------------------------------------------

_NO_INVITATION = (
    "This is not an invitation: it must be the whole text that p2pfl-torrent invite printed, from "
    f"{TEXT_PREFIX} on."
)


def sign_invitation(invitation: Invitation, sign: Sign) -> bytes:
    """Sign an invitation with its authority's key and return it as a credential."""
    return _sign(invitation, sign)


def _sign(statement: Invitation | Revocation, sign: Sign) -> bytes:
    """Return the encoding of a statement with its signature."""
    raw = _encode(statement)
    return _encode(_Wire(raw, sign(SIGNING_CONTEXT + raw)))


def invitation_to_text(credential: bytes) -> str:
    """Encode an invitation as one word that fits into an e-mail or a configuration file."""
    return TEXT_PREFIX + base64.urlsafe_b64encode(credential).decode().rstrip("=")


def invitation_from_text(text: str) -> bytes:
    """Decode an invitation from its text. White space is ignored, also within the text.

    Raises:
        CredentialError: the text is not an invitation.
    """
    word = "".join(text.split())
    encoded = word.removeprefix(TEXT_PREFIX)
    if encoded == word or len(encoded) > 2 * MAX_CREDENTIAL_BYTES:
        raise CredentialError(_NO_INVITATION)
    try:
        return base64.b64decode(encoded + "=" * (-len(encoded) % 4), altchars=b"-_", validate=True)
    except ValueError as error:
        raise CredentialError(_NO_INVITATION) from error


def read_invitation(credential: bytes) -> Invitation:
    """Decode an invitation without verifying its signature.

    Raises:
        CredentialError: the credential is not an invitation.
    """
    statement = _decode(credential)[0]
    if not isinstance(statement, Invitation):
        raise CredentialError(_NO_INVITATION)
    return statement


def _decode(credential: bytes) -> tuple[_Statement, _Wire]:
    """Decode a credential without verifying it. Each one has a single valid encoding."""
    try:
        wire = _decode_wire(credential)
        statement: _Statement = _decode_credential(wire.raw)
    except MALFORMED as error:
        raise CredentialError(_NO_INVITATION) from error
    if _encode(statement) != wire.raw or _encode(wire) != credential:
        raise CredentialError(_NO_INVITATION)
    return statement, wire


# --- the secret ------------------------------------------------------------------------------

OTHER_SECRET = (
    "The two sites do not have the same secret: use a member's whole address, or the same "
    "security.secret or P2PFL_TORRENT_SECRET at every site, which replace the one in an address."
)
"""The only refusal that a swarm with a secret sends, so that strangers learn nothing of it."""


def prove_secret(peer: str, sign: Sign) -> bytes:
    """Return a peer's credential, given the signing function of the key that the secret seeds."""
    return _encode(_Wire(_encode(SecretProof()), sign(_secret_statement(peer))))


def _secret_statement(peer: str) -> bytes:
    return SIGNING_CONTEXT + _encode(SecretProof()) + peer.encode()


def holds_secret(authority: str, peer: str, credential: bytes, verify: Verify) -> bool:
    """Whether a credential proves that a peer holds the secret that seeds an authority's key."""
    try:
        statement, wire = _decode(credential)
    except CredentialError:
        return False
    return isinstance(statement, SecretProof) and verify(
        PeerId(authority), _secret_statement(peer), wire.signature
    )


# --- the allowlist ---------------------------------------------------------------------------


def _leaf(peer: str) -> bytes:
    return hashlib.sha256(b"\x00" + peer.encode()).digest()


def _parent_hash(left: bytes, right: bytes) -> bytes:
    return hashlib.sha256(b"\x01" + left + right).digest()


def _levels(peers: Collection[str]) -> list[list[bytes]]:
    """Return the levels of the Merkle tree over the sorted peers, leaves first.

    The last node of a level with an odd number of nodes moves up unchanged.
    """
    levels = [[_leaf(peer) for peer in sorted(set(peers))]]
    while len(levels[-1]) > 1:
        row = levels[-1]
        parents = [_parent_hash(*row[at : at + 2]) for at in range(0, len(row) - 1, 2)]
        unpaired = row[-1:] if len(row) % 2 else []
        levels.append(parents + unpaired)
    return levels


def merkle_root(peers: Collection[str]) -> str:
    """Return the Merkle root of a non-empty allowlist in hex, as in the genesis."""
    return _levels(peers)[-1][0].hex()


def prove_listed(peers: Collection[str], peer: str) -> bytes:
    """Return the credential of a peer that is on the allowlist.

    Raises:
        CredentialError: the peer is not on the allowlist.
    """
    if peer not in peers:
        raise CredentialError(
            f"This peer, {peer}, is not in security.allow: add it there, at every peer."
        )
    path: list[tuple[bool, bytes]] = []
    index = sorted(set(peers)).index(peer)
    for row in _levels(peers)[:-1]:
        if index ^ 1 < len(row):
            path.append((bool(index & 1), row[index ^ 1]))
        index >>= 1
    return _encode(_Wire(_encode(AllowlistProof(tuple(path))), b""))


def _root_from_proof(peer: str, path: Sequence[tuple[bool, bytes]]) -> str:
    """Return the Merkle root in hex to which a path leads from the peer's leaf."""
    node = _leaf(peer)
    for is_left, sibling in path:
        node = _parent_hash(sibling, node) if is_left else _parent_hash(node, sibling)
    return node.hex()


# --- verification ----------------------------------------------------------------------------


def verify_credential(
    terms: AdmissionTerms, swarm: str, peer: PeerId, credential: bytes, verify: Verify
) -> VerifiedCredential:
    """Verify a peer's credential for the swarm of this name, and return its dates.

    The current time and revocations are not considered, so all peers get the same result.

    Raises:
        CredentialError: the credential does not admit the peer.
    """
    if terms.policy == "open" or peer in terms.authorities:
        return VerifiedCredential(issued=MAX_DATE, until=MAX_DATE)  # no revocation voids it
    if terms.policy == "secret":
        if not any(holds_secret(each, peer, credential, verify) for each in terms.authorities):
            raise CredentialError(OTHER_SECRET)
        return VerifiedCredential(issued=MAX_DATE, until=MAX_DATE)
    if not credential:
        raise CredentialError(_how_to_join(terms, swarm, peer))
    statement, wire = _decode(credential)
    if isinstance(statement, AllowlistProof):
        if terms.policy != "allowlist":
            raise CredentialError(_how_to_join(terms, swarm, peer))
        if _root_from_proof(peer, statement.path) != terms.allowed:
            raise CredentialError(
                f"{peer} is not in the allowlist of the swarm {swarm!r}, or has another list: "
                "security.allow must be the same at every peer, and name them all."
            )
        return VerifiedCredential(issued=0, until=MAX_DATE)
    if terms.policy != "invitation" or not isinstance(statement, Invitation):
        raise CredentialError(_how_to_join(terms, swarm, peer))
    if normalize_name(statement.swarm) != normalize_name(swarm):
        raise CredentialError(
            f"The invitation is for the swarm {statement.swarm!r}, and this is {swarm!r}: ask for "
            "one for this swarm."
        )
    if statement.peer != peer:
        raise CredentialError(
            f"The invitation is for {statement.peer}, and this peer is {peer}: start with the "
            "state directory it was made for, or ask for one for this peer."
        )
    if statement.authority not in terms.authorities:
        raise CredentialError(
            f"The invitation was signed by {statement.authority}, who may not invite to the swarm "
            f"{swarm!r}: ask {_name_an_authority(terms)}."
        )
    if not verify(PeerId(statement.authority), SIGNING_CONTEXT + wire.raw, wire.signature):
        raise CredentialError(
            "The invitation's signature is false: copy it again as a whole, or ask for another."
        )
    return VerifiedCredential(statement.issued, statement.until)


def _how_to_join(terms: AdmissionTerms, swarm: str, peer: PeerId) -> str:
    if terms.policy == "allowlist":
        return (
            f"The swarm {swarm!r} admits only the peers on a list: have {peer} added to "
            "security.allow at every peer, and set security.admission: allowlist."
        )
    return (
        f"The swarm {swarm!r} admits by invitation only: give this peer's id, {peer}, to "
        f"{_name_an_authority(terms)}, and put the invitation you get into security.invitation."
    )


def _name_an_authority(terms: AdmissionTerms) -> str:
    """Return whom to ask for an invitation, as a part of a sentence."""
    if not terms.authorities:  # possible in a genesis from another peer
        return "the people who run it"
    more = len(terms.authorities) - 1
    return f"the holder of the key {terms.authorities[0]}" + (f" or {more} more" if more else "")


# --- revocations -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SignedRevocation:
    """A revocation with its signed encoding."""

    revocation: Revocation
    wire: bytes


def sign_revocation(revocation: Revocation, sign: Sign) -> SignedRevocation:
    """Sign a revocation with its authority's key."""
    return SignedRevocation(revocation, _sign(revocation, sign))


def read_revocation(
    data: bytes, terms: AdmissionTerms, swarm: str, verify: Verify
) -> SignedRevocation:
    """Decode and verify a revocation received from another peer.

    Raises:
        RemoteProtocolError: it is malformed, of another swarm, or not signed by an authority.
    """
    try:
        wire = _decode_wire(data)
        revocation: Revocation = _decode_revocation(wire.raw)
    except MALFORMED as error:
        raise RemoteProtocolError(f"malformed revocation ({error})") from error
    if _encode(revocation) != wire.raw or _encode(wire) != data:
        raise RemoteProtocolError("revocation that is not in canonical form")
    if (
        normalize_name(revocation.swarm) != normalize_name(swarm)
        or revocation.authority not in terms.authorities
        or terms.policy == "secret"  # every member could sign one
    ):
        raise RemoteProtocolError("revocation by no authority of this swarm")
    if not verify(PeerId(revocation.authority), SIGNING_CONTEXT + wire.raw, wire.signature):
        raise RemoteProtocolError(f"revocation not signed by {revocation.authority}")
    return SignedRevocation(revocation, data)
