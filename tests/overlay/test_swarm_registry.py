"""What a bootstrap node answers to peers that look for a swarm."""

import time

import msgspec
import pytest

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.credentials import (
    Invitation,
    Revocation,
    sign_invitation,
    sign_revocation,
)
from p2pfl_torrent.core.membership.member_messages import (
    Join,
    MemberResponse,
    Mismatch,
    Probe,
    Refused,
    Statements,
    Sync,
    Welcome,
)
from p2pfl_torrent.core.membership.statements import ACTIVE, LEFT, encode_batch, sign_record
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.admission_terms import AdmissionTerms
from p2pfl_torrent.core.terms.genesis import Genesis, Terms, encode_terms
from p2pfl_torrent.overlay.swarm_registry import CONTACT_TIMEOUT, SwarmRegistry
from simulation.simulated_network import sign_as, verify
from tests.drivers.member_drivers import genesis

A, B = PeerId("a"), PeerId("b")


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def registry(clock: Clock) -> SwarmRegistry:
    return SwarmRegistry(verify, clock, max_swarms=3)


def record(peer: str, swarm: Genesis, incarnation: int = 1, status: int = ACTIVE) -> bytes:
    signed = sign_record(
        PeerId(peer), swarm.swarm_id, incarnation, status, 1, ["/memory/x"], sign_as(peer)
    )
    return encode_batch([signed])


def join(
    registry: SwarmRegistry, swarm: Genesis, sender: PeerId = A, *, propose: bool = True
) -> MemberResponse:
    proposal = swarm.encode() if propose else b""
    member_record = record(sender, swarm) if propose else b""
    return registry.answer(Join(encode_terms(swarm.terms), proposal, member_record), sender)


def welcomed(answer: MemberResponse) -> bytes:
    assert isinstance(answer, Welcome)
    return answer.genesis


def test_first_proposed_genesis_is_returned_to_later_peers(registry: SwarmRegistry) -> None:
    first, second = genesis("one"), genesis("two")
    assert welcomed(join(registry, first, A)) == first.encode()
    assert welcomed(join(registry, second, B)) == first.encode()
    assert registry.swarms() == {"swarm": 1}, "a record in the refused swarm says nothing"


def test_members_of_an_ended_swarm_are_strangers_to_the_relay(
    registry: SwarmRegistry, clock: Clock
) -> None:
    swarm = genesis()
    join(registry, swarm, A)
    join(registry, swarm, B)
    clock.now += 2 * CONTACT_TIMEOUT  # its members may have contacted other bootstrap nodes
    assert registry.are_in_one_swarm(A, B)
    clock.now += 10 * CONTACT_TIMEOUT
    assert not registry.are_in_one_swarm(A, B)
    assert not registry.are_in_one_swarm(A)
    join(registry, swarm, A)
    assert registry.are_in_one_swarm(A, B)


def test_swarm_needs_a_proposed_genesis(registry: SwarmRegistry) -> None:
    assert isinstance(join(registry, genesis(), propose=False), Refused)
    join(registry, genesis("one"))
    assert welcomed(join(registry, genesis("two"), B, propose=False)) == genesis("one").encode()


def test_only_admitted_peers_learn_about_a_closed_swarm(registry: SwarmRegistry) -> None:
    open_terms = genesis("one").terms
    admission = AdmissionTerms("invitation", ("boss",))
    terms = msgspec.structs.replace(open_terms, admission=admission)
    closed = msgspec.structs.replace(genesis("one"), terms=terms)

    def ask(
        peer: PeerId, credential: bytes | None, terms: Terms, proposal: bytes = b""
    ) -> MemberResponse:
        registry.store_credential(peer, credential or b"")
        member_record = sign_record(
            peer, closed.swarm_id, 1, ACTIVE, 1, [], sign_as(peer), credential
        )
        record = encode_batch([member_record]) if proposal else b""
        return registry.answer(Join(encode_terms(terms), proposal, record), peer)

    def invited(peer: PeerId) -> bytes:
        until = int(time.time()) + 60
        return sign_invitation(Invitation(1, "swarm", peer, 0, until, "boss"), sign_as("boss"))

    assert isinstance(ask(B, None, terms, closed.encode()), Refused), "a stranger begins none"
    assert isinstance(ask(A, invited(A), terms, closed.encode()), Welcome)
    digest, sync = bytes(32), Sync(closed.swarm_id, bytes(32), b"", b"")
    for credential in (
        None,
        invited(A),
        sign_invitation(Invitation(1, "swarm", B, 0, 9, "x"), sign_as("x")),
    ):
        for answer in (ask(B, credential, terms), ask(B, credential, open_terms)):
            assert isinstance(answer, Refused)
        assert isinstance(registry.answer(sync, B), Refused)
    assert isinstance(ask(B, invited(B), open_terms), Refused), "that would be another swarm"
    assert isinstance(ask(B, invited(B), terms), Welcome)
    answer = registry.answer(sync, B)
    assert isinstance(answer, Statements)
    assert answer.digest != digest
    [swarm_admission] = registry.admissions_of("swarm", B)
    revocation = Revocation(1, "swarm", B, int(time.time()), "boss")
    swarm_admission.receive_revocations(
        msgspec.msgpack.encode([sign_revocation(revocation, sign_as("boss")).wire])
    )
    refused = registry.answer(sync, B)
    assert isinstance(refused, Refused)
    assert "was revoked on" in refused.reason


def by_id(*swarms: Genesis) -> list[Genesis]:
    return sorted(swarms, key=lambda swarm: swarm.swarm_id)


def ask_as_member(registry: SwarmRegistry, swarm: Genesis, peer: str) -> bytes:
    """A member asks about its swarm. Returns the genesis that the bootstrap node knows then."""
    request = Join(encode_terms(swarm.terms), swarm.encode(), record(peer, swarm))
    return welcomed(registry.answer(request, PeerId(peer)))


def test_of_two_new_swarms_the_one_with_the_lower_id_is_kept(registry: SwarmRegistry) -> None:
    low, high = by_id(genesis("one"), genesis("two"))
    ask_as_member(registry, high, "a")
    ask_as_member(registry, high, "a")
    assert ask_as_member(registry, low, "b") == low.encode()
    assert ask_as_member(registry, high, "a") == low.encode()


def test_swarm_without_members_is_replaced(registry: SwarmRegistry) -> None:
    low, high = by_id(genesis("one"), genesis("two"))
    registry.answer(Join(encode_terms(low.terms), low.encode(), b""), A)
    assert welcomed(join(registry, high, B, propose=False)) == low.encode()
    assert ask_as_member(registry, high, "b") == high.encode()


def test_started_swarm_is_not_replaced(registry: SwarmRegistry) -> None:
    low, high = by_id(genesis("one"), genesis("two"))
    ask_as_member(registry, high, "a")
    for member in "abc":  # the swarm starts with three members, its client_num
        ask_as_member(registry, high, member)
    assert ask_as_member(registry, low, "x") == high.encode()


def test_proposal_without_a_member_replaces_no_swarm(registry: SwarmRegistry) -> None:
    low, high = by_id(genesis("one"), genesis("two"))
    ask_as_member(registry, high, "a")
    ask_as_member(registry, high, "a")
    registry.answer(Join(encode_terms(low.terms), low.encode(), b""), B)
    assert ask_as_member(registry, high, "a") == high.encode()


def test_other_terms_for_a_running_swarm_are_a_mismatch(
    registry: SwarmRegistry, clock: Clock
) -> None:
    join(registry, genesis(total=5))
    clock.now = CONTACT_TIMEOUT - 1
    answer = join(registry, genesis(total=9), B)
    assert answer == Mismatch(encode_terms(genesis(total=5).terms))


def test_name_is_free_after_a_long_time_without_contact(
    registry: SwarmRegistry, clock: Clock
) -> None:
    join(registry, genesis("one", total=5))
    clock.now = CONTACT_TIMEOUT + 1
    assert welcomed(join(registry, genesis("two", total=9), B)) == genesis("two", total=9).encode()


def test_later_run_of_the_same_configuration_is_a_new_swarm(
    registry: SwarmRegistry, clock: Clock
) -> None:
    join(registry, genesis("one"))
    clock.now = CONTACT_TIMEOUT + 1
    assert welcomed(join(registry, genesis("two"))) == genesis("two").encode()
    old = Sync(genesis("one").swarm_id, bytes(32), None, b"")
    assert isinstance(registry.answer(old, A), Refused)


def test_swarm_ends_when_all_members_have_left(registry: SwarmRegistry) -> None:
    one = genesis("one")
    join(registry, one)
    registry.answer(Sync(one.swarm_id, bytes(32), None, record("a", one, 2, LEFT)), A)
    assert welcomed(join(registry, genesis("two"), B)) == genesis("two").encode()


def test_only_contact_with_members_keeps_a_swarm(registry: SwarmRegistry, clock: Clock) -> None:
    one = genesis("one")
    join(registry, one, A)
    for _ in range(5):
        clock.now += CONTACT_TIMEOUT / 2
        registry.answer(Sync(one.swarm_id, bytes(32), None, b""), A)
    assert welcomed(join(registry, genesis("two"), B)) == one.encode()
    for _ in range(5):
        clock.now += CONTACT_TIMEOUT / 2
        answer = join(registry, genesis("two"), PeerId("stranger"))
    assert welcomed(answer) == genesis("two").encode()


def test_members_get_each_others_records(registry: SwarmRegistry) -> None:
    one = genesis("one")
    join(registry, one, A)
    answer = registry.answer(Sync(one.swarm_id, bytes(32), b"", record("b", one)), B)
    assert isinstance(answer, Statements)
    for name in ("a", "b"):
        assert record(name, one)[2:] in answer.news
    assert registry.swarms() == {"swarm": 2}


def test_oldest_ended_swarm_is_replaced_when_there_are_too_many(
    registry: SwarmRegistry, clock: Clock
) -> None:
    for i in range(3):
        clock.now = float(i)
        join(registry, genesis(name=f"swarm{i}"))
    assert isinstance(join(registry, genesis(name="more")), Refused)
    clock.now = CONTACT_TIMEOUT + 1.5
    join(registry, genesis(name="more"))
    assert sorted(registry.swarms()) == ["more", "swarm1", "swarm2"]


def test_invalid_requests_are_protocol_errors(registry: SwarmRegistry) -> None:
    one = genesis("one")
    with pytest.raises(RemoteProtocolError, match="other terms"):
        registry.answer(Join(encode_terms(one.terms), genesis(total=9).encode(), b""), A)
    with pytest.raises(RemoteProtocolError):
        registry.answer(Join(b"{}", b"", b""), A)
    join(registry, one)
    forged = sign_record(B, one.swarm_id, 1, ACTIVE, 1, [], sign_as("a"))
    with pytest.raises(RemoteProtocolError, match="not signed by b"):
        registry.answer(Sync(one.swarm_id, bytes(32), None, encode_batch([forged])), A)


def test_bootstrap_node_refuses_probes(registry: SwarmRegistry) -> None:
    join(registry, genesis())
    assert isinstance(registry.answer(Probe(genesis().swarm_id, b""), A), Refused)
    assert isinstance(registry.answer(Probe(bytes(32), b""), A), Refused)
