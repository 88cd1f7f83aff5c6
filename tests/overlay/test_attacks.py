"""A host with gossip survives hostile peers and goes on serving the others."""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import base58
import pytest

from benchmarks.attacks.attack_table import ATTACKS as CATALOGUE
from benchmarks.attacks.stock_attacks import ATTACKS, CRASHES, Target
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.pubsub.gossip import Gossip, GossipLimits, open_gossip
from p2pfl_torrent.overlay.stream import Stream
from tests.overlay.hosts import a_gossiping_pair, a_pair, ask_echo, until

TOPIC = "swarm"
RAISING = "/flt/test/raise/1"


@dataclass(frozen=True)
class AttackedHost:
    host: Host
    gossip: Gossip
    member: Host
    members_gossip: Gossip
    received: list[bytes]

    @property
    def target(self) -> Target:
        return Target(self.host.addrs()[0], TOPIC, RAISING)

    async def assert_still_serves(self) -> None:
        """A peer that connected before the attack still gets replies and gossip."""
        assert await ask_echo(self.member, self.host.peer_id, b"x" * 10_000) == b"x" * 10_000
        await self.members_gossip.publish(TOPIC, b"still there?")
        await until(lambda: b"still there?" in self.received)


@asynccontextmanager
async def an_attacked_host(limits: GossipLimits | None = None) -> AsyncIterator[AttackedHost]:
    async with a_gossiping_pair(TOPIC, limits) as (member, members_gossip, host, gossip):
        received: list[bytes] = []

        async def raises(stream: Stream) -> None:
            raise ZeroDivisionError("a bug in our own handler")

        def listen(peer: str, data: bytes) -> None:
            received.append(data)
            if data == b"hostile":
                raise ZeroDivisionError("a bug in our own callback")

        host.set_handler(RAISING, raises)
        await gossip.unsubscribe(TOPIC)
        await gossip.subscribe(TOPIC, listen)
        await until(lambda: members_gossip.neighbours(TOPIC) == {host.peer_id})
        yield AttackedHost(host, gossip, member, members_gossip, received)


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize("name", ATTACKS)
async def test_host_survives_attack_and_serves_other_peers(name: str) -> None:
    async with an_attacked_host() as attacked:
        await ATTACKS[name](attacked.target)
        await attacked.assert_still_serves()


@pytest.mark.thorough
async def test_host_survives_all_known_crashes_in_a_row() -> None:
    async with an_attacked_host() as attacked:
        for _ in range(2):
            for attack in CRASHES.values():
                await attack(attacked.target)
        await attacked.assert_still_serves()


async def test_error_in_validator_drops_only_the_message() -> None:
    async with an_attacked_host() as attacked:

        def validator(peer: object, message: object) -> bool:
            if getattr(message, "data", b"") == b"hostile":
                raise ZeroDivisionError("a bug in our own validator")
            return True

        attacked.gossip._pubsub.set_topic_validator(TOPIC, validator, is_async_validator=False)
        await ATTACKS["good_gossip"](attacked.target)
        assert attacked.received == []
        assert attacked.gossip.counters.dropped == 1
        await attacked.assert_still_serves()


@pytest.mark.thorough
async def test_errors_in_own_handlers_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with an_attacked_host() as attacked:
        with caplog.at_level(logging.ERROR, "p2pfl_torrent"):
            await ATTACKS["good_gossip"](attacked.target)
            await ATTACKS["an_ordinary_stream"](attacked.target)
    logged = [str(record.exc_info and record.exc_info[1]) for record in caplog.records]
    assert "a bug in our own callback" in logged
    assert "a bug in our own handler" in logged


async def test_message_with_bad_key_is_dropped_and_counted() -> None:
    async with an_attacked_host() as attacked:
        await ATTACKS["gossip_with_a_bad_key"](attacked.target)
        assert attacked.received == []
        assert attacked.gossip.counters.dropped == 1


@pytest.mark.thorough
async def test_gossip_flood_is_limited_to_the_burst() -> None:
    # Next to no messages per second, so that the result does not depend on the duration of the
    # attack.
    limits = GossipLimits(messages_per_second=0.1, stranger_messages_per_second=0.1)
    async with an_attacked_host(limits) as attacked:
        await ATTACKS["gossip_flood"](attacked.target)
        await until(lambda: attacked.gossip.counters.dropped > 0)
        await attacked.assert_still_serves()
        assert attacked.received.count(b"hostile") < 2000


@pytest.mark.thorough
async def test_control_messages_for_unknown_topics_leave_no_entries() -> None:
    async with an_attacked_host() as attacked:
        await ATTACKS["control_floods"](attacked.target)
        pubsub, router = attacked.gossip._pubsub, attacked.gossip._router
        # For too many subscriptions, prunes and grafts. Of too many ids, the first ones are
        # processed.
        assert attacked.gossip.counters.broken_streams == 3
        assert set(pubsub.peer_topics) == {TOPIC}
        assert set(router.back_off) <= {TOPIC}
        assert set(router.mesh) == {TOPIC}


async def test_sender_that_ignores_the_window_is_disconnected() -> None:
    async with an_attacked_host() as attacked:
        await ATTACKS["ignored_window"](attacked.target)
        await until(lambda: attacked.host.connected_peers() == {attacked.member.peer_id})


async def test_overlong_sender_id_is_not_encoded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    encode = base58.b58encode

    def encode_if_short(raw: bytes) -> bytes:
        assert len(raw) < 100, "this takes a minute for 250 kB"
        return encode(raw)

    monkeypatch.setattr(base58, "b58encode", encode_if_short)
    async with an_attacked_host() as attacked:
        await CATALOGUE["a message whose sender has 250 kB"](attacked.target)
        await until(lambda: attacked.gossip.counters.dropped == 1)
        await attacked.assert_still_serves()


async def test_gossip_of_banned_stranger_is_ignored_and_not_forwarded() -> None:
    received: list[bytes] = []
    forwarded: list[bytes] = []
    async with a_pair() as (member, host), open_gossip(member) as theirs, open_gossip(host) as ours:
        ours.set_peer_filters(lambda peer: peer == member.peer_id, lambda _: b"hostile" in received)
        await ours.subscribe(TOPIC, lambda peer, data: received.append(data))
        await theirs.subscribe(TOPIC, lambda peer, data: forwarded.append(data))
        await until(lambda: theirs.neighbours(TOPIC) == {host.peer_id})
        await ATTACKS["gossip_flood"](Target(host.addrs()[0], TOPIC))
        await until(lambda: ours.counters.broken_streams == 1)
        await ours.publish(TOPIC, b"after it")
        await until(lambda: b"after it" in forwarded)
    assert received == [b"hostile"]
    assert forwarded == [b"after it"]


@pytest.mark.thorough
@pytest.mark.parametrize(
    "limits",
    [
        GossipLimits(messages_per_second_of_each=1.0, message_burst_of_each=20),
        GossipLimits(
            message_burst_of_each=2000, stranger_messages_per_second=1.0, stranger_message_burst=20
        ),
    ],
    ids=["of one", "of all"],
)
async def test_gossip_flood_of_strangers_does_not_block_members(limits: GossipLimits) -> None:
    received: list[bytes] = []
    async with a_pair() as (member, host), open_gossip(member) as theirs:
        async with open_gossip(host, limits) as gossip:
            gossip.set_peer_filters(lambda peer: peer == member.peer_id)
            await gossip.subscribe(TOPIC, lambda peer, data: received.append(data))
            await until(lambda: theirs.neighbours(TOPIC) == {host.peer_id})
            await ATTACKS["gossip_flood"](Target(host.addrs()[0], TOPIC))
            for number in range(50):
                await theirs.publish(TOPIC, b"friend %d" % number)
            await until(lambda: received.count(b"friend 49") == 1)
    assert 20 <= received.count(b"hostile") < 40
    assert len(received) == 50 + received.count(b"hostile")
