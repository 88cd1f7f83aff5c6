"""Decides which peers may take part in a swarm, without doing any I/O.

``Admission`` knows the credentials that peers presented, the authorities' revocations, and the time
of the last tick. Its methods collect effects, which ``take_effects`` returns.
"""

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated

import msgspec

from p2pfl_torrent.core.decoding import decode_remote, prepared
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.credentials import (
    MAX_CREDENTIAL_BYTES,
    MAX_DATE,
    CredentialError,
    SignedRevocation,
    VerifiedCredential,
    format_date,
    read_revocation,
    verify_credential,
)
from p2pfl_torrent.core.peers import PeerId, Verify
from p2pfl_torrent.core.terms.admission_terms import AdmissionTerms

CLOCK_TOLERANCE = 300
"""Seconds for which an invitation is still accepted after its end, because clocks differ.

NTP keeps clocks within a second, but a laptop that has slept for long may be minutes off.
"""

MAX_REVOCATIONS = 1024  # as many as a run may have members; the newest are kept
MAX_REVOCATION_BYTES = MAX_REVOCATIONS * (MAX_CREDENTIAL_BYTES + 3) + 3
"""Bytes of revocations in one message."""


@dataclass(frozen=True, slots=True)
class AccessGranted:
    """A peer that was not admitted may open streams from now on."""

    peer: PeerId


@dataclass(frozen=True, slots=True)
class AccessRevoked:
    """A peer is no longer admitted: close its connections."""

    peer: PeerId
    reason: str


@dataclass(frozen=True, slots=True)
class ShareRevocations:
    """New revocations were received: store them, and send them to every connected peer."""

    revocations: bytes


AdmissionEffect = AccessGranted | AccessRevoked | ShareRevocations

_encode = msgspec.msgpack.Encoder().encode
_decode_batch = msgspec.msgpack.Decoder(
    prepared(
        Annotated[
            tuple[Annotated[bytes, msgspec.Meta(max_length=MAX_CREDENTIAL_BYTES)], ...],
            msgspec.Meta(max_length=MAX_REVOCATIONS),
        ]
    )
).decode

NO_REVOCATIONS = _encode([])
EMPTY_REVOCATIONS_DIGEST = hashlib.sha256(NO_REVOCATIONS).digest()


class Admission:
    """Decides by credentials and revocations whether a peer may take part in a swarm.

    Args:
        swarm: the swarm's name.
        now: Unix time in seconds.
    """

    def __init__(self, terms: AdmissionTerms, swarm: str, verify: Verify, now: float) -> None:
        self.terms = terms
        self.swarm = swarm
        self._verify = verify
        self._now = now
        # Only valid credentials are stored, so non-members cannot fill this dictionary.
        self._credentials: dict[PeerId, tuple[bytes, VerifiedCredential]] = {}
        self._revoked: dict[PeerId, SignedRevocation] = {}
        self._admitted: set[PeerId] = set()
        self._effects: list[AdmissionEffect] = []

    @property
    def is_open(self) -> bool:
        """Whether every peer may take part."""
        return self.terms.policy == "open"

    # --- queries -------------------------------------------------------------------------------

    def is_allowed(self, peer: PeerId) -> bool:
        """Whether a peer may open streams to this one now."""
        return self.refusal_reason(peer) is None

    def refusal_reason(self, peer: PeerId) -> str | None:
        """Why a peer is not admitted and what it can do, in one sentence; None if it is."""
        if self.is_open or peer in self.terms.authorities:
            return None
        presented = self._credentials.get(peer)
        if presented is None:
            try:  # without a credential, the error says how to join
                verify_credential(self.terms, self.swarm, peer, b"", self._verify)
            except CredentialError as error:
                return str(error)
            return None
        _, credential = presented
        revoked = self._revoked.get(peer)
        if revoked is not None and credential.issued <= revoked.revocation.issued:
            return (
                f"The access of {peer} to the swarm {self.swarm!r} was revoked on "
                f"{format_date(revoked.revocation.issued)} by {revoked.revocation.authority}: "
                "ask that authority for a new invitation."
            )
        if self._now > credential.until + CLOCK_TOLERANCE:
            return (
                f"The invitation of {peer} ended on {format_date(credential.until)}, and here "
                f"it is {format_date(int(self._now))}: ask for a new one, or set the clock."
            )
        return None

    def is_unknown(self, peer: PeerId) -> bool:
        """Whether neither a credential nor a revocation of a peer was received."""
        return peer not in self._credentials and peer not in self._revoked

    def credential(self, peer: PeerId) -> bytes:
        """The newest credential that a peer presented; empty if there is none."""
        return self._credentials[peer][0] if peer in self._credentials else b""

    def invitation_ends(self) -> dict[PeerId, int]:
        """The Unix time at which each admitted peer's invitation ends, unless it never does."""
        return {
            peer: credential.until
            for peer, (_, credential) in self._credentials.items()
            if credential.until < MAX_DATE and self.is_allowed(peer)
        }

    # --- events --------------------------------------------------------------------------------

    def present_credential(self, peer: PeerId, credential: bytes) -> None:
        """Store a credential that a peer presented, itself or in its member record.

        Of several credentials the one issued last is kept, so a renewed invitation replaces the old
        one.

        Raises:
            CredentialError: the credential is not valid for this peer, whatever the time.
        """
        known = self._credentials.get(peer)
        if self.is_open or (known is not None and known[0] == credential):
            return
        new = verify_credential(self.terms, self.swarm, peer, credential, self._verify)
        if known is None or (new.issued, new.until) > (known[1].issued, known[1].until):
            self._credentials[peer] = credential, new
            self._update_access([peer])

    def verify_member(self, peer: PeerId, credential: bytes) -> None:
        """Verify the credential in a member record that another peer forwarded.

        Raises:
            RemoteProtocolError: it is not valid. The peer that forwarded it should have checked it.
        """
        try:
            self.present_credential(peer, credential)
        except CredentialError as error:
            raise RemoteProtocolError(f"member that was not admitted ({error})") from error

    def receive_revocations(self, data: bytes) -> None:
        """Store revocations received from another peer.

        Raises:
            RemoteProtocolError: one is malformed, or not by an authority of this swarm. Then none
                of them is stored.
        """
        known = {revoked.wire for revoked in self._revoked.values()}
        received: list[SignedRevocation] = []
        for wire in _decode_revocations(data):
            if wire not in known:
                received.append(read_revocation(wire, self.terms, self.swarm, self._verify))
        newer = [revoked for revoked in received if self._is_newer(revoked)]
        for revoked in newer:
            if self._is_newer(revoked):  # there may be two for one peer
                self._revoked[PeerId(revoked.revocation.peer)] = revoked
        for revoked in sorted(self._revoked.values(), key=_issue_order)[:-MAX_REVOCATIONS]:
            del self._revoked[PeerId(revoked.revocation.peer)]
        kept = [revoked for revoked in newer if revoked in self._revoked.values()]
        if kept:
            self._effects.append(ShareRevocations(_encode([revoked.wire for revoked in kept])))
            self._update_access(PeerId(revoked.revocation.peer) for revoked in kept)

    def _is_newer(self, revoked: SignedRevocation) -> bool:
        old = self._revoked.get(PeerId(revoked.revocation.peer))
        return old is None or _issue_order(revoked) > _issue_order(old)

    def tick(self, now: float) -> None:
        """Set the current Unix time in seconds; to be called about once a second."""
        self._now = now
        self._update_access(list(self._credentials))

    def _update_access(self, peers: Iterable[PeerId]) -> None:
        """Report which of the peers are now admitted and no longer admitted."""
        for peer in peers:
            reason = self.refusal_reason(peer)
            if reason is None and peer not in self._admitted and peer in self._credentials:
                self._admitted.add(peer)
                self._effects.append(AccessGranted(peer))
            elif reason is not None and peer in self._admitted:
                self._admitted.discard(peer)
                self._effects.append(AccessRevoked(peer, reason))

    def take_effects(self) -> list[AdmissionEffect]:
        """Return the effects since the last call, in order."""
        effects, self._effects = self._effects, []
        return effects

    # --- synchronising revocations -------------------------------------------------------------

    def revocations(self, known: bytes = b"") -> bytes:
        """Encode all revocations as one message, without those in the message ``known``.

        Raises:
            RemoteProtocolError: ``known`` is not such a message.
        """
        theirs = set(_decode_revocations(known)) if known else set()
        ours = sorted(self._revoked.values(), key=_issue_order)
        return _encode([revoked.wire for revoked in ours if revoked.wire not in theirs])

    def revocation_of(self, peer: PeerId) -> bytes:
        """Encode the revocation of a peer as a message with one entry, or with none."""
        revoked = self._revoked.get(peer)
        return _encode([] if revoked is None else [revoked.wire])

    def digest(self) -> bytes:
        """SHA-256 of all revocations. Two peers with the same revocations have the same digest."""
        return hashlib.sha256(self.revocations()).digest()


def _issue_order(revoked: SignedRevocation) -> tuple[int, str, bytes]:
    """Sort key, the same at all peers, so that all of them keep the same revocations."""
    return revoked.revocation.issued, revoked.revocation.peer, revoked.wire


def _decode_revocations(data: bytes) -> tuple[bytes, ...]:
    wires: tuple[bytes, ...] = decode_remote(_decode_batch, data, "revocations")
    return wires
