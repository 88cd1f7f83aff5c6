"""Members that accept no connections train through relays."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
from libp2p.relay.circuit_v2.protocol import CircuitV2Protocol
from libp2p.tools.anyio_service import background_trio_service

from p2pfl_torrent import JoinError
from p2pfl_torrent.config.swarm_secret import SECRET_VARIABLE, without_secret
from p2pfl_torrent.core.user_events import (
    ChunkReceived,
    EdgeChanged,
    MemberChanged,
    ReachabilityChanged,
    WarningIssued,
)
from p2pfl_torrent.overlay.reach import nat_traversal
from p2pfl_torrent.overlay.reach.hole_punching import HolePuncher
from p2pfl_torrent.overlay.reach.reachability_check import ReachabilityCheck, Verdict
from p2pfl_torrent.peer.bootstrap_node import serve_bootstrap
from p2pfl_torrent.peer.network import connectivity
from tests.overlay.connection.test_interop import a_stock_host
from tests.peer.swarms import (
    SECRET,
    BeforeExchange,
    Member,
    all_done,
    at_once,
    config,
    identities,
    until,
)

LOOPBACK = ["/ip4/127.0.0.1/tcp/0"]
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


@pytest.mark.slow
async def test_a_member_relays_if_it_is_asked_to() -> None:
    public = Member(config(3, [], "", {"network": {"relay": True}}), 1)
    async with running(public):
        await until(lambda: bool(public.peer.addrs))
        [address] = public.peer.addrs
        hidden = [hidden_member(number, [address], count=3) for number in (2, 3)]
        async with running(*hidden):
            pass
    assert set(relays_used(hidden[0])) == {"", without_secret(address)}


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
async def test_members_that_cannot_reach_each_other_say_what_to_do(skipping_clock) -> None:
    federate = {"join_timeout": 16.0}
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
    assert errors[0] in [
        f"{member.id} is there, but {connectivity.NO_RELAY}." for member in members
    ]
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
