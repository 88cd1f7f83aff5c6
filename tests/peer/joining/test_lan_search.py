"""Peers with ``network.lan`` form one swarm. A table stands in for multicast DNS."""

import random
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from p2pfl_torrent.core.user_events import EdgeChanged, Joined, PeerDiscovered, PeerEvent
from p2pfl_torrent.overlay.connection.dialing import DialError
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.peer.node import lan_search, local_peer
from p2pfl_torrent.peer.node.lan_search import MAX_LAN_CONTACTS, LanSearch
from tests.peer.agreement.studies import open_study
from tests.peer.swarms import SECRET, Member, all_done, at_once, config, identities, until

NETWORK = {"lan": True, "listen": ["/ip4/127.0.0.2/tcp/0"]}  # the default would be all interfaces


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """What is announced, and whether announcements arrive."""
    network = SimpleNamespace(announced={}, delivers=True)

    @asynccontextmanager
    async def open_discovery(name: str, own: str, addrs) -> AsyncIterator[object]:
        def peers() -> dict[str, Sequence[str]]:
            return {p: a for p, a in network.announced.items() if p != own and network.delivers}

        network.announced[own] = addrs()
        yield SimpleNamespace(peers=peers)

    monkeypatch.setattr(local_peer, "open_lan_discovery", open_discovery)
    monkeypatch.setattr(lan_search, "SEARCH_SECONDS", 0.1)
    return network


@pytest.mark.parametrize("is_delivered", [True, False], ids=["at once", "after founding"])
async def test_peers_that_start_together_end_in_one_swarm(
    network: SimpleNamespace, is_delivered: bool, tmp_path: Path
) -> None:
    gone = Identity.ephemeral().peer_id
    network.announced[gone] = (f"/ip4/127.0.0.2/tcp/1/p2p/{gone}",)
    network.delivers = is_delivered
    security = {"admission": "allowlist", "allow": identities(tmp_path, 2)}
    sections = {"network": NETWORK, "security": security}
    members = [Member(config(2, [], str(tmp_path / str(n)), sections), n) for n in (1, 2)]
    async with trio.open_nursery() as nursery:
        for member in members:
            nursery.start_soon(member.take_part, at_once)
        await until(lambda: all(member.events_of(Joined) for member in members))
        network.delivers = True
        await all_done(members)
    first, second = members
    assert [report.members for report in first.reports] == [2, 2]
    assert first.reports[-1].model_hash == second.reports[-1].model_hash
    found = {event.peer for member in members for event in member.events_of(PeerDiscovered)}
    assert found & {first.id, second.id}


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")
async def test_sites_agree_without_an_address(request, network, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    async with open_study(request, "address") as study:
        study.keys |= {"network.lan": True, "network.bootstrap": [], "security.secret": SECRET}
        study.sites[0].building_seconds = 12
        await study.start()
        await study.check_one_model()
    assert study.sites[0].result.names == {"classes": ("a", "b", "c", "common")}


async def test_strangers_are_contacted_few_at_a_time_and_ever_more_rarely(
    autojump_clock: trio.abc.Clock,
) -> None:
    announced = {f"stranger {n}": (f"address {n}",) for n in range(10)}
    contacts: list[tuple[float, str]] = []
    events: list[PeerEvent] = []

    async def connect(peer: str, addrs: Sequence[str], timeout: float) -> None:
        contacts.append((trio.current_time(), peer))
        raise DialError("no answer")

    search = LanSearch(
        SimpleNamespace(connect=connect), lambda: announced, events.append, random.Random(1)
    )
    with trio.move_on_after(120):
        await search.run(SimpleNamespace(machine=SimpleNamespace(roster=tuple)))
    assert max(Counter(time for time, _ in contacts).values()) == MAX_LAN_CONTACTS
    assert set(Counter(peer for _, peer in contacts).values()) <= {6, 7}
    assert Counter(map(type, events)) == {PeerDiscovered: 10, EdgeChanged: 10}
    assert events[-1].reason == "no answer; check the firewall of its machine"
