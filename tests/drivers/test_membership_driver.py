"""Several drivers and a bootstrap node: joining, failures, leaving and returning."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.member_messages import Join, Mismatch, Refused, Sync, Welcome
from p2pfl_torrent.core.membership.member_messages import Probe as Question
from p2pfl_torrent.core.membership.statements import encode_batch, sign_record
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import encode_terms
from p2pfl_torrent.overlay.swarm_registry import SwarmRegistry
from simulation.simulated_network import sign_as, verify
from tests.drivers.member_drivers import World, genesis, terms


@asynccontextmanager
async def running_world(names: str = "") -> AsyncIterator[World]:
    async with trio.open_nursery() as nursery:
        world = World(nursery)
        for name in names:
            world.start(name)
        if names:
            await world.agree_on("".join(sorted(names)), within=15)
        yield world
        nursery.cancel_scope.cancel()


def hub_of(world: World) -> str:
    return next(iter(world.peers.values())).roster[0].peer


async def test_peers_find_each_other_through_the_bootstrap_node(autojump_clock: MockClock) -> None:
    async with running_world() as world:
        for name in "abcdef":
            world.start(name)
        assert await world.agree_on("abcdef", within=15) < 6


async def test_a_starved_member_is_not_suspected_while_it_sends_anything(
    autojump_clock: MockClock,
) -> None:
    async with running_world("abcd") as world:
        starved = world.peers[PeerId("c")]
        starved.frozen = True  # it answers no ping and no probe
        for _ in range(60):
            starved.other_bytes += 1
            await trio.sleep(1)
        others = [peer for peer in world.peers.values() if peer is not starved]
        assert not [change for peer in others for change in peer.changes if "suspected" in change]
        await world.agree_on("abd", within=15)


async def test_the_swarm_runs_without_the_bootstrap_node(autojump_clock: MockClock) -> None:
    async with running_world("abcd") as world:
        world.registry = None
        await trio.sleep(60)
        assert world.rosters() == {"abcd"}
        assert not any("suspected" in " ".join(peer.changes) for peer in world.peers.values())


async def test_a_restarted_bootstrap_node_learns_the_swarm_from_the_members(
    autojump_clock: MockClock,
) -> None:
    async with running_world("abc") as world:
        for peer in world.peers.values():
            peer.driver.round_changed(1)
        world.registry = SwarmRegistry(verify, trio.current_time)
        await trio.sleep(60)
        assert world.registry.swarms() == {"swarm": 3}
        world.start("d", joined_round=2)
        await world.agree_on("abcd", within=10)


async def test_a_killed_hub_is_declared_dead_and_replaced(autojump_clock: MockClock) -> None:
    async with running_world("abcde") as world:
        hub = hub_of(world)
        world.peers[PeerId(hub)].kill()
        rest = "abcde".replace(hub, "")
        assert await world.agree_on(rest, within=10) < 4
        assert len({peer.roster[0].peer for peer in world.peers.values() if peer.runs}) == 1


async def test_a_frozen_hub_is_declared_dead_within_ten_seconds(autojump_clock: MockClock) -> None:
    async with running_world("abcde") as world:
        hub = hub_of(world)
        await trio.sleep(3)  # of virtual time, until all have seen the hub; before that, it gets
        # more time
        world.peers[PeerId(hub)].frozen = True
        await world.agree_on("abcde".replace(hub, ""), within=10)


async def test_the_others_know_of_a_departure_before_leave_returns(
    autojump_clock: MockClock,
) -> None:
    async with running_world("abcd") as world:
        leaver = world.peers[PeerId("b")]
        began = trio.current_time()
        await leaver.driver.leave()
        assert trio.current_time() - began <= 2.0
        leaver.kill()
        await world.agree_on("acd", within=8)
        assert all("b dead" not in peer.changes for peer in world.peers.values())


async def test_a_killed_member_can_return_with_its_key(autojump_clock: MockClock) -> None:
    async with running_world("abcd") as world:
        world.peers[PeerId("c")].kill()
        await world.agree_on("abd", within=10)
        world.start("c", joined_round=7)
        await world.agree_on("abcd", within=10)
        assert world.peers[PeerId("a")].roster[-1].peer == "c"
        assert "c returned" in world.peers[PeerId("a")].changes


async def test_an_idle_swarm_sends_few_requests(autojump_clock: MockClock) -> None:
    async with running_world("abcde") as world:
        for peer in world.peers.values():
            peer.driver.round_changed(1)
        await trio.sleep(10)
        before = world.answers
        await trio.sleep(100)
        assert world.answers - before <= 5 * 30  # five peers synchronise about every 5 s


async def test_any_member_can_welcome_newcomers(autojump_clock: MockClock) -> None:
    async with running_world("ab") as world:
        driver = world.peers[PeerId("a")].driver
        newcomer = PeerId("n")
        welcome = driver.answer(Join(encode_terms(terms()), b"", b""), newcomer)
        assert isinstance(welcome, Welcome)
        assert welcome.genesis == world.genesis.encode()
        other = driver.answer(Join(encode_terms(terms(total=9)), b"", b""), newcomer)
        assert other == Mismatch(encode_terms(terms()))
        wrong = driver.answer(Join(encode_terms(terms("elsewhere")), b"", b""), newcomer)
        assert isinstance(wrong, Refused)
        assert "not in elsewhere" in wrong.reason


async def test_members_of_other_swarms_and_invalid_statements_are_refused(
    autojump_clock: MockClock,
) -> None:
    async with running_world("ab") as world:
        peer = world.peers[PeerId("a")]
        assert isinstance(peer.driver.answer(Question(bytes(32), b""), PeerId("b")), Refused)
        with pytest.raises(RemoteProtocolError):
            peer.driver.answer(Sync(world.genesis.swarm_id, bytes(32), None, b"\xc1"), PeerId("b"))
        peer.driver.gossip_received(b"\xc1", PeerId("b"))
        assert len(peer.faults) == 1
        assert peer.faults[0].startswith("b: malformed")
        assert genesis("other").swarm_id != world.genesis.swarm_id


async def test_only_members_of_another_swarm_with_the_same_terms_are_reported(
    autojump_clock: MockClock,
) -> None:
    async with running_world("a") as world:
        driver, other = world.peers[PeerId("a")].driver, genesis("another")
        record = sign_record(PeerId("x"), other.swarm_id, 1, 0, 0, ["/memory/x"], sign_as("x"))
        for statements in (b"", encode_batch([record])):
            question = Join(encode_terms(other.terms), other.encode(), statements)
            answer = driver.answer(question, PeerId("x"))
            assert isinstance(answer, Welcome)
            assert answer.genesis == world.genesis.encode()
        assert world.peers[PeerId("a")].other_swarms == [(other.encode(), "x")]


def register_another_swarm(world):
    other = min((genesis(str(n)) for n in range(8)), key=lambda of: of.swarm_id)
    assert other.swarm_id < world.genesis.swarm_id
    world.registry = SwarmRegistry(verify, trio.current_time)
    record = sign_record(PeerId("x"), other.swarm_id, 1, 0, 0, ["/memory/x"], sign_as("x"))
    join = Join(encode_terms(other.terms), other.encode(), b"")
    world.registry.answer(join, PeerId("x"))
    for _ in range(2):
        join = Join(encode_terms(other.terms), other.encode(), encode_batch([record]))
        world.registry.answer(join, PeerId("x"))
    return other


async def test_another_swarm_at_the_bootstrap_node_is_reported(
    autojump_clock: MockClock,
) -> None:
    async with running_world("abc") as world:
        other = register_another_swarm(world)
        await trio.sleep(30)
        for peer in world.peers.values():
            assert (other.encode(), "bootstrap") in peer.other_swarms
            assert peer.faults == []


async def test_a_stopped_driver_reports_no_other_swarm(autojump_clock: MockClock) -> None:
    """A dial through a relay can outlive its swarm, whose store is closed by then."""
    async with running_world("a") as world:
        register_another_swarm(world)
        peer = world.peers[PeerId("a")]
        peer.kill()
        await peer.driver.introduce(PeerId("bootstrap"), ["/memory/bootstrap"])
        assert peer.other_swarms == []
