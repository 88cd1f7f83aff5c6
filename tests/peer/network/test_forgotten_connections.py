"""A site whose connections a firewall has forgotten opens new ones, and is not declared dead."""

import errno
import math
from contextlib import asynccontextmanager

import pytest
import trio

from p2pfl_torrent.overlay.connection.socket_bridge import bridge
from p2pfl_torrent.overlay.peer_ids import libp2p_id
from p2pfl_torrent.peer.bootstrap_node import serve_bootstrap
from tests.peer.network.distant_sites import (
    PORT,
    DistantMachine,
    check_healthy,
    distant_swarm,
    world_of,
)
from tests.virtual.timeline import PROCESS, Process

pytestmark = pytest.mark.thorough

SAME = {"federate.start_weights": "same"}  # so that nobody downloads a model
NODE_IP = "198.18.100.1"
PROXY_IP = "198.18.101.1"


@pytest.fixture
async def world(request):
    world = world_of(request)
    world.timeline.held_share = 0.0
    return world


def forget_main_connections(site):
    """Also let the site's firewall drop all dials of others."""
    site.machine.host.inbound = errno.ETIMEDOUT
    for connection in set(site.machine.host.flows).difference(site.further_connections()):
        site.forget(connection)


@asynccontextmanager
async def distant_node(world, delay):
    """Yield the address of a bootstrap node. An HTTP proxy near the sites leads to it, too."""

    async def serve_node(task_status):
        world.network.add(DistantMachine(NODE_IP, delay=delay))
        PROCESS.set(Process(NODE_IP))
        listen = [f"/ip4/{NODE_IP}/tcp/{PORT}"]
        await serve_bootstrap(listen, None, lambda addresses: task_status.started(addresses[0]))

    async def tunnel(client):
        await client.receive_some()
        async with await trio.open_tcp_stream(NODE_IP, PORT) as node:
            await client.send_all(b"HTTP/1.1 200 OK\r\n\r\n")
            await bridge(client, node)

    async def serve_proxy(task_status):
        world.network.add(DistantMachine(PROXY_IP, delay=0.001, connection_rate=math.inf))
        PROCESS.set(Process(PROXY_IP))
        await trio.serve_tcp(tunnel, PORT, host=PROXY_IP, task_status=task_status)

    async with trio.open_nursery() as nursery:
        await nursery.start(serve_proxy)
        yield await nursery.start(serve_node)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("num_sites", "dialler", "round_trip"), [(2, 0, 0.02), (2, 1, 0.2), (3, 1, 0.6)]
)
async def test_while_the_sites_train(world, num_sites, dialler, round_trip):
    async def train(site, round):
        for _ in range(2):
            await trio.sleep(20.25)  # each time at another moment between two checks
            if site is sites[dialler]:
                forget_main_connections(site)
        await trio.sleep(20)

    async with distant_swarm(
        world, [SAME] * num_sites, rounds=1, megabytes=0.1, train=train, delay=round_trip / 4
    ) as sites:
        pass
    check_healthy(sites, 1)


@pytest.mark.parametrize("keys", [{}, {"bittorrent.timeout": 60}], ids=["usual", "deadline"])
async def test_during_a_transfer(world, keys):
    exchanging = trio.Event()

    async def train(site, round):
        await trio.sleep(10)
        if round == 2:
            exchanging.set()

    async with distant_swarm(world, [SAME | keys] * 2, rounds=2, megabytes=3, train=train) as sites:
        await exchanging.wait()
        await trio.sleep(0.3)
        assert len(sites[1].reports) == 1
        forget_main_connections(sites[1])
    check_healthy(sites, 2)


@pytest.mark.parametrize(
    ("has_proxy", "round_trip"), [(False, 0.2), (True, 0.1)], ids=["tcp", "proxy"]
)
async def test_between_a_site_and_its_relay(world, monkeypatch, has_proxy, round_trip):
    async def train(site, round):
        for _ in range(2):
            await trio.sleep(70.25)
            if site is sites[1]:
                assert site.peer.local.host.relay_of(sites[0].peer.local.id)
                forget_main_connections(site)
        await trio.sleep(20)

    async with distant_node(world, round_trip / 4) as node:
        if has_proxy:
            monkeypatch.setenv("https_proxy", f"{PROXY_IP}:{PORT}")
            node = node.replace("/p2p/", "/tls/ws/p2p/")
        keys = {**SAME, "network.bootstrap": [node]}
        async with distant_swarm(
            world, [keys] * 2, rounds=1, megabytes=0.1, train=train, delay=round_trip / 4
        ) as sites:
            world.network.set_blocked(sites[0].machine, sites[1].machine, True)
            for site in sites:
                site.machine.host.inbound = errno.ETIMEDOUT
    check_healthy(sites, 1)


async def test_between_hidden_sites_with_a_direct_connection(world):
    round_trip = 0.1

    async def train(site, round):
        if site is sites[1]:
            sites[0].machine.host.inbound = 0  # stands for a punched hole
            other = sites[0].peer.local.host
            await site.peer.local.host.connector.dial(other.peer_id, other.addrs())
            sites[0].machine.host.inbound = errno.ETIMEDOUT
        await trio.sleep(30)
        if site is sites[1]:
            assert not site.peer.local.host.relays_in_use()
            network = site.peer.local.host.network
            direct = network.best_connection(libp2p_id(sites[0].peer.local.id))
            site.forget(direct.muxed_conn.secured_conn._socket._connection)
        await trio.sleep(30)

    async with distant_node(world, round_trip / 4) as node:
        keys = {**SAME, "network.bootstrap": [node]}
        async with distant_swarm(
            world, [keys] * 2, rounds=1, megabytes=0.1, train=train, delay=round_trip / 4
        ) as sites:
            for site in sites:
                site.machine.host.inbound = errno.ETIMEDOUT
    check_healthy(sites, 1)
