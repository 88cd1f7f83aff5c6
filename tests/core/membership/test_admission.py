"""``Admission``: which peers may take part at what time, and which effects that has."""

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.admission import (
    CLOCK_TOLERANCE,
    EMPTY_REVOCATIONS_DIGEST,
    MAX_REVOCATIONS,
    AccessGranted,
    AccessRevoked,
    Admission,
    ShareRevocations,
)
from p2pfl_torrent.core.membership.credentials import (
    CredentialError,
    Invitation,
    Revocation,
    merkle_root,
    prove_listed,
    sign_invitation,
    sign_revocation,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.admission_terms import AdmissionTerms
from simulation.simulated_network import sign_as, verify
from tests.example_counts import scaled

AUTHORITIES = ("authority a", "authority b")
PEERS = [PeerId(f"peer {number}") for number in range(4)]
TERMS = AdmissionTerms("invitation", AUTHORITIES)
NOW = 1_000_000


def new_admission(terms: AdmissionTerms = TERMS) -> Admission:
    return Admission(terms, "digits", verify, NOW)


def invitation(peer: PeerId, issued: int, until: int, authority: str = AUTHORITIES[0]) -> bytes:
    statement = Invitation(1, "digits", peer, issued, until, authority)
    return sign_invitation(statement, sign_as(PeerId(authority)))


def revocations(*entries: tuple[PeerId, int], authority: str = AUTHORITIES[0]) -> bytes:
    wires = [
        sign_revocation(
            Revocation(1, "digits", peer, issued, authority), sign_as(PeerId(authority))
        ).wire
        for peer, issued in entries
    ]
    return msgspec.msgpack.encode(wires)


def test_an_invitation_is_valid_until_its_end_plus_the_tolerance() -> None:
    admission, peer = new_admission(), PEERS[0]
    assert not admission.is_allowed(peer)
    admission.present_credential(peer, invitation(peer, NOW, NOW + 60))
    assert admission.is_allowed(peer)
    admission.tick(NOW + 60 + CLOCK_TOLERANCE)
    assert admission.take_effects() == [AccessGranted(peer)]
    admission.tick(NOW + 61 + CLOCK_TOLERANCE)
    (effect,) = admission.take_effects()
    assert isinstance(effect, AccessRevoked)
    assert effect.reason == (
        "The invitation of peer 0 ended on 1970-01-12 13:47:40 UTC, and here it is 1970-01-12 "
        "13:52:41 UTC: ask for a new one, or set the clock."
    )
    admission.present_credential(peer, invitation(peer, NOW + 61, NOW + 9999))
    assert admission.take_effects() == [AccessGranted(peer)]


def test_access_returns_after_a_wrong_clock_is_corrected() -> None:
    admission, peer = new_admission(), PEERS[0]
    admission.present_credential(peer, invitation(peer, NOW, NOW + 60))
    admission.tick(NOW + 1e8)
    assert not admission.is_allowed(peer)
    admission.tick(NOW + 1)
    assert [type(effect) for effect in admission.take_effects()] == [
        AccessGranted,
        AccessRevoked,
        AccessGranted,
    ]


def test_a_revocation_voids_older_invitations_of_all_authorities() -> None:
    admission, peer = new_admission(), PEERS[0]
    old = invitation(peer, NOW, NOW + 9999)
    admission.present_credential(peer, old)
    admission.take_effects()
    message = revocations((peer, NOW), authority=AUTHORITIES[1])
    admission.receive_revocations(message)
    assert [type(effect) for effect in admission.take_effects()] == [
        ShareRevocations,
        AccessRevoked,
    ]
    assert "was revoked on 1970-01-12 13:46:40 UTC by authority b: ask that authority" in (
        admission.refusal_reason(peer) or ""
    )
    admission.receive_revocations(message)
    admission.present_credential(peer, old)
    assert not admission.take_effects()
    assert not admission.is_unknown(peer)
    assert new_admission().is_unknown(peer)
    admission.present_credential(peer, invitation(peer, NOW + 1, NOW + 9999))
    assert admission.is_allowed(peer)
    admission.present_credential(peer, old)  # a peer that still has the old one may forward it
    assert admission.is_allowed(peer)


def test_a_peer_on_the_allowlist_can_be_revoked() -> None:
    terms = AdmissionTerms("allowlist", AUTHORITIES, merkle_root(PEERS))
    admission = new_admission(terms)
    for peer in PEERS:
        admission.present_credential(peer, prove_listed(PEERS, peer))
    admission.receive_revocations(revocations((PEERS[1], 0)))
    assert [admission.is_allowed(peer) for peer in PEERS] == [True, False, True, True]


def test_peers_exchange_only_the_revocations_that_the_other_lacks() -> None:
    early, late = new_admission(), new_admission()
    early.receive_revocations(revocations((PEERS[0], NOW), (PEERS[1], NOW)))
    late.receive_revocations(revocations((PEERS[1], NOW), (PEERS[2], NOW)))
    assert late.digest() != early.digest() != EMPTY_REVOCATIONS_DIGEST == new_admission().digest()
    answer = early.revocations(late.revocations())
    assert answer == revocations((PEERS[0], NOW))
    late.receive_revocations(answer)
    early.receive_revocations(late.revocations())
    assert late.digest() == early.digest()


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc1",
        b"\x91\xc4\x01x",
        revocations((PEERS[0], 1), authority="stranger"),
        b"\x91" * 999,
    ],
)
def test_invalid_revocations_are_blamed_on_the_sender_and_ignored(data: bytes) -> None:
    admission = new_admission()
    with pytest.raises(RemoteProtocolError):
        admission.receive_revocations(data)
    assert not admission.take_effects()
    assert admission.digest() == EMPTY_REVOCATIONS_DIGEST


def test_one_invalid_revocation_invalidates_the_whole_message() -> None:
    true, false = (
        msgspec.msgpack.decode(revocations((PEERS[0], 1), authority=authority))[0]
        for authority in (AUTHORITIES[0], "stranger")
    )
    admission = new_admission()
    with pytest.raises(RemoteProtocolError):
        admission.receive_revocations(msgspec.msgpack.encode([true, false]))
    assert admission.digest() == EMPTY_REVOCATIONS_DIGEST


def test_the_newest_revocations_are_kept_in_any_order_of_arrival() -> None:
    entries = [(PeerId(f"p{number}"), number) for number in range(MAX_REVOCATIONS + 10)]
    one, other = new_admission(), new_admission()
    for start in range(0, len(entries), 600):
        one.receive_revocations(revocations(*entries[start : start + 600]))
    for start in range(600, -1, -600):
        other.receive_revocations(revocations(*entries[start : start + 600]))
    assert one.digest() == other.digest()
    assert len(msgspec.msgpack.decode(one.revocations())) == MAX_REVOCATIONS
    one.take_effects()
    one.receive_revocations(revocations(entries[0]))
    assert not one.take_effects()


def test_forwarding_a_record_without_a_credential_is_a_violation() -> None:
    with pytest.raises(RemoteProtocolError, match="was not admitted"):
        new_admission().verify_member(PEERS[0], b"")


actions = st.one_of(
    st.tuples(
        st.just("invite"), st.sampled_from(PEERS), st.integers(0, 9), st.integers(0, 9),
        st.sampled_from(AUTHORITIES),
    ),
    st.tuples(
        st.just("revoke"), st.sampled_from(PEERS), st.integers(0, 9), st.just(0),
        st.sampled_from(AUTHORITIES),
    ),
    st.tuples(st.just("tick"), st.just(PEERS[0]), st.integers(0, 12), st.just(0), st.just("")),
    st.tuples(
        st.just("forge"), st.sampled_from(PEERS), st.integers(0, 9), st.integers(0, 9),
        st.just("stranger"),
    ),
)  # fmt: skip


@pytest.mark.thorough
@settings(max_examples=scaled(300))
@given(st.lists(actions, max_size=25))
def test_every_admitted_peer_has_a_valid_invitation(
    events: list[tuple[str, PeerId, int, int, str]],
) -> None:
    """Compares with a direct computation of the rule over all invitations and revocations."""
    admission = Admission(TERMS, "digits", verify, 0)
    newest: dict[PeerId, tuple[int, int]] = {}
    revoked: dict[PeerId, int] = {}
    inside: set[PeerId] = set()
    now = 0
    for what, peer, issued, until, authority in events:
        if what == "invite":
            admission.present_credential(peer, invitation(peer, issued, until, authority))
            newest[peer] = max(newest.get(peer, (-1, -1)), (issued, until))
        elif what == "forge":
            with pytest.raises(CredentialError):
                admission.present_credential(peer, invitation(peer, issued, until, authority))
        elif what == "revoke":
            admission.receive_revocations(revocations((peer, issued), authority=authority))
            revoked[peer] = max(revoked.get(peer, -1), issued)
        else:
            now = issued + CLOCK_TOLERANCE
            admission.tick(now)
        for effect in admission.take_effects():
            if isinstance(effect, AccessGranted):
                assert effect.peer not in inside
                inside.add(effect.peer)
            elif isinstance(effect, AccessRevoked):
                inside.remove(effect.peer)
        entitled = {
            peer
            for peer, (issued, until) in newest.items()
            if issued > revoked.get(peer, -1) and now <= until + CLOCK_TOLERANCE
        }
        assert inside == entitled == {peer for peer in PEERS if admission.is_allowed(peer)}


@given(st.permutations([(peer, at) for peer in PEERS for at in (1, 2)]), st.integers(1, 8))
def test_revocations_have_the_same_digest_in_any_order(
    entries: list[tuple[PeerId, int]], batch: int
) -> None:
    admission, whole = new_admission(), new_admission()
    for start in range(0, len(entries), batch):
        admission.receive_revocations(revocations(*entries[start : start + batch]))
    whole.receive_revocations(revocations(*entries))
    assert admission.digest() == whole.digest()
