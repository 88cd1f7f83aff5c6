"""With several bootstrap nodes, of which some are down or slow, there is still only one swarm."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, PeerConfig
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.errors import JoinError
from p2pfl_torrent.core.membership.statements import ACTIVE, encode_batch, sign_record
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.terms.genesis import Genesis, Terms
from p2pfl_torrent.core.user_events import Joined
from p2pfl_torrent.learning.state import describe
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity, verify
from p2pfl_torrent.overlay.stream import Stream
from p2pfl_torrent.overlay.swarm_registry import SwarmRegistry, _place
from p2pfl_torrent.peer.bootstrap_node import BootstrapAdmission
from p2pfl_torrent.peer.member.swarm_member import SwarmMember
from p2pfl_torrent.peer.node.adapters import StreamAdapter
from p2pfl_torrent.peer.node.admission_controller import admission_handler
from p2pfl_torrent.peer.node.swarm_discovery import BootstrapUnreachableError, find_swarm
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.protocols import admission_protocol
from p2pfl_torrent.protocols.admission_protocol import PROTOCOL_ID as ADMISSION
from p2pfl_torrent.protocols.member_protocol import PROTOCOL_ID, serve_members
from tests.peer.swarms import SECRET

LOOPBACK = ["/ip4/127.0.0.1/tcp/0"]
TEST_TIMEOUT = 60.0


@dataclass
class Bootstrap:
    """A bootstrap node on a real host.

    Attributes:
        down_for: peers that cannot reach it at the moment.
        slow: whether it never answers.
    """

    host: Host
    registry: SwarmRegistry
    down_for: set[str] = field(default_factory=set)
    slow: bool = False

    @property
    def address(self) -> str:
        return self.host.addrs()[0]

    async def serve(self, stream: Stream) -> None:
        if self.slow:
            await trio.sleep_forever()
        if stream.remote not in self.down_for:
            await serve_members(StreamAdapter(stream), self.registry.answer)


@asynccontextmanager
async def bootstrap_node() -> AsyncIterator[Bootstrap]:
    async with open_host(Identity.ephemeral(), LOOPBACK) as host:
        node = Bootstrap(host, SwarmRegistry(verify, trio.current_time))
        admission = BootstrapAdmission(node.registry, host, host._nursery, print)
        host.set_handler(PROTOCOL_ID, node.serve)
        host.set_handler(admission_protocol.PROTOCOL_ID, admission_handler(host, admission))
        yield node


def config(bootstrap: Sequence[Bootstrap], state_dir: str = "") -> PeerConfig:
    return PeerConfig.from_mapping(
        {
            "federate": {
                "mode": "swarm",
                "client_num": 2,
                "total_round_num": 1,
                "join_timeout": TEST_TIMEOUT,
            },
            "topology": {"max_connection_attempts": 1},
            "network": {"bootstrap": [node.address for node in bootstrap]},
            "security": {"secret": SECRET},
            "storage": {"state_dir": state_dir},
        }
    )


async def take_part(peer: AsyncPeer, reports: list[RoundReport]) -> None:
    with trio.fail_after(TEST_TIMEOUT):
        async with peer:
            async for _ in peer.rounds():
                reports.append(await peer.exchange(num_samples=1))


async def until_joined(peer: AsyncPeer) -> None:
    events = peer.events()
    with trio.fail_after(TEST_TIMEOUT):
        while not any(isinstance(event, Joined) for event in events.drain()):  # noqa: ASYNC110
            await trio.sleep(0.01)


def is_same_model(reports: list[RoundReport]) -> bool:
    return len(reports) == 2 and len({report.model_hash for report in reports}) == 1


async def test_a_bootstrap_node_that_does_not_know_the_swarm_starts_no_second_one() -> None:
    async with bootstrap_node() as first, bootstrap_node() as second:
        reports: list[RoundReport] = []
        founder = AsyncPeer(config([second]), nn.Linear(4, 2))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(take_part, founder, reports)
            await until_joined(founder)
            await take_part(AsyncPeer(config([first, second]), nn.Linear(4, 2)), reports)
    assert is_same_model(reports)


@pytest.fixture
def remaining(monkeypatch: pytest.MonkeyPatch) -> list[set[str]]:
    """The files and protocols that remain after each peer's switch to another swarm."""
    remaining_names: list[set[str]] = []
    abandon = SwarmMember.abandon

    async def abandon_and_record(member: SwarmMember) -> None:
        await abandon(member)
        files = {path.name for path in member.local.state_dir.rglob("*") if path.is_file()}
        served = set(map(str, member.local.host.libp2p.get_mux().handlers))
        remaining_names.append(
            files | {protocol for protocol in served if "p2pfl-torrent" in protocol}
        )

    monkeypatch.setattr(SwarmMember, abandon.__name__, abandon_and_record)
    return remaining_names


async def test_two_swarms_started_separately_become_one(
    skipping_clock, tmp_path: Path, remaining: list[set[str]]
) -> None:
    """At first, each peer reaches only one bootstrap node, and starts a swarm there."""
    state_dirs = [str(tmp_path / "1"), str(tmp_path / "2")]
    ids = [identity_of(Path(state_dir)) for state_dir in state_dirs]
    async with bootstrap_node() as first, bootstrap_node() as second:
        first.down_for.add(ids[1])
        second.down_for.add(ids[0])
        reports: list[RoundReport] = []
        peers = [
            AsyncPeer(config([first, second], state_dir), nn.Linear(4, 2))
            for state_dir in state_dirs
        ]
        swarms = []
        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(take_part, peer, reports)
                await until_joined(peer)
                swarms.append(peer.statistics().swarm)
            assert swarms[0] != swarms[1]
            first.down_for.clear()
            second.down_for.clear()
    assert is_same_model(reports)
    assert {peer.statistics().swarm for peer in peers} == {min(swarms)}
    assert remaining == [
        {".gitignore", "identity.key", "lock", "peer-id.txt", "ports.json", ADMISSION}
    ]  # the admission protocol belongs to no swarm


# --- find_swarm ----------------------------------------------------------------------------------


def terms() -> Terms:
    values = PeerConfig().with_values(federate__mode="swarm", security__admission="open")
    spec = describe(nn.Linear(4, 2))
    return swarm_terms(values, spec)


def genesis(run_id: str) -> Genesis:
    return Genesis(terms(), run_id, "founder", "0" * 64)


def register_members(node: Bootstrap, of: Genesis, members: int) -> None:
    """Register members of a swarm at a bootstrap node."""
    swarm = node.registry._swarms.get(_place("", of.terms)) or node.registry._register("", of)
    for _ in range(members):
        identity = Identity.ephemeral()
        peer = PeerId(identity.peer_id)
        record = sign_record(peer, of.swarm_id, 1, ACTIVE, 1, ["/memory/x"], identity.sign)
        swarm.member_table.merge(encode_batch([record]))


async def find(*bootstrap: Bootstrap) -> Genesis:
    async with open_host(Identity.ephemeral(), LOOPBACK) as host:
        addrs = [node.address for node in bootstrap]
        remaining_names = await find_swarm(host, addrs, terms(), genesis("mine"), attempts=1)
        return remaining_names.genesis


async def test_a_new_swarm_is_registered_at_every_bootstrap_node() -> None:
    async with bootstrap_node() as first, bootstrap_node() as second:
        assert await find(first, second) == genesis("mine")
        for node in (first, second):
            assert node.registry._swarms[_place("", terms())].genesis == genesis("mine")


def stop_after_one_answer(node: Bootstrap) -> None:
    async def serve(stream: Stream) -> None:
        node.host.set_handler(PROTOCOL_ID, Stream.reset)
        await node.serve(stream)

    node.host.set_handler(PROTOCOL_ID, serve)


async def test_a_node_that_stops_before_the_proposal_is_unreachable_and_has_not_refused() -> None:
    async with bootstrap_node() as node:
        stop_after_one_answer(node)
        with pytest.raises(BootstrapUnreachableError):
            await find(node)


async def test_a_node_that_stops_before_the_proposal_does_not_end_a_restart() -> None:
    async with bootstrap_node() as node, open_host(Identity.ephemeral(), LOOPBACK) as host:
        stop_after_one_answer(node)
        found = await find_swarm(host, [node.address], terms(), genesis("mine"), 1, is_restart=True)
    assert found.genesis == genesis("mine")


async def test_a_slow_bootstrap_node_does_not_delay_joining(skipping_clock) -> None:
    async with bootstrap_node() as slow, bootstrap_node() as second:
        slow.slow = True
        register_members(second, genesis("theirs"), 1)
        with trio.fail_after(8.0):  # shorter than the timeout of one that does not answer
            assert await find(slow, second) == genesis("theirs")


async def test_a_new_peer_joins_the_swarm_that_has_started_or_the_lower_id() -> None:
    low, high = sorted([genesis("x"), genesis("y")], key=lambda of: of.swarm_id)
    async with bootstrap_node() as first, bootstrap_node() as second:
        register_members(first, high, 1)
        register_members(second, low, 1)
        assert await find(first, second) == low
        register_members(first, high, 1)  # now as many as client_num
        assert await find(first, second) == high
        register_members(second, low, 1)
        with pytest.raises(JoinError, match="Two swarms with the same terms are running"):
            await find(first, second)
