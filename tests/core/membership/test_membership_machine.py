"""A single ``Membership`` new_machine: status changes, refutations and invalid statements."""

import random
from itertools import pairwise
from string import ascii_lowercase

import pytest

from p2pfl_torrent.core.errors import LocalProtocolError, RemoteProtocolError
from p2pfl_torrent.core.membership.admission import CLOCK_TOLERANCE, Admission
from p2pfl_torrent.core.membership.credentials import Invitation, sign_invitation
from p2pfl_torrent.core.membership.failure_detector import FailureDetectorPolicy
from p2pfl_torrent.core.membership.membership_effects import (
    GossipStatements,
    Member,
    MembershipEffect,
    ProbeMember,
    ReportMemberChange,
    RosterChanged,
    SyncWith,
)
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.membership.reconnect_schedule import ReconnectSchedule
from p2pfl_torrent.core.membership.statements import (
    ACTIVE,
    JOINING,
    LEFT,
    VERSION,
    SignedStatement,
    Suspicion,
    decode_batch,
    encode_batch,
    sign_record,
    sign_statement,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.admission_terms import AdmissionTerms
from p2pfl_torrent.core.transfer.messages import MAX_RECORD_BYTES
from p2pfl_torrent.core.user_events import MemberChanged
from simulation.simulated_network import sign_as, verify
from tests.core.member_network import SWARM

A, B, C, D = (PeerId(name) for name in "abcd")
POLICY = FailureDetectorPolicy()


def new_machine(now: float = 0.0, rendezvous: str = "", former: str = "") -> Membership:
    """The membership new_machine of peer a, which is ready, in a swarm without other members."""
    result = Membership(
        local=A,
        addrs=["/ip4/127.0.0.1/tcp/1"],
        swarm=SWARM,
        seed=1,
        sign=sign_as("a"),
        verify=verify,
        rng=random.Random(7),
        now=now,
        entry_points=[(PeerId(name), (f"/dns/{name}/tcp/1",)) for name in rendezvous],
        former_members=[(PeerId(name), (f"/dns/{name}/tcp/1",)) for name in former],
    )
    result.set_ready(1)
    return result


def record(
    peer: str, incarnation: int = 1, status: int = ACTIVE, joined_round: int = 1
) -> SignedStatement:
    addrs = [f"/dns/{peer}/tcp/1"]
    return sign_record(PeerId(peer), SWARM, incarnation, status, joined_round, addrs, sign_as(peer))


def suspicion(witness: str, subject: str, incarnation: int = 1) -> SignedStatement:
    statement = Suspicion(VERSION, SWARM, subject, incarnation, witness)
    return sign_statement(statement, sign_as(witness))


def receive(m: Membership, *statements: SignedStatement, now: float = 0.0, by: str = "b") -> str:
    """Receive a batch; the effects as text."""
    return describe(m.receive_statements(encode_batch(statements), PeerId(by), now))


def describe(effects: list[MembershipEffect]) -> str:
    """Describe effects, as in ``b joined, probe c, sync d, gossip, roster``."""
    words = []
    for effect in effects:
        if isinstance(effect, ReportMemberChange):
            words.append(f"{effect.event.member} {effect.event.change}")
        elif isinstance(effect, ProbeMember):
            words.append(f"probe {effect.peer}")
        elif isinstance(effect, SyncWith):
            words.append(f"sync {effect.peer}")
        elif isinstance(effect, GossipStatements):
            words.append("gossip")
        else:
            words.append("roster")
    return ", ".join(words)


def swarm_of(names: str, now: float = 0.0) -> Membership:
    m = new_machine(now)
    receive(m, *(record(name) for name in names if name != "a"), now=now)
    return m


def roster(m: Membership) -> str:
    return "".join(sorted(member.peer for member in m.roster()))


def incarnation(m: Membership) -> int:
    own = m.member_table.get(m.local)
    assert own is not None
    return own.incarnation


def tick_until(m: Membership, start: float, end: float) -> str:
    """Tick at the usual interval while all probes fail. Returns the reports to the user."""
    changes: list[str] = []
    now = start
    while now < end:
        effects = m.tick(now)
        for effect in list(effects):
            if isinstance(effect, ProbeMember):
                effects += m.probe_finished(effect.peer, False, now)
        changes += [
            describe([effect]) for effect in effects if isinstance(effect, ReportMemberChange)
        ]
        now += POLICY.tick
    return ", ".join(changes)


def test_a_peer_becomes_a_member_when_it_is_ready() -> None:
    m = new_machine()
    assert receive(m, record("b", status=JOINING, joined_round=0)) == ""
    assert m.joining() == {B}
    assert roster(m) == "a"
    assert receive(m, record("b", 2, joined_round=5)) == "b joined, roster"
    assert m.roster()[-1] == Member(B, ("/dns/b/tcp/1",), 5)
    assert receive(m, record("b", 2, joined_round=5)) == ""


def test_the_roster_is_sorted_by_round_then_hash() -> None:
    m = new_machine()
    receive(
        m, record("b", joined_round=3), record("c", joined_round=2), record("d", joined_round=1)
    )
    assert [member.peer for member in m.roster()][2:] == [C, B]
    assert {member.peer for member in m.roster()[:2]} == {A, D}


def test_a_record_with_a_lower_incarnation_is_ignored() -> None:
    m = swarm_of("ab")
    receive(m, record("b", 7, joined_round=4))
    assert receive(m, record("b", 6, joined_round=1)) == ""
    assert m.roster()[-1].joined_round == 4


def test_one_witness_suspects_and_two_declare_dead_after_the_grace_time() -> None:
    m = swarm_of("abcd")
    assert "b suspected" in receive(m, suspicion("c", "b"))
    assert m._roster.with_status("suspected") == {B}
    tick_until(m, 0, 0.5)
    assert roster(m) == "abcd"
    receive(m, suspicion("d", "b"), now=0.5)
    assert tick_until(m, 0.5, 0.5 + POLICY.confirm_grace) == ""
    assert tick_until(m, 0.5 + POLICY.confirm_grace, 2) == "b dead"
    assert roster(m) == "acd"
    assert m.dead() == {B}


def test_a_refutation_in_time_prevents_death_and_a_late_one_returns() -> None:
    m = swarm_of("abcd")
    receive(m, suspicion("c", "b"), suspicion("d", "b"))
    assert receive(m, record("b", 2), now=0.5) == "b returned"
    assert tick_until(m, 0.5, 5) == ""
    receive(m, suspicion("c", "b", 2), suspicion("d", "b", 2), now=5)
    assert tick_until(m, 5, 8) == "b dead"
    assert receive(m, record("b", 3, joined_round=9), now=8) == "b returned, roster"


def test_a_suspicion_of_an_old_incarnation_is_ignored() -> None:
    m = swarm_of("abcd")
    receive(m, record("b", 2))
    assert receive(m, suspicion("c", "b", 1), suspicion("d", "b", 1)) == ""
    assert not m._roster.with_status("suspected")


def test_one_witness_is_enough_without_other_members() -> None:
    m = swarm_of("ab")
    m.watch([B], 0.0)
    changes = tick_until(m, 0.0, 12.0)
    assert changes == "b suspected, b dead"
    assert roster(m) == "a"


def test_a_dead_member_stays_dead_when_its_witnesses_leave() -> None:
    m = swarm_of("abcd")
    receive(m, suspicion("c", "b"), suspicion("d", "b"))
    tick_until(m, 0, 2)
    receive(m, record("c", 2, status=2), record("d", 2, status=2), now=2)
    tick_until(m, 2, 10)
    assert m.dead() == {B}
    assert m.left() == {C, D}


def test_a_dead_member_is_sending_only_if_recent_bytes_have_followed_the_verdict() -> None:
    m = swarm_of("abcd")
    m.mark_seen(B, 0.5)
    tick_until(m, 0, 1)
    receive(m, suspicion("c", "b"), suspicion("d", "b"), now=1)
    assert tick_until(m, 1, 3) == "b dead"
    assert not m.dead_but_sending(since=0)
    m.mark_seen(B, 4)
    assert m.dead_but_sending(since=0) == {B}
    assert not m.dead_but_sending(since=5)
    receive(m, record("b", 2), now=5)
    assert not m.dead_but_sending(since=0)


@pytest.mark.parametrize("witnesses", ["c", "cd"], ids=["suspected", "dead"])
def test_a_member_that_has_refuted_stays_unsteady_if_it_is_declared_dead_again(witnesses) -> None:
    m = swarm_of("abcd")
    receive(m, *(suspicion(witness, "b") for witness in witnesses))
    tick_until(m, 0, 2)
    assert not m.unsteady(since=0)
    receive(m, record("b", 2), record("c", 2), now=2)
    receive(m, suspicion("c", "b", 2), suspicion("d", "b", 2), now=2)
    assert tick_until(m, 2, 4) == "b dead"
    assert m.unsteady(since=0) == {B}
    assert not m.unsteady(since=3)


def test_a_member_that_answers_is_not_declared_dead_but_told_its_suspicions() -> None:
    m = swarm_of("abcd")
    effects = m.receive_statements(encode_batch([suspicion("c", "b"), suspicion("d", "b")]), C, 0.0)
    probes = [effect for effect in effects if isinstance(effect, ProbeMember)]
    for quarter in range(20):
        now = quarter * 0.25
        m.probe_finished(B, True, now + 0.1)
        effects = m.tick(now + 0.2)
        probes += [effect for effect in effects if isinstance(effect, ProbeMember)]
    assert roster(m) == "abcd"
    assert 10 < len(probes) <= 21
    for probe in probes:
        assert {said.author for said in decode_batch(probe.news, SWARM)} == {C, D}


def test_a_suspected_peer_refutes_at_once_but_not_too_often() -> None:
    m = swarm_of("abcd")
    m.round_changed(4)
    before = incarnation(m)
    assert "gossip" in receive(m, suspicion("b", "a", before), now=1.0)
    assert incarnation(m) == before + 1
    for attempt in range(50):  # a hostile member suspects each new incarnation
        receive(m, suspicion("b", "a", incarnation(m)), now=1.0 + attempt / 1000)
    assert incarnation(m) == before + 1
    m.tick(1.0 + POLICY.refute_interval)
    assert incarnation(m) == before + 2


def test_two_false_witnesses_do_not_cost_a_member_its_place() -> None:
    m = swarm_of("abcd")
    m.round_changed(4)
    m.tick(0.5)
    receive(m, suspicion("b", "a", incarnation(m)), suspicion("c", "a", incarnation(m)), now=1.0)
    assert {member.joined_round for member in m.roster()} == {1}


def test_a_peer_declared_dead_while_paused_moves_to_the_end() -> None:
    m = swarm_of("abcd")
    m.round_changed(4)
    m.watch([B, C], 0.0)
    m.tick(0.0)
    assert "probe" not in describe(m.tick(30.0)), "its own pause does not count as silence"
    receive(m, suspicion("b", "a", incarnation(m)), suspicion("c", "a", incarnation(m)), now=30.1)
    assert m.roster()[-1] == Member(A, ("/ip4/127.0.0.1/tcp/1",), 4)


@pytest.mark.parametrize(
    ("pause", "joined"), [(POLICY.presumed_dead_after, 4), (POLICY.suspect_after, 1)]
)
def test_after_a_long_pause_one_suspicion_moves_a_peer_to_the_end(
    pause: float, joined: int
) -> None:
    """Its sockets hold several suspicions, and it refutes the first before it reads the next."""
    m = swarm_of("abcd")
    m.round_changed(4)
    m.watch([B, C], 0.0)
    m.tick(0.0)
    m.tick(pause)
    receive(m, suspicion("b", "a", incarnation(m)), now=pause + 0.1)
    receive(m, suspicion("c", "a", incarnation(m) - 1), now=pause + 0.2)
    own = m.member_table.get(A)
    assert own is not None
    assert own.joined_round == joined


def test_after_a_partition_one_suspicion_moves_the_minority_to_the_end() -> None:
    """When a partition heals, one old suspicion may arrive before all others."""
    m = swarm_of("abcdefg")
    m.round_changed(4)
    receive(m, *(suspicion(witness, name) for witness in "bc" for name in "defg"))
    tick_until(m, 0.0, 2 * POLICY.confirm_grace)
    assert roster(m) == "abc"
    receive(m, suspicion("d", "a", incarnation(m)), now=3.0, by="d")
    own = m.member_table.get(A)
    assert own is not None
    assert own.joined_round == 4


def test_a_silent_neighbour_is_probed_before_it_is_suspected() -> None:
    m = swarm_of("abcd")
    m.watch([B], 0.0)
    m.mark_seen(B, 0.0)
    m.tick(0.0)
    for quarter in range(1, 10):
        assert "probe" not in describe(m.tick(quarter * 0.25))
    assert "probe b" in describe(m.tick(2.5))
    assert describe(m.probe_finished(B, True, 2.6)) == ""
    assert not m._roster.with_status("suspected")
    m.tick(4.0)
    assert "probe b" in describe(m.tick(5.25))
    assert describe(m.probe_finished(B, False, 7.25)).startswith("gossip, sync")


def test_a_lost_edge_and_a_failed_probe_are_enough_to_suspect() -> None:
    m = swarm_of("abcd")
    m.watch([B], 0.0)
    m.mark_seen(B, 1.0)
    assert describe(m.edge_lost(B)) == "probe b"
    assert describe(m.edge_lost(B)) == "", "one probe at a time"
    assert "b suspected" in describe(m.probe_finished(B, False, 1.1))
    assert describe(m.edge_lost(C)) == "", "not a neighbour: the edge was closed on purpose"


def test_a_joining_peer_suspects_no_member() -> None:
    m = Membership(
        local=A,
        addrs=[],
        swarm=SWARM,
        seed=1,
        sign=sign_as("a"),
        verify=verify,
        rng=random.Random(7),
        now=0.0,
    )
    receive(m, record("b"), record("c"))
    m.watch([B], 0.0)
    assert tick_until(m, 0.0, 20.0) == ""


def test_a_restarted_peer_raises_its_incarnation() -> None:
    m = new_machine()
    assert "gossip" in receive(m, record("a", 40, joined_round=2))
    assert incarnation(m) == 41
    assert m.roster()[0].joined_round == 1


def test_a_roster_change_is_reported_once() -> None:
    m = swarm_of("abc")
    text = receive(m, record("d"), suspicion("b", "a", incarnation(m)), now=1.0)
    assert text.endswith("roster")
    assert text.count("roster") == 1


def test_a_peer_that_left_is_silent() -> None:
    m = swarm_of("abc")
    m.watch([B], 0.0)
    assert describe(m.leave()).startswith("gossip")
    assert describe(m.leave()) == ""
    assert tick_until(m, 0.0, 30.0) == ""
    receive(m, suspicion("b", "a", incarnation(m)), suspicion("c", "a", incarnation(m)), now=1.0)
    assert roster(m) == "bc"


def test_statements_of_another_swarm_are_refused() -> None:
    m = new_machine()
    foreign = sign_record(B, bytes(32), 1, ACTIVE, 1, [], sign_as("b"))
    with pytest.raises(RemoteProtocolError, match="another swarm"):
        receive(m, foreign)


def test_one_false_signature_invalidates_the_whole_batch() -> None:
    m = new_machine()
    good, bad = record("b"), record("c")
    forged = SignedStatement(bad.statement, bad.raw, good.signature)
    with pytest.raises(RemoteProtocolError, match="not signed by c"):
        receive(m, good, forged)
    assert roster(m) == "a"


def test_a_record_always_fits_into_a_hello() -> None:
    addrs = [f"/dns/{'x' * 240}{i:02}/tcp/1" for i in range(20)]
    data = encode_batch([sign_record(A, SWARM, 1, ACTIVE, 1, addrs, sign_as("a"))])
    assert MAX_RECORD_BYTES - 300 < len(data) <= MAX_RECORD_BYTES
    receive(swarm_of("b"), *decode_batch(data, SWARM))
    with pytest.raises(LocalProtocolError, match="multiaddrs"):
        sign_record(A, SWARM, 1, ACTIVE, 1, ["127.0.0.1:80"], sign_as("a"))
    with pytest.raises(LocalProtocolError, match="round 1"):
        new_machine().set_ready(0)


def test_some_syncs_are_with_bootstrap_nodes() -> None:
    m = new_machine(rendezvous="z")
    receive(m, record("b"))
    m.round_changed(1)
    met = "".join(
        effect.peer
        for quarter in range(4 * 200)
        for effect in m.tick(quarter * 0.25)
        if isinstance(effect, SyncWith)
    )
    assert 30 <= len(met) <= 50
    assert 5 <= met.count("z") <= 11
    assert len(met) == met.count("z") + met.count("b")


def test_a_calm_peer_ticks_once_a_second_and_still_probes_in_time() -> None:
    m = new_machine()
    receive(m, record("b"))
    m.round_changed(1)
    m.watch([PeerId("b")], 0.0)
    ticks = []
    while m.next_tick < 20:
        ticks.append(m.next_tick)
        m.mark_seen(PeerId("b"), m.next_tick)
        m.tick(m.next_tick)
    assert m.is_calm
    assert ticks[-5:] == [15, 16, 17, 18, 19]
    while "probe b" not in describe(m.tick(now := m.next_tick)):
        assert m.is_calm
    assert now == 19 + POLICY.probe_after
    assert m.next_tick == now + POLICY.tick


def syncs_until(m: Membership, seconds: int) -> list[tuple[float, str]]:
    """The time and the peer of each synchronisation."""
    ticks = [(quarter / 4, m.tick(quarter / 4)) for quarter in range(4 * seconds)]
    return [(now, e.peer) for now, effects in ticks for e in effects if isinstance(e, SyncWith)]


def test_a_restarted_member_registers_at_its_bootstrap_node_at_once() -> None:
    node, member = syncs_until(new_machine(rendezvous="z", former="bcdefghi"), 1)
    assert node == (0.0, "z")
    assert member[1] in "bcdefghi"


def test_former_members_do_not_make_contacts_with_the_bootstrap_node_rarer() -> None:
    m = new_machine(rendezvous="z", former="cdefghij")
    receive(m, record("b"))
    m.round_changed(1)
    syncs = syncs_until(m, 300)
    times = [0.0, *(now for now, peer in syncs if peer == "z"), 300.0]
    assert max(later - earlier for earlier, later in pairwise(times)) < 35
    assert {peer for _, peer in syncs} & set("cdefghij")


def test_a_restarted_member_sends_new_addresses_to_its_bootstrap_node() -> None:
    effects = new_machine(rendezvous="z", former="bcdefghijklmnopq").moved(["/dns/new/tcp/1"])
    assert "z" in {each.peer for each in effects if isinstance(each, SyncWith)}


def test_without_a_bootstrap_node_former_members_take_its_place() -> None:
    assert {peer for _, peer in syncs_until(new_machine(former="bc"), 30)} == {"b", "c"}


def test_effects_are_described() -> None:
    assert describe([RosterChanged(), GossipStatements(b"")]) == "roster, gossip"


# --- a closed swarm ------------------------------------------------------------------------------


def invited(peer: str, until: int) -> bytes:
    return sign_invitation(Invitation(1, "s", peer, 0, until, "boss"), sign_as("boss"))


def closed() -> tuple[Membership, Admission]:
    """Peer a's machine and admission in a closed swarm.

    Its invitation is valid until second 900.
    """
    admission = Admission(AdmissionTerms("invitation", ("boss",)), "s", verify, 0)
    admission.present_credential(A, invited("a", 900))
    member = Membership(
        local=A, addrs=[], swarm=SWARM, seed=1, sign=sign_as("a"), verify=verify,
        rng=random.Random(7), now=0.0, admission=admission,
    )  # fmt: skip
    member.set_ready(1)
    return member, admission


def admitted(peer: str, credential: bytes | None, incarnation: int = 1) -> bytes:
    signed = sign_record(PeerId(peer), SWARM, incarnation, ACTIVE, 1, [], sign_as(peer), credential)
    return encode_batch([signed])


def test_a_peer_that_was_not_admitted_is_no_member() -> None:
    member, _ = closed()
    for credential in (None, b"", invited("c", 900), invite_by("b")):
        with pytest.raises(RemoteProtocolError, match="was not admitted"):
            member.receive_statements(admitted("b", credential), C, 0.0)
    member.receive_statements(admitted("b", invited("b", 900)), C, 0.0)
    member.receive_statements(admitted("boss", b""), C, 0.0)
    assert {other.peer for other in member.roster()} == {A, B, "boss"}


def invite_by(boss: str) -> bytes:
    return sign_invitation(Invitation(1, "s", "b", 0, 900, boss), sign_as(boss))


def test_a_member_with_an_expired_invitation_is_dead_until_it_is_renewed() -> None:
    member, admission = closed()
    member.receive_statements(admitted("b", invited("b", 60)), C, 0.0)
    admission.tick(61 + CLOCK_TOLERANCE)
    effects = member.admission_changed(B)
    assert RosterChanged() in effects
    assert ReportMemberChange(MemberChanged(B, "dead", is_revoked=True)) in effects
    assert member.dead() == {B}
    effects = member.receive_statements(admitted("b", invited("b", 800), 2), C, 0.0)
    assert ReportMemberChange(MemberChanged(B, "returned")) in effects
    assert not member.dead()


def test_a_peer_that_has_left_is_a_former_member_only_while_it_has_access() -> None:
    member, admission = closed()
    for peer, joined_round in ((B, 1), (C, 0)):
        left = sign_record(peer, SWARM, 1, LEFT, joined_round, [], sign_as(peer), invited(peer, 60))
        member.receive_statements(encode_batch([left]), D, 0.0)
    assert member.former() == {B}
    admission.tick(61 + CLOCK_TOLERANCE)
    assert RosterChanged() in member.admission_changed(B)
    assert not member.former()


def test_a_member_publishes_its_renewed_invitation() -> None:
    member, admission = closed()
    admission.present_credential(A, invited("a", 5000))
    (gossip,) = [
        effect for effect in member.admission_changed(A) if isinstance(effect, GossipStatements)
    ]
    other, known = closed()
    other.receive_statements(gossip.data, A, 0.0)
    assert known.credential(A) == invited("a", 5000)


def test_new_addresses_are_sent_to_members_and_bootstrap_nodes_once() -> None:
    m = new_machine(rendezvous="z")
    receive(m, record("b"))
    addrs = ("/ip4/192.0.2.1/tcp/1",)
    effects = m.moved(addrs)
    assert m.addrs(A) == addrs
    assert GossipStatements(m.record()) in effects
    assert RosterChanged() in effects
    syncs = [(each.peer, each.news) for each in effects if isinstance(each, SyncWith)]
    assert syncs == [(B, m.record()), ("z", m.record())]
    assert m.moved(addrs) == []


def test_a_long_round_trip_does_not_delay_the_dial_to_a_silent_neighbour() -> None:
    m = new_machine()
    receive(m, record("b"), record("c"))
    m.watch([B, C], 0.0)
    m.mark_seen(B, 0.0, round_trip=2.0)
    assert (m.silent_neighbours(2.0), m.silent_neighbours(2.5)) == ([], [B])


def test_a_neighbour_that_often_falls_silent_is_dialled_twice_in_30_seconds() -> None:
    schedule = ReconnectSchedule(new_machine(), is_banned=lambda peer: False)
    dialled_at = []
    for now in range(30):
        if schedule.begin_early_attempt(B, now):
            dialled_at.append(now)
            schedule.end_attempt(B)
    assert dialled_at == [0, 15]


def test_the_verdict_waits_four_seconds_for_a_circuit() -> None:
    m = new_machine()
    receive(m, record("b"))
    m.watch([B], 0.0)
    m.mark_seen(B, 0.0)
    m.expect_circuit(B, 0.0)
    m.edge_lost(B)
    m.probe_finished(B, False, 0.0)
    assert [tick / 4 for tick in range(40) if "b dead" in describe(m.tick(tick / 4))] == [4.0]


@pytest.mark.parametrize(("size", "delay", "seconds"), [(4, 0, 10), (24, 0, 10), (4, 0.06, 30)])
def test_a_new_neighbour_has_longer_to_connect_while_this_peer_waits_for_a_core(
    size, delay, seconds
):
    m = swarm_of(ascii_lowercase[:size])
    m.watch([B], 0.0)
    probes = []
    while not probes:
        now = m.next_tick + delay
        probes = [effect for effect in m.tick(now) if isinstance(effect, ProbeMember)]
    assert now == pytest.approx(seconds, abs=1)
    assert probes[0].timeout == pytest.approx(seconds)
