"""Sites that nobody can dial use further connections to their distant relay."""

import math
from contextlib import asynccontextmanager

import pytest
import trio

from p2pfl_torrent.config.swarm_secret import without_secret
from p2pfl_torrent.overlay.host import open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.parallel.messages import PROTOCOL_ID, WISH, Wish
from p2pfl_torrent.overlay.stream import StreamBroken
from tests.peer.network.distant_sites import (
    CONNECTION_RATE,
    PORT,
    DistantMachine,
    check_healthy,
    distant_swarm,
    world_of,
)
from tests.peer.network.test_forgotten_connections import PROXY_IP, distant_node
from tests.virtual.timeline import PROCESS, Process

pytestmark = pytest.mark.thorough

HIDDEN = {"federate.start_weights": "same", "network.listen": []}
MEGABYTES = 4
ON_ONE_CONNECTION = MEGABYTES * 1e6 / CONNECTION_RATE  # seconds that a round takes at least


@pytest.fixture
async def world(request):
    world = world_of(request)
    world.timeline.held_share = 0.0
    return world


@asynccontextmanager
async def relayed_sites(world, keys=({}, {}), *, transport="", **work):
    async with distant_node(world, delay=0.025) as node:
        shared = HIDDEN | {"network.bootstrap": [node.replace("/p2p/", f"{transport}/p2p/")]}
        work = {"rounds": 2, "megabytes": MEGABYTES} | work
        async with distant_swarm(world, [shared | each for each in keys], **work) as sites:
            yield sites
    check_healthy(sites, work["rounds"])


@pytest.mark.parametrize("transport", ["", "/tls/ws"], ids=["tcp", "proxy"])
async def test_a_round_is_faster_than_one_connection_allows(world, monkeypatch, transport):
    monkeypatch.setenv("https_proxy", f"{PROXY_IP}:{PORT}")
    async with relayed_sites(world, transport=transport, rounds=3) as sites:
        pass
    for site in sites:
        assert site.seconds[2] < 0.75 * ON_ONE_CONNECTION  # trials may last into round 2
        assert min(site.most_connections.values()) > 1
        assert site.machine.num_dials <= 5  # what `ufw limit` at the node allows


async def test_a_site_can_forbid_them_for_its_own_link(world):
    keys = [{"network.connections_per_peer": 1}, {}]
    async with relayed_sites(world, keys, rounds=1, megabytes=2) as sites:
        pass
    assert set(sites[0].most_connections.values()) == {1}
    assert min(sites[1].most_connections.values()) > 1


async def test_a_firewall_that_forgets_the_idle_ones_costs_a_few_seconds(world):
    async def train(site, round):
        await trio.sleep(35 if round == 2 else 1)
        if (site, round) == (sites[1], 2):
            assert len(site.further_connections()) == 7
            for connection in site.further_connections():
                site.forget(connection)

    async with relayed_sites(world, train=train) as sites:
        pass
    assert sites[1].seconds[1] < ON_ONE_CONNECTION + 5


async def test_a_slow_link_does_not_keep_them(world):
    link = {"rate": 150_000, "connection_rate": math.inf}
    async with relayed_sites(world, rounds=1, **link) as sites:
        await trio.sleep(25)
        assert not sites[0].reports
        assert sites[0].machine.num_dials > 1
        assert not any(pair.is_spreading for pair in sites[0].pairs)


async def test_a_peer_without_a_circuit_gets_none_from_the_node(world):
    PROCESS.set(Process(world.network.add(DistantMachine("198.18.1.1")).ip))
    async with (
        distant_node(world, delay=0.025) as address,
        open_host(Identity.ephemeral(), []) as stranger,
    ):
        node = without_secret(address).rpartition("/")[2]
        await stranger.connect(node, [without_secret(address)], 30)

        async def send_wish():
            stream = await stranger.open_stream(node, PROTOCOL_ID, 30)
            await stream.write(Wish(True, 16, frozenset(), bytes(8)).encode())
            await stream.read_exactly(WISH.size, 30)

        with pytest.raises(StreamBroken):
            await send_wish()
