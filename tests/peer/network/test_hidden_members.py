"""Members that accept no connections train through relays."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb import circuit_pb2 as pb
from libp2p.relay.circuit_v2.protocol import CircuitV2Protocol
from libp2p.tools.anyio_service import background_trio_service

from p2pfl_torrent import JoinError
from p2pfl_torrent.config.swarm_secret import SECRET_VARIABLE, without_secret
from p2pfl_torrent.core.lifecycle.final_handover import FINAL_MODEL
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import (
    ChunkReceived,
    EdgeChanged,
    MemberChanged,
    ReachabilityChanged,
    RoundStarted,
    WarningIssued,
)
from p2pfl_torrent.overlay.connection.dialing import DialError
from p2pfl_torrent.overlay.host import open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.reach import nat_traversal
from p2pfl_torrent.overlay.reach.circuits import request_from_relay
from p2pfl_torrent.overlay.reach.hole_punching import HolePuncher
from p2pfl_torrent.overlay.reach.reachability_check import ReachabilityCheck, Verdict
from p2pfl_torrent.peer.bootstrap_node import serve_bootstrap
from p2pfl_torrent.peer.network import connectivity
from p2pfl_torrent.peer.network.link_meters import SpreadMeter
from p2pfl_torrent.peer.network.path_check import NO_PATH, PathCheck
from tests.overlay.connection.test_interop import a_stock_host
from tests.peer.swarms import (
    SECRET,
    BeforeExchange,
    Member,
    all_done,
    at_once,
    config,
    identities,
    swarm,
    until,
)

LOOPBACK = ["/ip4/127.0.0.1/tcp/0"]
REDUCE: dict[str, Any] = {"federate": {"mode": "reduce"}}
MODEL_BYTES = 2 * 64 * 128 * 4


@asynccontextmanager
async def bootstrap_nodes(count: int, rate: float) -> AsyncIterator[dict[str, trio.CancelScope]]:
    """Run bootstrap nodes that relay at this rate. Yields the scope that stops each address."""
    nodes: dict[str, trio.CancelScope] = {}

    async def serve() -> None:
        with trio.CancelScope() as scope:
            await serve_bootstrap(
                LOOPBACK, None, lambda addrs: nodes.update({addrs[0]: scope}), relay_rate=rate
            )

    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(serve)
        await until(lambda: len(nodes) == count)
        yield nodes
        nursery.cancel_scope.cancel()


def hidden_member(
    number: int, bootstrap: Sequence[str], state_dir: str = "", count: int = 2, **sections: Any
) -> Member:
    sections["network"] = {"listen": [], **sections.get("network", {})}
    return Member(config(count, list(bootstrap), state_dir, sections), number)


@asynccontextmanager
async def running(
    *members: Member, before_exchange: BeforeExchange = at_once
) -> AsyncIterator[None]:
    """Run members. After the block, they must complete all rounds with equal models."""
    async with trio.open_nursery() as nursery:
        for member in members:
            nursery.start_soon(member.take_part, before_exchange)
        yield
        await all_done(list(members))
    for member in members:
        assert [report.closed_by for report in member.reports] == ["complete", "complete"]
        assert member.reports[-1].model_hash == members[0].reports[-1].model_hash


def relays_used(member: Member) -> list[str]:
    return [edge.via for edge in member.events_of(EdgeChanged) if edge.change == "open"]


@pytest.mark.thorough
async def test_two_hidden_members_of_a_closed_swarm_train_through_the_bootstrap_node(
    tmp_path: Path,
) -> None:
    security = {"admission": "allowlist", "allow": identities(tmp_path, 2)}
    async with bootstrap_nodes(1, 1e7) as nodes:
        [node] = nodes
        members = [
            hidden_member(n, [node], str(tmp_path / str(n)), security=security) for n in (1, 2)
        ]
        async with running(*members):
            pass
    for member in members:
        assert member.events_of(ReachabilityChanged)[0] == ReachabilityChanged(
            "hidden", "", (without_secret(node),)
        )
        assert set(relays_used(member)) == {without_secret(node)}
        assert member.swarm_member.statistics().bytes_relayed_down > 2 * MODEL_BYTES


@pytest.mark.slow
async def test_a_round_ends_through_another_relay_when_one_stops(monkeypatch) -> None:
    monkeypatch.setenv(SECRET_VARIABLE, SECRET)
    async with bootstrap_nodes(2, MODEL_BYTES) as nodes:  # a round takes two seconds
        first, second = (hidden_member(number, list(nodes)) for number in (1, 2))
        async with running(first, second):
            await until(lambda: bool(first.events_of(ChunkReceived)))
            stopped = relays_used(first)[-1]
            nodes[stopped].cancel()
            assert not first.reports
    assert relays_used(first)[-1] in nodes.keys() - {stopped}
    assert "dead" not in [event.change for event in first.events_of(MemberChanged)]


@pytest.mark.thorough
async def test_an_unmodified_py_libp2p_relay_carries_the_rounds_of_a_closed_swarm(
    tmp_path: Path,
) -> None:
    security = {"admission": "allowlist", "allow": identities(tmp_path, 2)}
    async with (
        bootstrap_nodes(1, 0) as nodes,
        a_stock_host() as stock,
        background_trio_service(CircuitV2Protocol(stock, allow_hop=True)),
    ):
        relay = str(stock.get_addrs()[0])
        sections: dict[str, Any] = {"network": {"relay_nodes": [relay]}, "security": security}
        members = [
            hidden_member(n, list(nodes), str(tmp_path / str(n)), **sections) for n in (1, 2)
        ]
        async with running(*members):
            pass
    assert [set(relays_used(member)) for member in members] == [{relay}, {relay}]


@pytest.mark.parametrize(
    "sections",
    [{}, {"network": {"relay": True}, "security": {"admission": "open"}}],
    ids=["by default", "in an open swarm if it is asked to"],
)
async def test_a_member_relays(sections) -> None:
    public = Member(config(3, [], "", sections), 1)
    async with running(public):
        await until(lambda: bool(public.peer.addrs))
        [address] = public.peer.addrs
        hidden = [hidden_member(number, [address], count=3, **sections) for number in (2, 3)]
        async with running(*hidden):
            pass
    assert set(relays_used(hidden[0])) == {"", without_secret(address)}


async def test_a_member_relays_for_those_that_have_only_the_address_of_a_node() -> None:
    async with bootstrap_nodes(1, 0) as nodes:
        public = Member(config(3, list(nodes), "", REDUCE), 1)
        hidden = [hidden_member(number, list(nodes), count=3, **REDUCE) for number in (2, 3)]
        async with running(public, *hidden):
            pass
    assert f"/p2p/{public.id}" in relays_used(hidden[0])


async def test_a_hidden_member_replaces_the_circuit_of_an_open_one_within_seconds() -> None:
    async def train(member: Member, round: int) -> None:
        await trio.sleep(4)

    first = Member(config(4, [], "", REDUCE), 1)
    async with running(first, before_exchange=train):
        await until(lambda: bool(first.peer.addrs))
        hidden = hidden_member(2, first.peer.addrs, count=4, **REDUCE)
        others = [Member(config(4, list(first.peer.addrs), "", REDUCE), n) for n in (3, 4)]
        async with running(hidden, *others, before_exchange=train):
            await until(lambda: bool(hidden.reports))
            assert not any(hidden.node.local.host.relay_of(other.id) for other in others)


@pytest.mark.parametrize("admission", ["secret", "open"])
async def test_a_member_relays_for_no_stranger(admission: str) -> None:
    sections = {"security": {"admission": admission}}
    public = Member(config(3, [], "", sections), 1)
    async with trio.open_nursery() as nursery, open_host(Identity.ephemeral(), []) as stranger:
        nursery.start_soon(public.take_part, at_once)
        await until(lambda: bool(public.peer.addrs))
        hidden = hidden_member(2, public.peer.addrs, count=3, **sections)
        nursery.start_soon(hidden.take_part, at_once)
        await until(lambda: bool(hidden.events_of(ReachabilityChanged)))
        assert bool(hidden.events_of(ReachabilityChanged)[0].relays) == (admission == "secret")
        await stranger.connect(public.id, list(map(without_secret, public.peer.addrs)), 10)
        target = pb.PeerId(id=ID.from_base58(hidden.id).to_bytes())
        for request in (
            pb.HopMessage(type=pb.HopMessage.RESERVE),
            pb.HopMessage(type=pb.HopMessage.CONNECT, peer=target),
        ):
            with pytest.raises(DialError, match="does not speak"):
                await request_from_relay(stranger, public.id, request)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("count", [3, 5])
@pytest.mark.parametrize("relay", [False, True], ids=["no relay", "the relay leaves first"])
async def test_hidden_members_leave_soon_after_the_open_one(relay: bool, count: int) -> None:
    async def train(member: Member, round: int) -> None:
        await trio.sleep(8 + member.number)  # long enough for members to suspect each other

    sections = {"topology": {"type": "mesh"}}
    public = Member(config(count, [], "", {"network": {"relay": relay}, **sections}), 1)
    async with running(public, before_exchange=train):
        await until(lambda: bool(public.peer.addrs))
        numbers = range(2, count + 1)
        hidden = [hidden_member(n, public.peer.addrs, count=count, **sections) for n in numbers]
        async with running(*hidden, before_exchange=train):
            await public.done.wait()
            with trio.fail_after(5):
                await all_done(hidden)
    for member in hidden:
        assert member.reports[-1].model_hash == public.reports[-1].model_hash
        assert FINAL_MODEL not in [event.topic for event in member.events_of(WarningIssued)]
        assert not any(event.reason for event in member.events_of(ReachabilityChanged))


async def test_a_mesh_without_a_relay_begins_at_once_and_probes_only_paths(monkeypatch) -> None:
    probed = set()
    probe = SpreadMeter._probe_one

    async def note_probe(meter: SpreadMeter, neighbour: PeerId, size: int) -> float:
        probed.add((meter._exchange.machine.local, neighbour))
        return await probe(meter, neighbour, size)

    monkeypatch.setattr(SpreadMeter, "_probe_one", note_probe)
    sections = {"topology": {"type": "mesh"}, "federate": {"mode": "auto"}}
    public = Member(config(3, [], "", {"network": {"relay": False}, **sections}), 1)
    async with running(public):
        await until(lambda: bool(public.peer.addrs))
        hidden = [hidden_member(n, public.peer.addrs, count=3, **sections) for n in (2, 3)]
        async with running(*hidden):
            with trio.fail_after(10):
                await until(lambda: bool(public.reports))
    assert probed  # a probe without an answer would make the first update lossy
    assert all(public.id in pair for pair in probed)


@pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")
async def test_a_member_behind_a_lost_relay_is_not_reported_as_failed() -> None:
    async def hold_round_2(member: Member, round: int) -> None:
        if round == 2 and member.number != 1:
            await trio.sleep_forever()

    def warnings() -> list[str]:
        messages = [event.message for event in first.events_of(WarningIssued)]
        return [each for each in messages if "does not answer" in each]

    async with bootstrap_nodes(1, 1e7) as nodes, trio.open_nursery() as nursery:
        [node] = nodes
        first, second = (hidden_member(number, [node]) for number in (1, 2))
        for member in (first, second):
            nursery.start_soon(member.take_part, hold_round_2)
        await until(lambda: bool(first.reports and second.reports))
        nodes[node].cancel()
        await until(lambda: bool(warnings()))
        nursery.cancel_scope.cancel()
    assert "It may still run, but no relay connects the two sites" in warnings()[0]
    assert "That site's output" not in warnings()[0]


async def test_all_sites_stop_before_round_1_if_two_have_no_path() -> None:
    errors: list[str] = []

    async def fail_to_join(member: Member) -> None:
        with pytest.raises(JoinError) as caught:
            async with member.peer:
                pytest.fail("it has begun to train")
        errors.append(str(caught.value))

    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            public = Member(config(3, [], "", {"network": {"relay": False}, **REDUCE}), 1)
            nursery.start_soon(fail_to_join, public)
            await until(lambda: bool(public.peer.addrs))
            hidden = [hidden_member(n, public.peer.addrs, count=3, **REDUCE) for n in (2, 3)]
            for member in hidden:
                nursery.start_soon(fail_to_join, member)
    assert errors == [NO_PATH.format(*sorted(member.id for member in hidden))] * 3


async def test_one_member_cannot_stop_the_others_by_naming_one(monkeypatch) -> None:
    def name_first(check: PathCheck) -> PeerId | None:
        return None if check._membership.local == members[0].id else members[0].id

    async def train_for_long(member: Member, round: int) -> None:
        await trio.sleep(10)

    monkeypatch.setattr(PathCheck, "_member_without_path", name_first)
    async with swarm(2, before_exchange=train_for_long, **REDUCE) as members:
        await all_done(members)


async def test_a_newcomer_without_a_path_stops_alone() -> None:
    has_failed = trio.Event()

    async def wait_for_newcomer(member: Member, round: int) -> None:
        await has_failed.wait()

    sections = {**REDUCE, "federate": {**REDUCE["federate"], "absence_timeout": 0}}
    public = Member(config(2, [], "", {"network": {"relay": False}, **sections}), 1)
    async with running(public, before_exchange=wait_for_newcomer):
        await until(lambda: bool(public.peer.addrs))
        hidden, newcomer = (hidden_member(n, public.peer.addrs, **sections) for n in (2, 3))
        async with running(hidden, before_exchange=wait_for_newcomer):
            await until(lambda: bool(hidden.events_of(RoundStarted)))
            with pytest.raises(JoinError, match="cannot reach each other"), trio.fail_after(60):
                await newcomer.take_part(wait_for_newcomer)
            has_failed.set()


@pytest.mark.real_time
@pytest.mark.slow
@pytest.mark.quiet
async def test_edges_move_to_a_direct_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    may_punch, begin = trio.Event(), HolePuncher._begin

    async def begin_later(*arguments: Any) -> None:
        await may_punch.wait()
        await begin(*arguments)

    async def punch_in_round_2(member: Member, round: int) -> None:
        if round == 2:
            may_punch.set()
            await until(lambda: relays_used(member)[-1] == "")

    async def behind_nat(*arguments: Any) -> Verdict:
        return Verdict("hidden")

    monkeypatch.setattr(HolePuncher, "_begin", begin_later)
    monkeypatch.setattr(ReachabilityCheck, "run", behind_nat)
    monkeypatch.setattr(nat_traversal, "without_loopback", lambda addrs: ())
    async with bootstrap_nodes(1, 1e7) as nodes:
        first, second = (Member(config(2, list(nodes), "", {}), number) for number in (1, 2))
        async with running(first, second, before_exchange=punch_in_round_2):
            pass
    for member in (first, second):
        assert list(dict.fromkeys(relays_used(member))) == [*map(without_secret, nodes), ""]


@pytest.mark.slow
@pytest.mark.parametrize("join_timeout", [9.0, 86_400.0])
async def test_members_that_cannot_reach_each_other_say_what_to_do(
    skipping_clock, join_timeout: float
) -> None:
    federate = {"join_timeout": join_timeout}
    async with bootstrap_nodes(1, 0) as nodes, trio.open_nursery() as nursery:
        members = [hidden_member(number, list(nodes), federate=federate) for number in (1, 2)]
        errors: list[str] = []

        async def fail_to_join(member: Member) -> None:
            with pytest.raises(JoinError) as caught:
                await member.take_part(at_once)
            errors.append(str(caught.value))

        for member in members:
            nursery.start_soon(fail_to_join, member)
        await until(lambda: len(errors) == 2)
    if join_timeout < 10:
        expected = [f"{member.id} is there, but {connectivity.NO_RELAY}." for member in members]
        assert errors[0] in expected
    else:
        assert errors == [NO_PATH.format(*sorted(member.id for member in members))] * 2
    for member, other in (members, members[::-1]):
        assert EdgeChanged(other.id, "unreachable", connectivity.NO_RELAY) in member.events


@pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")
async def test_a_relay_that_stops_and_returns_with_another_key_is_named():
    async def train_on(member, round):
        await trio.sleep_forever()

    def reasons():
        return "\n".join(each.reason for each in members[0].events_of(ReachabilityChanged))

    async with bootstrap_nodes(1, 1e7) as nodes, trio.open_nursery() as nursery:
        [node] = nodes
        members = [hidden_member(number, [node]) for number in (1, 2)]
        for member in members:
            nursery.start_soon(member.take_part, train_on)
        await until(lambda: bool(relays_used(members[0])))
        nodes[node].cancel()
        node = without_secret(node)
        await until(lambda: f"{node}: Connection refused" in reasons())
        nursery.start_soon(serve_bootstrap, [node.partition("/p2p/")[0]], None, lambda addrs: None)
        await until(lambda: f"{node}: the peer that answers there is" in reasons())
        warnings = [each.message for each in members[0].events_of(WarningIssued)]
        assert any(node in each and "it has another key now" in each for each in warnings)
        nursery.cancel_scope.cancel()
