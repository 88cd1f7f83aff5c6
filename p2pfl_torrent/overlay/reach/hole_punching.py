"""Replaces a circuit by a direct connection, if the routers allow it: libp2p's DCUtR.

Both peers dial each other at the same moment, so each router takes the other side's packets for
answers. They dial from a fresh port: sharing the listening one would need ``SO_REUSEPORT`` on it.
See docs/specs/reachability.md.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from ipaddress import IPv6Address, ip_address, ip_network
from typing import TYPE_CHECKING

import trio
from libp2p.relay.circuit_v2.pb.dcutr_pb2 import HolePunch

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.overlay.addresses import (
    Interface,
    IpAddress,
    endpoint_of,
    is_in_subnet,
    is_loopback,
    local_interfaces,
    tcp_address,
)
from p2pfl_torrent.overlay.bounded_swarm import path_of
from p2pfl_torrent.overlay.connection.dialing import DialError
from p2pfl_torrent.overlay.connection_path import Endpoint
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.libp2p_messages import (
    MESSAGE_TIMEOUT,
    MalformedMessageError,
    decode_addresses,
    encode_addresses,
    read_message,
    resetting,
    write_message,
)
from p2pfl_torrent.overlay.limits import TokenBuckets
from p2pfl_torrent.overlay.reach.observed_address import request_observation
from p2pfl_torrent.overlay.reach.punch_port import PunchPort
from p2pfl_torrent.overlay.stream import Stream, StreamBroken

if TYPE_CHECKING:
    from libp2p.network.connection.swarm_connection import SwarmConn

DCUTR = "/libp2p/dcutr"

MAX_ATTEMPTS = 3  # with one peer, until this machine's network changes
MAX_ANSWERS_PER_MINUTE = 6  # attempts of one peer that are answered
MAX_PUNCHES = 8  # at a time, begun here; as many again may be begun by other peers
MAX_ENDPOINTS = 6  # addresses that are offered, and that are dialled, in one attempt
MAX_REMEMBERED = 2048  # peers whose attempts are counted

OBSERVE_TIMEOUT = 3.0  # seconds to learn the public address of a port
MAX_ONE_WAY_DELAY = 0.5  # seconds; if the circuit takes longer, its data is queued
PUNCH_SECONDS = 3.5  # of dialling, in which TCP tries three times

MIN_PORT = 1024  # a fresh port is never lower, but those of most services are
TEST_NETWORKS = (ip_network("198.18.0.0/15"), ip_network("2001:2::/48"))
"""Reserved for benchmarks (RFC 2544, RFC 5180). They count as public if the relay is in one."""


class _Attempt:
    """This side's ports in one attempt, and the addresses under which it offers them."""

    def __init__(self, host: Host, relay: str, resources: ExitStack) -> None:
        path = host.path_to(relay)
        if path is None or path.remote is None or path.local is None:
            raise StreamBroken("this peer reaches its relay through a proxy or a WebSocket")
        self._host = host
        self._relay = relay
        self._relay_at = path.remote
        self._is_on_loopback = is_loopback(tcp_address(path.remote))
        self._ports: dict[int, PunchPort] = {}  # by IP version
        for ip in [path.local[0]] if self._is_on_loopback else ["0.0.0.0", "::"]:
            with suppress(OSError):  # such as a machine without IPv6
                port = resources.enter_context(closing(PunchPort(ip)))
                self._ports[ip_address(ip).version] = port

    async def offer(self) -> HolePunch:
        """Return the message with this side's addresses: the public one, then its own."""
        endpoints: list[Endpoint | None] = [port.endpoint for port in self._ports.values()]
        if not self._is_on_loopback:
            ips = sorted((one.ip for one in local_interfaces()), key=lambda ip: not ip.is_global)
            endpoints = [
                (str(ip), self._ports[ip.version].endpoint[1])
                for ip in ips
                if ip.version in self._ports and not ip.is_loopback
            ]
        if 4 in self._ports:
            with trio.move_on_after(OBSERVE_TIMEOUT):
                endpoints.insert(0, await self._public_endpoint(self._ports[4]))
        offered = [tcp_address(one) for one in dict.fromkeys(endpoints) if one is not None]
        return HolePunch(type=HolePunch.CONNECT, ObsAddrs=encode_addresses(offered[:MAX_ENDPOINTS]))

    async def _public_endpoint(self, port: PunchPort) -> Endpoint | None:
        """Ask the relay how it sees an IPv4 port, on a connection from that port.

        That connection has an identity of its own, so that the relay sends no circuit over it.
        """
        relay_at: Endpoint | None = self._relay_at
        if ":" in self._relay_at[0]:
            addrs = (await request_observation(self._host, self._relay)).addrs
            by_ipv4 = (one for one in addrs if one.startswith("/ip4/") and not is_loopback(one))
            relay_at = next(filter(None, map(endpoint_of, by_ipv4)), None)
        if relay_at is None:
            return None
        observed = None
        with suppress(OSError):
            async with (
                await port.dial(relay_at) as tcp,
                open_host(Identity.ephemeral(), [], traffic=self._host.traffic) as asker,
            ):
                with suppress(DialError):
                    await asker.connect_over(tcp, self._relay)
                    observed = (await request_observation(asker, self._relay)).observed
        if observed is None:  # a member of a closed swarm answers no stranger: guess the port
            known = (await request_observation(self._host, self._relay)).observed
            return None if known is None else (known[0], port.endpoint[1])
        return observed

    def endpoints_in(self, offer: HolePunch) -> list[Endpoint]:
        """Return the other side's addresses that this side will dial."""
        if offer.type != HolePunch.CONNECT:
            raise MalformedMessageError("addresses were expected for a direct connection")
        found = filter(None, map(endpoint_of, decode_addresses(offer.ObsAddrs)))
        interfaces = local_interfaces()
        return [one for one in found if self._may_dial(one, interfaces)][:MAX_ENDPOINTS]

    def _may_dial(self, endpoint: Endpoint, interfaces: frozenset[Interface]) -> bool:
        """Whether an endpoint is a high port at a public address or in a subnet of this machine.

        The other side chooses it, and must not make this peer dial services all over its site.
        """
        ip = ip_address(endpoint[0])
        if endpoint[1] < MIN_PORT:
            return False
        if ip.is_loopback or self._is_on_loopback:
            return ip.is_loopback and self._is_on_loopback
        if ip.is_link_local or ip.is_multicast or ip.is_unspecified or ip.is_reserved:
            return False
        if is_in_subnet(ip, interfaces):
            return True
        if _is_in_test_network(ip):
            return _is_in_test_network(ip_address(self._relay_at[0]))
        return ip.is_global and not (isinstance(ip, IPv6Address) and ip.is_site_local)

    async def punch(
        self,
        remotes: Sequence[Endpoint],
        on_socket: Callable[[trio.SocketStream], None],
        seconds: float,
    ) -> None:
        """Dial and listen for this many seconds."""
        with trio.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                for port in self._ports.values():
                    nursery.start_soon(port.punch, remotes, on_socket)
                await trio.sleep_forever()


class HolePuncher:
    """Tries to make a direct connection beside each circuit.

    Args:
        nursery: runs the attempts, and serves the connections that this side begins.
    """

    def __init__(self, host: Host, nursery: trio.Nursery) -> None:
        self._host = host
        self._nursery = nursery
        self._attempts: Counter[str] = Counter()
        self._upgrading: set[str] = set()
        self._punching: dict[str, trio.CancelScope] = {}  # ends when the peer connects directly
        self._own_punches = trio.CapacityLimiter(MAX_PUNCHES)
        self._answers = trio.CapacityLimiter(MAX_PUNCHES)
        self._answer_rate = TokenBuckets(MAX_ANSWERS_PER_MINUTE / 60, MAX_ANSWERS_PER_MINUTE)

    def attach(self) -> None:
        """Start to upgrade circuits."""
        self._host.network.connection_callbacks.append(self._on_connection)
        self._host.set_handler(DCUTR, self._answer)

    def detach(self) -> None:
        """Begin no further attempts."""
        self._host.network.connection_callbacks.remove(self._on_connection)
        self._host.remove_handler(DCUTR)

    def network_changed(self) -> None:
        """Try again with all peers that are connected through a relay."""
        self._attempts.clear()
        for peer in list(self._host.network.connections):
            for conn in self._host.network.open_connections(peer):
                self._on_connection(conn)

    def _on_connection(self, conn: SwarmConn) -> None:
        peer = str(conn.muxed_conn.peer_id)
        if not path_of(conn).relay:
            self._attempts.pop(peer, None)
            if peer in self._punching:
                self._punching[peer].cancel()
        elif not conn.muxed_conn.is_initiator and peer not in self._upgrading:
            self._upgrading.add(peer)
            self._nursery.start_soon(self._upgrade, peer, conn)

    def _is_direct(self, peer: str) -> bool:
        path = self._host.path_to(peer)
        return path is not None and not path.relay

    async def _upgrade(self, peer: str, conn: SwarmConn) -> None:
        if len(self._attempts) >= MAX_REMEMBERED:
            self._attempts.clear()
        while self._attempts[peer] < MAX_ATTEMPTS and not (conn.is_closed or self._is_direct(peer)):
            self._attempts[peer] += 1
            async with self._own_punches:
                with suppress(EdgeClosedError, RemoteProtocolError):
                    await self._begin(peer, conn)
        self._upgrading.remove(peer)

    async def _begin(self, peer: str, conn: SwarmConn) -> None:
        """Make one attempt as the side that accepted the circuit. It is the server in Noise."""
        with ExitStack() as resources, trio.CancelScope() as self._punching[peer]:
            resources.callback(self._punching.pop, peer)
            attempt = _Attempt(self._host, path_of(conn).relay, resources)
            offer = await attempt.offer()
            began = trio.current_time()
            stream = await self._host.open_stream(peer, DCUTR, MESSAGE_TIMEOUT, conn=conn)
            # The answer to the offer takes longer: the other side must look up its address first.
            round_trip = trio.current_time() - began
            async with resetting(stream):
                await write_message(stream, offer)
                remotes = attempt.endpoints_in(await read_message(stream, HolePunch))
                await write_message(stream, HolePunch(type=HolePunch.SYNC))
                await trio.sleep(min(MAX_ONE_WAY_DELAY, round_trip / 2))
                # Chunks in the circuit can delay the signal as much as they did the answer.
                seconds = PUNCH_SECONDS + min(MESSAGE_TIMEOUT, trio.current_time() - began)
                serve = partial(self._nursery.start_soon, self._host.accept_over)
                await attempt.punch(remotes, serve, seconds)

    async def _answer(self, stream: Stream) -> None:
        """Take part in an attempt as the side that dialled the circuit. It is the client."""
        if not stream.path.relay or not self._answer_rate.take(stream.remote, trio.current_time()):
            raise StreamBroken("no direct connection is tried")
        sockets: list[trio.SocketStream] = []
        until_connected = trio.CancelScope()

        def on_socket(socket: trio.SocketStream) -> None:
            sockets.append(socket)
            until_connected.cancel()

        offer = await read_message(stream, HolePunch)
        async with self._answers:
            with ExitStack() as resources:
                attempt = _Attempt(self._host, stream.path.relay, resources)
                remotes = attempt.endpoints_in(offer)
                await write_message(stream, await attempt.offer())
                if (await read_message(stream, HolePunch)).type != HolePunch.SYNC:
                    raise MalformedMessageError("the signal to dial was expected")
                resources.callback(_close_all, sockets)
                with until_connected:
                    await attempt.punch(remotes, on_socket, PUNCH_SECONDS)
                if sockets:
                    with trio.move_on_after(MESSAGE_TIMEOUT), suppress(DialError):
                        await self._host.connect_over(sockets.pop(0), stream.remote)


def _is_in_test_network(ip: IpAddress) -> bool:
    return any(ip in network for network in TEST_NETWORKS)


def _close_all(sockets: Sequence[trio.SocketStream]) -> None:
    for unused in sockets:
        unused.socket.close()
