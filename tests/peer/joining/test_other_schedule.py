"""A newcomer compares its schedule with the members', however late they register."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import cast

import pytest
import trio
from msgspec.structs import replace

from p2pfl_torrent.core.errors import JoinError
from p2pfl_torrent.core.membership.member_messages import Join, MemberResponse, Welcome, check_terms
from p2pfl_torrent.core.membership.statements import ACTIVE, encode_batch, sign_record
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import Genesis, Terms, encode_terms
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.identity import Identity, verify
from p2pfl_torrent.overlay.swarm_registry import CONTACT_TIMEOUT, SwarmRegistry
from p2pfl_torrent.peer.node import swarm_discovery
from p2pfl_torrent.peer.node.swarm_discovery import find_other_schedule, find_swarm
from tests.peer.joining.test_several_bootstraps import terms


def schedule(total: int, join_timeout: float = 2 * CONTACT_TIMEOUT) -> Terms:
    usual = terms()
    return usual.with_schedule(replace(usual.rounds, total=total, join_timeout=join_timeout))


class Network:
    """Two bootstrap nodes that know a swarm of 4 rounds, and a member that has raised them to 5."""

    def __init__(self) -> None:
        self.genesis = Genesis(schedule(4), "run", "founder", "0" * 64)
        self.host = cast(Host, SimpleNamespace(peer_id="newcomer"))
        self.member = Identity.ephemeral()
        names = sorted(Identity.ephemeral().peer_id for _ in range(2))
        self.nodes = {name: SwarmRegistry(verify, trio.current_time) for name in names}
        self.addresses = [f"/dns/node/tcp/1/p2p/{name}" for name in names]
        for node in self.nodes.values():
            self._send_genesis(node, b"")

    def _send_genesis(self, node: SwarmRegistry, record: bytes) -> None:
        join = Join(encode_terms(self.genesis.terms), self.genesis.encode(), record)
        node.answer(join, PeerId(self.member.peer_id))

    async def register(self, number: int, after: float = 0.0) -> None:
        """Register the member at one of the nodes."""
        await trio.sleep(after)
        peer, swarm = PeerId(self.member.peer_id), self.genesis.swarm_id
        record = sign_record(peer, swarm, 1, ACTIVE, 3, ["/memory/member"], self.member.sign)
        self._send_genesis(list(self.nodes.values())[number], encode_batch([record]))

    async def ask(
        self, host: Host, peer: PeerId, addrs: Sequence[str], join: Join, timeout: float
    ) -> MemberResponse:
        if peer == self.member.peer_id:
            refusal = check_terms(join, schedule(5), self.genesis)
            return refusal or Welcome(self.genesis.encode(), b"")
        if peer not in self.nodes:
            raise EdgeClosedError("it is down")
        return self.nodes[peer].answer(join, PeerId(host.peer_id))

    async def other_schedule(self, ours: Terms) -> Terms | None:
        """Find the swarm as a newcomer; return the members' terms if they differ from its own."""
        proposed = Genesis(ours, "another run", "newcomer", "0" * 64)
        swarm = await find_swarm(self.host, self.addresses, ours, proposed, attempts=1)
        assert swarm.genesis == self.genesis
        return await find_other_schedule(self.host, swarm, ours, is_newcomer=True)


@pytest.fixture
async def network(monkeypatch: pytest.MonkeyPatch) -> Network:
    async def no_reason(*_: object) -> None:
        return None

    result = Network()
    monkeypatch.setattr(swarm_discovery, "ask_peer", result.ask)
    monkeypatch.setattr(swarm_discovery, "ask_refusal_reason", no_reason)
    return result


@pytest.mark.parametrize("delay", [1.0, 10.0, 50.0])
@pytest.mark.parametrize("total", [5, 6])
async def test_a_newcomer_waits_for_a_member_to_register(
    autojump_clock, network: Network, nursery: trio.Nursery, delay: float, total: int
) -> None:
    nursery.start_soon(network.register, 0, delay)
    assert await network.other_schedule(schedule(total)) == (None if total == 5 else schedule(5))
    assert trio.current_time() <= delay + 2


@pytest.mark.parametrize("number", [0, 1])
async def test_one_bootstrap_node_that_knows_a_member_is_enough(
    autojump_clock, network: Network, number: int
) -> None:
    await network.register(number)
    assert await network.other_schedule(schedule(6)) == schedule(5)
    assert trio.current_time() == 0


async def test_a_swarm_that_ends_without_members_has_no_other_schedule(
    autojump_clock, network: Network
) -> None:
    assert await network.other_schedule(schedule(5)) is None
    assert CONTACT_TIMEOUT < trio.current_time() < CONTACT_TIMEOUT + 10


async def test_a_newcomer_does_not_wait_for_a_node_that_has_gone(
    autojump_clock, network: Network, nursery: trio.Nursery
) -> None:
    async def stop_nodes() -> None:
        await trio.sleep(0.1)
        network.nodes.clear()

    nursery.start_soon(stop_nodes)
    assert await network.other_schedule(schedule(5)) is None
    assert trio.current_time() < 10


async def test_a_newcomer_waits_no_longer_than_its_join_timeout(
    autojump_clock, network: Network
) -> None:
    with pytest.raises(JoinError, match=r"No member .* within 20 s \(federate.join_timeout\)"):
        await network.other_schedule(schedule(5, join_timeout=20.0))
    assert 20 <= trio.current_time() <= 22
