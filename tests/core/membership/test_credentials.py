"""Which credentials admit a peer, and what the errors for the others say."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.admission import Admission
from p2pfl_torrent.core.membership.credentials import (
    MAX_CREDENTIAL_BYTES,
    MAX_DATE,
    SIGNING_CONTEXT,
    CredentialError,
    Invitation,
    Revocation,
    VerifiedCredential,
    invitation_from_text,
    invitation_to_text,
    merkle_root,
    prove_listed,
    read_invitation,
    read_revocation,
    sign_invitation,
    sign_revocation,
    verify_credential,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.admission_terms import AdmissionTerms
from p2pfl_torrent.overlay.identity import Identity, verify

VECTORS: dict[str, Any] = json.loads(
    (Path(__file__).parents[2] / "vectors" / "admission.json").read_text("utf-8")
)
AUTHORITY, PEER, OTHER = (Identity(bytes([number]) * 32) for number in (1, 2, 3))
TERMS = AdmissionTerms("invitation", (AUTHORITY.peer_id,))
INVITATION = Invitation(1, "digits", PEER.peer_id, 1_700_000_000, 1_800_000_000, AUTHORITY.peer_id)


def verify_as_peer(
    credential: bytes, terms: AdmissionTerms = TERMS, peer: str = PEER.peer_id
) -> VerifiedCredential:
    return verify_credential(terms, "digits", PeerId(peer), credential, verify)


def test_an_invitation_admits_its_peer() -> None:
    text = invitation_to_text(sign_invitation(INVITATION, AUTHORITY.sign))
    assert text.startswith("p2pfl-invitation-")
    wrapped = f"  {text[:60]}\n{text[60:]}\r\n"
    assert verify_as_peer(invitation_from_text(wrapped)) == VerifiedCredential(
        INVITATION.issued, INVITATION.until
    )
    assert read_invitation(invitation_from_text(text)) == INVITATION


def invite_with(**values: object) -> bytes:
    return sign_invitation(msgspec.structs.replace(INVITATION, **values), AUTHORITY.sign)


REFUSED: dict[str, tuple[Callable[[], bytes], str]] = {
    "none": (
        lambda: b"",
        f"give this peer's id, {PEER.peer_id}, to the holder of the key {AUTHORITY}",
    ),
    "noise": (lambda: b"noise", "must be the whole text that p2pfl-torrent invite printed"),
    "another's": (
        lambda: invite_with(peer=OTHER.peer_id),
        f"is for {OTHER.peer_id}, and this peer is {PEER.peer_id}: start with the state directory",
    ),
    "another swarm's": (
        lambda: invite_with(swarm="mnist"),
        "is for the swarm 'mnist', and this is ",
    ),
    "a stranger's own": (
        lambda: sign_invitation(
            msgspec.structs.replace(INVITATION, authority=OTHER.peer_id), OTHER.sign
        ),
        f"by {OTHER.peer_id}, who may not invite to the swarm 'digits': ask the holder of the key",
    ),
    "forged": (
        lambda: sign_invitation(INVITATION, OTHER.sign),
        "signature is false: copy it again as a whole",
    ),
    "a listing": (lambda: prove_listed([PEER.peer_id], PEER.peer_id), "admits by invitation only"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_an_invalid_credential_is_refused_with_advice(name: str) -> None:
    credential, sentence = REFUSED[name]
    with pytest.raises(CredentialError) as refusal:
        verify_as_peer(credential())
    assert sentence.replace(str(AUTHORITY), AUTHORITY.peer_id) in str(refusal.value)
    assert str(refusal.value).endswith(".")


@given(st.integers(0, 10_000), st.integers(1, 255))
def test_no_byte_of_an_invitation_can_be_changed(place: int, flip: int) -> None:
    credential = bytearray(sign_invitation(INVITATION, AUTHORITY.sign))
    credential[place % len(credential)] ^= flip
    with pytest.raises(CredentialError):
        verify_as_peer(bytes(credential))


@pytest.mark.thorough
@given(st.text(max_size=200) | st.binary(max_size=200).map(invitation_to_text))
def test_random_text_is_refused(text: str) -> None:
    with pytest.raises(CredentialError):
        read_invitation(invitation_from_text(text))


@given(st.sets(st.text("abcdef", min_size=1, max_size=6), min_size=1, max_size=70), st.data())
def test_an_allowlist_admits_only_the_peers_on_it(peers: set[str], data: st.DataObject) -> None:
    terms = AdmissionTerms("allowlist", allowed=merkle_root(peers))
    listed = data.draw(st.sampled_from(sorted(peers)))
    credential = prove_listed(peers, listed)
    assert verify_as_peer(credential, terms, listed) == VerifiedCredential(0, MAX_DATE)
    stranger = data.draw(st.text("abcdefg", min_size=1, max_size=6).filter(lambda p: p != listed))
    with pytest.raises(CredentialError, match=r"security\.allow must be the same at every peer"):
        verify_as_peer(credential, terms, stranger)
    if stranger not in peers:
        with pytest.raises(CredentialError, match=r"is not in security\.allow"):
            prove_listed(peers, stranger)


def test_a_long_allowlist_has_short_credentials() -> None:
    peers = [f"12D3KooW{number}" for number in range(4096)]
    assert len(prove_listed(peers, peers[-1])) < MAX_CREDENTIAL_BYTES / 2


def test_authorities_and_open_swarms_need_no_credential() -> None:
    assert verify_as_peer(b"", peer=AUTHORITY.peer_id).until == MAX_DATE
    assert verify_as_peer(b"", AdmissionTerms()).until == MAX_DATE


def test_only_an_authority_can_revoke() -> None:
    revocation = Revocation(1, "digits", PEER.peer_id, 5, AUTHORITY.peer_id)
    revoked = sign_revocation(revocation, AUTHORITY.sign)
    assert read_revocation(revoked.wire, TERMS, "digits", verify) == revoked
    own = msgspec.structs.replace(revocation, authority=OTHER.peer_id)
    for false in (sign_revocation(revocation, OTHER.sign), sign_revocation(own, OTHER.sign)):
        with pytest.raises(RemoteProtocolError):
            read_revocation(false.wire, TERMS, "digits", verify)
    for wire, name in ((revoked.wire, "mnist"), (b"\xc1", "digits"), (invite_with(), "digits")):
        with pytest.raises(RemoteProtocolError):
            read_revocation(wire, TERMS, name, verify)


def test_the_vectors_of_the_specification() -> None:
    assert SIGNING_CONTEXT.hex() == VECTORS["signing_context"]
    terms = msgspec.convert(VECTORS["terms"], AdmissionTerms)
    keys = {key["peer"]: Identity(bytes.fromhex(key["seed"])) for key in VECTORS["keys"]}
    (authority,) = terms.authorities
    invitation, revocation = (bytes.fromhex(VECTORS[name]) for name in ("invitation", "revocation"))
    fields = read_invitation(invitation)
    assert msgspec.to_builtins(fields) == VECTORS["invitation_fields"]
    assert sign_invitation(fields, keys[authority].sign) == invitation
    assert invitation_to_text(invitation) == VECTORS["text"]
    assert verify_credential(
        terms, fields.swarm, PeerId(fields.peer), invitation, verify
    ) == VerifiedCredential(fields.issued, fields.until)
    assert read_revocation(revocation, terms, fields.swarm, verify).revocation.peer == fields.peer
    admission = Admission(terms, fields.swarm, verify, 0)
    assert admission.digest().hex() == VECTORS["digest_of_none"]
    admission.receive_revocations(msgspec.msgpack.encode([revocation]))
    assert admission.digest().hex() == VECTORS["digest"]
    for listed in VECTORS["lists"]:
        assert merkle_root(listed["peers"]) == listed["root"]
        for peer, credential in zip(listed["peers"], listed["credentials"], strict=True):
            assert prove_listed(listed["peers"], peer).hex() == credential
