"""Closed swarms of real peers: what peers without a valid credential can see and do."""

import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.membership.admission import CLOCK_TOLERANCE, NO_REVOCATIONS
from p2pfl_torrent.core.membership.credentials import (
    CredentialError,
    Invitation,
    Revocation,
    format_date,
    invitation_from_text,
    invitation_to_text,
    prove_listed,
    sign_invitation,
    sign_revocation,
)
from p2pfl_torrent.core.membership.member_messages import PROTOCOL_ID as MEMBERS
from p2pfl_torrent.core.membership.member_messages import Join, Probe, Sync, encode_member_message
from p2pfl_torrent.core.membership.statements import ACTIVE, encode_batch, sign_record
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import encode_terms
from p2pfl_torrent.core.terms.revision import REVISION
from p2pfl_torrent.core.transfer import messages as m
from p2pfl_torrent.core.transfer.messages import PROTOCOL_ID as CHUNK
from p2pfl_torrent.core.user_events import Joined, WarningIssued
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.pubsub.gossip import Gossip, open_gossip
from p2pfl_torrent.overlay.stream import StreamBroken
from p2pfl_torrent.peer.node import admission_controller
from p2pfl_torrent.peer.node.admission_controller import send_admission_request
from p2pfl_torrent.protocols.admission_protocol import (
    AdmissionResponse,
    Admitted,
    NotAdmitted,
    Present,
    Revoked,
)
from p2pfl_torrent.protocols.state_protocol import PROTOCOL_ID as STATE
from p2pfl_torrent.protocols.state_protocol import GetState
from tests.peer.disks import Disk
from tests.peer.strangers import counted, facts, frame, packed, receive_until, send
from tests.peer.swarms import (
    SECRET,
    TEST_TIMEOUT,
    Member,
    all_done,
    config,
    identities,
    swarm,
    until,
)

BOSS = Identity.ephemeral(b"b" * 32)
CLOSED = {"admission": "invitation", "authorities": [BOSS.peer_id]}
HOUR = 3600
DAY = 24 * HOUR

# Most of these invitations last for an hour.
pytestmark = pytest.mark.filterwarnings("ignore:.* invitation.* ends? (on|from) :UserWarning")


def invitation(peer: str, ends_in: int = HOUR, name: str = "swarm", by: Identity = BOSS) -> str:
    now = int(time.time())
    statement = Invitation(1, name, peer, now - HOUR, now + ends_in, BOSS.peer_id)
    return invitation_to_text(sign_invitation(statement, by.sign))


def renew(folder: Path, peer: str) -> bytes:
    """Replace the invitation in a state directory by a new one, and return it."""
    text = invitation(peer, ends_in=9 * HOUR)
    (folder / "invitation").write_text(text, "ascii")
    return invitation_from_text(text)


def revocation(peer: str) -> bytes:
    statement = Revocation(1, "swarm", peer, int(time.time()), BOSS.peer_id)
    return msgspec.msgpack.encode([sign_revocation(statement, BOSS.sign).wire])


class Stop:
    """Holds all members before the exchange of round 2."""

    def __init__(self) -> None:
        self.waiting = 0
        self.over = trio.Event()

    async def before_exchange(self, member: Member, round: int) -> None:
        if round == 2:
            self.waiting += 1
            await self.over.wait()


@asynccontextmanager
async def a_closed_swarm(
    count: int, folder: Path, **sections: dict[str, Any]
) -> AsyncIterator[tuple[list[Member], Stop]]:
    """Members that have finished round 1 and train round 2."""
    stop = Stop()
    for number, peer in enumerate(identities(folder, count), 1):
        (folder / str(number) / "invitation").write_text(invitation(peer), "ascii")
    async with swarm(
        count,
        state_dirs=folder,
        before_exchange=stop.before_exchange,
        security=CLOSED,
        **sections,
    ) as members:
        await until(lambda: stop.waiting == count)
        yield members, stop


async def test_one_exchange_of_credentials_serves_both_ends_of_a_link(monkeypatch):
    presented = []

    async def send_and_note(host, peer, request):
        presented.append((host.peer_id, peer))
        return await send_admission_request(host, peer, request)

    monkeypatch.setattr(admission_controller, "send_admission_request", send_and_note)
    async with swarm(5, topology={"type": "full"}) as members:
        await all_done(members)

    directions = set(presented)
    links = {frozenset(pair) for pair in directions}
    assert len(links) == 10
    assert len(directions) < 2 * len(links)  # both ends of a link may begin at the same moment


# --- peers that are not members -----------------------------------------------------------------


@dataclass
class Spy:
    """A peer that uses every protocol as a member would, with its own signed record."""

    host: Host
    gossip: Gossip
    identity: Identity
    topics_received: list[str]  # topics of the messages it received

    async def present(self, victim: Member, credential: bytes) -> AdmissionResponse:
        return await send_admission_request(self.host, victim.id, Present("swarm", credential))

    async def successful_requests(self, victim: Member, credential: bytes) -> set[str]:
        """The names of the requests that the victim answers with its data."""
        found = set()
        for name, (protocol, words, secret) in self._requests(victim, credential).items():
            try:
                stream = await send(self.host, victim, protocol, words)
            except StreamBroken:
                continue
            if secret in await receive_until(stream, secret):
                found.add(name)
            await stream.reset()
        return found

    def _requests(self, victim: Member, credential: bytes) -> dict[str, tuple[str, bytes, bytes]]:
        """Name -> (protocol, request, some bytes of the expected answer)."""
        about, node = facts(victim), victim.node
        manifest = next(iter(node.member.connection.exchange.machine.registry)).manifest
        block = bytes(node.member.stored.store.chunk(manifest.update, 0)[:1024])
        me = PeerId(self.identity.peer_id)
        record = sign_record(
            me, about.swarm, 1, ACTIVE, 1, self.host.addrs(), self.identity.sign, credential
        )
        hello = frame(m.Hello(about.swarm, 2, True, b"", REVISION))
        terms, known = encode_terms(node.member.genesis.terms), victim.id.encode()
        return {
            "a manifest": (CHUNK, hello + frame(m.GetManifest(about.update)), manifest.wire),
            "a chunk": (CHUNK, hello + frame(m.Request(1, about.update, 0, 0, 1)), block),
            "members": (
                MEMBERS,
                counted(encode_member_message(Sync(about.swarm, bytes(32), b"", b""))),
                known,
            ),
            "a member": (MEMBERS, counted(encode_member_message(Probe(about.swarm, b""))), known),
            "the swarm": (MEMBERS, counted(encode_member_message(Join(terms, b"", b""))), known),
            "to be a member": (
                MEMBERS,
                counted(encode_member_message(Probe(about.swarm, encode_batch([record])))),
                known,
            ),
            "the state": (
                STATE,
                packed(GetState(about.swarm)),
                node.member.member_rounds.runner.base_hash,
            ),
        }


@asynccontextmanager
async def connected_spy(victim: Member, identity: Identity | None = None) -> AsyncIterator[Spy]:
    identity = identity or Identity.ephemeral()
    topics_received: list[str] = []
    listen = ["/ip4/127.0.0.1/tcp/0"]
    async with open_host(identity, listen) as host, open_gossip(host) as gossip:
        for topic in victim.node.local.gossip.topics:

            def note(origin: str, data: bytes, topic: str = topic) -> None:
                topics_received.append(topic.rpartition("/")[2])

            await gossip.subscribe(topic, note, is_one_hop=topic.endswith("/members"))
        await host.connect(victim.id, victim.peer.addrs, TEST_TIMEOUT)
        yield Spy(host, gossip, identity, topics_received)


@pytest.mark.thorough
async def test_only_invited_peers_receive_data(tmp_path: Path) -> None:
    async with a_closed_swarm(2, tmp_path, federate={"absence_timeout": 0}) as (members, stop):
        victim = members[0]
        senders: list[str] = []
        await victim.node.local.gossip.subscribe(
            "/any", lambda origin, data: senders.append(origin)
        )
        async with connected_spy(victim) as stranger, connected_spy(victim) as invited:
            forged = invitation_from_text(
                invitation(stranger.identity.peer_id, by=stranger.identity)
            )
            for shown in (b"", forged, invitation_from_text(invitation(invited.identity.peer_id))):
                assert isinstance(await stranger.present(victim, shown), NotAdmitted)
            mine = invitation_from_text(invitation(invited.identity.peer_id))
            assert isinstance(await invited.present(victim, mine), Admitted)

            assert await stranger.successful_requests(victim, forged) == set()
            assert await invited.successful_requests(victim, mine) == {
                "a manifest", "a chunk", "members", "a member", "the swarm", "to be a member",
                "the state",
            }  # fmt: skip

            gossip = victim.node.local.gossip
            await until(lambda: invited.host.peer_id in gossip.neighbours("/any"))
            await until(lambda: victim.id in invited.gossip.neighbours("/any"))
            for spy in (stranger, invited):
                await spy.gossip.publish("/any", b"hear me")
            known = next(iter(victim.exchange_driver.machine.registry))
            victim.swarm_member.connection.gossip_manifest(
                known.manifest.wire
            )  # as for neighbours that are silent
            stop.over.set()
            await until(lambda: {"manifests", "members"} <= set(invited.topics_received))
            await until(lambda: bool(senders))
            await all_done(members)
            assert senders == [invited.host.peer_id]
            assert stranger.topics_received == []
            assert not stranger.gossip.neighbours("/any")
    # The invited spy has become a member, and has no update.
    assert all(set(report.counted) == {each.id for each in members} for report in victim.reports)


@pytest.mark.thorough
async def test_an_allowlist_admits_only_listed_peers(tmp_path: Path) -> None:
    listed = identities(tmp_path, 2)
    (tmp_path / "late").mkdir()
    (other,) = identities(tmp_path / "late", 1)
    terms = {"admission": "allowlist", "allow": listed}
    stop = Stop()
    async with swarm(
        2, state_dirs=tmp_path, before_exchange=stop.before_exchange, security=terms
    ) as members:
        await until(lambda: stop.waiting == 2)
        victim = members[0]
        for allow, sentence in {
            tuple(listed): f"This peer, {other}, is not in security.allow: add it there",
            (*listed, other): f"{other} is not in the allowlist of the swarm 'swarm'",
        }.items():
            security = {**terms, "allow": list(allow)}
            assert sentence in await join(tmp_path / "late" / "1", victim.peer.addrs, security)
        async with connected_spy(victim) as stranger:
            own = prove_listed([stranger.identity.peer_id], stranger.identity.peer_id)
            theirs = prove_listed(listed, victim.id)
            for shown in (b"", own, theirs):
                assert isinstance(await stranger.present(victim, shown), NotAdmitted)
            assert await stranger.successful_requests(victim, theirs) == set()
        stop.over.set()
        await all_done(members)
    assert [len(report.owners) for report in victim.reports] == [2, 2]


# --- peers that try to join ---------------------------------------------------------------------


async def join(folder: Path, address: Sequence[str], security: dict[str, Any]) -> str:
    """Try to join, and return the error message."""
    settings = config(2, list(address), str(folder), {"security": security})
    with pytest.raises(P2PFLError) as refusal:
        async with Member(settings, 9).peer:
            pass
    return str(refusal.value)


def closed(text: str) -> dict[str, Any]:
    return {**CLOSED, "invitation": text}


JOINERS: dict[str, tuple[Callable[[str], dict[str, Any]], str]] = {
    "without an invitation": (lambda _: CLOSED, "admits by invitation only: give this peer's id"),
    "with one that has ended": (
        lambda peer: closed(invitation(peer, -CLOCK_TOLERANCE - 1)),
        "ask for a new one, or set the clock.",
    ),
    "with somebody else's": (
        lambda _: closed(invitation(BOSS.peer_id)),
        "start with the state directory it was made for, or ask for one for this peer.",
    ),
    "with one for another swarm": (
        lambda peer: closed(invitation(peer, name="other")),
        "is for the swarm 'other', and this is 'swarm': ask for one for this swarm.",
    ),
    "with a forged one": (
        lambda peer: closed(invitation(peer, by=Identity.ephemeral())),
        "signature is false: copy it again as a whole, or ask for another.",
    ),
    "with half of one": (
        lambda peer: closed(invitation(peer)[:100]),
        "must be the whole text that p2pfl-torrent invite printed",
    ),
    "with a file that is not there": (
        lambda peer: closed("nowhere"),
        "nowhere cannot be read (No such file or directory): give the",
    ),
    "with one of its own making": (
        lambda peer: {
            **CLOSED,
            "authorities": [peer],
        },
        "admits by invitation only: give this peer's id",
    ),
    "as if it were open": (lambda _: {"admission": "open"}, "admits by invitation only: give this"),
    "with a secret": (lambda _: {"secret": SECRET}, "has security.admission: invitation, and no"),
}


@pytest.mark.thorough
async def test_a_refused_peer_is_told_what_to_do(tmp_path: Path) -> None:
    async with a_closed_swarm(2, tmp_path) as (members, stop):
        (tmp_path / "late").mkdir()
        (peer,) = identities(tmp_path / "late", 1)
        for name, (security, sentence) in JOINERS.items():
            message = await join(tmp_path / "late" / "1", members[0].peer.addrs, security(peer))
            assert sentence in message, name
        stop.over.set()
        await all_done(members)
    assert [len(report.owners) for report in members[0].reports] == [2, 2]


class InvitedPeer:
    """A peer that joins while the others train, and stays until it leaves or is disconnected."""

    def __init__(self, folder: Path, address: Sequence[str], ends_in: int = HOUR) -> None:
        folder.mkdir()
        (self.id,) = identities(folder, 1)
        security = closed(invitation(self.id, ends_in))
        settings = config(2, list(address), str(folder / "1"), {"security": security})
        self.member = Member(settings, 8)
        self.entered = trio.Event()
        self.leave = trio.Event()
        self.left = trio.Event()
        self.message = ""

    async def stay(self) -> None:
        try:
            async with self.member.peer:
                self.entered.set()
                await self.leave.wait()
        except CredentialError as error:
            self.message = str(error)
        self.left.set()


@pytest.mark.thorough
async def test_a_revoked_peer_is_disconnected_by_all_members_and_refused_by_new_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def knows(member: Member, invited: InvitedPeer) -> bool:
        host, roster = member.node.local.host, member.swarm_member.connection.neighbourhood.members
        return invited.id in host.connected_peers() or invited.id in roster

    async with a_closed_swarm(2, tmp_path) as (members, stop), trio.open_nursery() as nursery:
        first, second = members
        revoked = InvitedPeer(tmp_path / "revoked", first.peer.addrs)
        ended = InvitedPeer(tmp_path / "ended", second.peer.addrs, ends_in=HOUR // 2)
        for invited in (revoked, ended):
            nursery.start_soon(invited.stay)
        await until(lambda: all(knows(m, g) for m in members for g in (revoked, ended)))
        disk = Disk(tmp_path / "2", monkeypatch)
        disk.full = True

        async with open_host(Identity.ephemeral(), []) as host:
            await host.connect(first.id, first.peer.addrs, TEST_TIMEOUT)
            statement = Revoked("swarm", revocation(revoked.id))
            noted = Revoked("swarm", NO_REVOCATIONS, REVISION)
            assert await send_admission_request(host, first.id, statement) == noted
        await until(lambda: not any(knows(member, revoked) for member in members))
        await until(lambda: "was revoked on" in revoked.message)
        disk.full = False
        await until((tmp_path / "2" / "revocations.msgpack").exists)

        late = InvitedPeer(tmp_path / "late", second.peer.addrs)
        nursery.start_soon(late.stay)
        await late.entered.wait()
        home = tmp_path / "revoked" / "1"
        (home / "revocations.msgpack").unlink()  # else it would not even try to join
        message = await join(home, late.member.peer.addrs, closed(invitation(revoked.id)))
        assert "refused: The access of" in message
        assert "was revoked on" in message
        late.leave.set()
        await late.left.wait()

        later = time.time() + HOUR / 2 + CLOCK_TOLERANCE + 1
        monkeypatch.setattr(admission_controller, "time", SimpleNamespace(time=lambda: later))
        await until(lambda: not any(knows(member, ended) for member in members))
        await until(lambda: "ended on" in ended.message)
        stop.over.set()
        await all_done(members)
    assert [report.closed_by for report in first.reports] == ["complete"] * 2


@pytest.mark.slow
async def test_a_renewed_invitation_is_used_without_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, processor_clock
) -> None:
    """The first peer reads it at the regular check, the second when its old one ends."""
    async with a_closed_swarm(2, tmp_path) as (members, stop):
        first, second = members
        new = renew(tmp_path / "1", first.id)
        await trio.sleep(admission_controller.RENEWAL_SECONDS / 2)  # `until` waits for the rest
        await until(lambda: second.node.local.admission.machine.credential(first.id) == new)

        new = renew(tmp_path / "2", second.id)
        later = time.time() + HOUR + CLOCK_TOLERANCE + 1
        monkeypatch.setattr(admission_controller, "time", SimpleNamespace(time=lambda: later))
        with trio.fail_after(admission_controller.RENEWAL_SECONDS / 2):
            await until(lambda: first.node.local.admission.machine.credential(second.id) == new)
        await until(
            lambda: all(
                len(member.swarm_member.connection.neighbourhood.members) == 2 for member in members
            )
        )
        stop.over.set()
        await all_done(members)
    assert [len(report.owners) for report in first.reports] == [2, 2]


async def test_sites_warn_a_week_and_a_day_before_an_invitation_ends(tmp_path, monkeypatch):
    start = time.time()
    clock = SimpleNamespace(time=lambda: start)
    monkeypatch.setattr(admission_controller, "time", clock)
    for number, peer in enumerate(identities(tmp_path, 2), 1):
        text = invitation(peer, ends_in=number * 90 * DAY)
        (tmp_path / str(number) / "invitation").write_text(text, "ascii")

    async def warnings_on_day(day):
        clock.time = lambda: start + day * DAY
        await trio.sleep(70)
        events = (member.events_of(WarningIssued) for member in members)
        return [[each.message for each in some if "invitation" in each.topic] for some in events]

    stop = Stop()
    async with swarm(
        2, state_dirs=tmp_path, before_exchange=stop.before_exchange, security=CLOSED
    ) as members:
        await until(lambda: stop.waiting == 2)
        end = members[0].events_of(Joined)[0].invited_until
        assert end == pytest.approx(start + 90 * DAY, abs=60)
        assert await warnings_on_day(82.9) == [[], []]
        [own], [other] = await warnings_on_day(83.1)
        assert own.startswith(f"This site's invitation ends on {format_date(end)}")
        assert other.startswith(f"The invitation of {members[0].id} ends on {format_date(end)}")
        assert await warnings_on_day(88) == [[own], [other]]
        assert await warnings_on_day(89.5) == [[own, own], [other, other]]
