"""Decoders for closed swarms, used by ``decoders``: what strangers may send to be admitted."""

import json
from pathlib import Path
from typing import Any

import msgspec

from p2pfl_torrent.core.membership.admission import Admission
from p2pfl_torrent.core.membership.credentials import (
    CredentialError,
    invitation_from_text,
    read_invitation,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.admission_terms import AdmissionTerms
from p2pfl_torrent.protocols.admission_protocol import (
    AdmissionRequest,
    AdmissionResponse,
    Present,
    Revoked,
    _decode_request,
    _decode_response,
)

VECTORS: dict[str, Any] = json.loads(
    (Path(__file__).parents[1] / "vectors" / "admission.json").read_text("utf-8")
)
AUTHORITY, INVITED_PEER = (PeerId(key["peer"]) for key in VECTORS["keys"])
SWARM = "digits"
BY_INVITATION = AdmissionTerms("invitation", (AUTHORITY,))
BY_LIST = AdmissionTerms("allowlist", (), VECTORS["lists"][0]["root"])


def accept_any_signature(peer: PeerId, message: bytes, signature: bytes) -> bool:
    return True


def create_admission(terms: AdmissionTerms) -> Admission:
    return Admission(terms, SWARM, accept_any_signature, 1.75e9)


def invitation(data: bytes) -> None:
    """An invitation that its peer presents. If it is valid, the peer can present it again."""
    admission = create_admission(BY_INVITATION)
    admission.present_credential(INVITED_PEER, data)
    admission.refusal_reason(INVITED_PEER)
    assert admission.credential(INVITED_PEER) == data


def allowlist_proof(data: bytes) -> None:
    create_admission(BY_LIST).present_credential(PeerId("a"), data)


def invitation_text(data: bytes) -> None:
    """An invitation as text in a configuration."""
    read_invitation(invitation_from_text(data.decode("utf-8", "replace")))


def revocations(data: bytes) -> None:
    admission = create_admission(BY_INVITATION)
    admission.receive_revocations(data)
    admission.tick(1.8e9)
    admission.revocations(data)


def question(data: bytes) -> None:
    message: AdmissionRequest = _decode_request(data)
    if isinstance(message, Present):
        invitation(message.credential)
    else:
        revocations(message.revocations)


def answer(data: bytes) -> None:
    message: AdmissionResponse = _decode_response(data)
    if isinstance(message, Revoked):
        revocations(message.revocations)


def messages(*names: str) -> tuple[bytes, ...]:
    return tuple(bytes.fromhex(m["body"]) for m in VECTORS["messages"] if m["name"] in names)


REVOCATION = msgspec.msgpack.encode([bytes.fromhex(VECTORS["revocation"])])
MALFORMED = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, CredentialError)
"""The errors by which ``protocols.admission`` rejects a message."""

DECODERS = {
    "invitation": (invitation, (bytes.fromhex(VECTORS["invitation"]),)),
    "allowlist_proof": (allowlist_proof, (bytes.fromhex(VECTORS["lists"][0]["credentials"][0]),)),
    "invitation_text": (invitation_text, (VECTORS["text"].encode(),)),
    "revocations": (revocations, (REVOCATION,)),
    "admission_question": (question, messages("Present", "Revoked")),
    "admission_answer": (answer, messages("Admitted", "NotAdmitted", "Revoked")),
}
