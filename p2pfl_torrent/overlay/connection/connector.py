"""Opens a connection to a peer at the first of its addresses that works."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, cast

import trio
from libp2p.exceptions import BaseLibp2pError
from libp2p.peer.id import ID
from multiaddr import Multiaddr

from p2pfl_torrent.core.peers import CIRCUIT
from p2pfl_torrent.overlay.addresses import dial_order, is_loopback, local_interfaces
from p2pfl_torrent.overlay.bounded_swarm import BoundedSwarm
from p2pfl_torrent.overlay.connection.dialing import (
    MAX_ADDRESSES,
    DialError,
    failure_reason,
    happy_eyeballs,
    parse_peer_address,
)
from p2pfl_torrent.overlay.connection.name_lookup import DNSADDR, NameLookup
from p2pfl_torrent.overlay.connection.tcp_transport import SMALL_SEGMENT
from p2pfl_torrent.overlay.connection.websocket_transport import (
    ConnectOver,
    WebSocketAddress,
    WebSocketDialer,
)
from p2pfl_torrent.overlay.connection.yamux import YamuxConn
from p2pfl_torrent.overlay.connection_path import ConnectionPath
from p2pfl_torrent.overlay.peer_ids import libp2p_id

if TYPE_CHECKING:
    from libp2p.abc import INetConn
    from libp2p.network.connection.swarm_connection import SwarmConn

_DIAL_ERRORS = (BaseLibp2pError, OSError, ValueError)


class Connector:
    """Dials the addresses of a peer: direct ones first, and then those that lead through a relay.

    Attributes:
        dial_circuit: connects to a peer at circuit addresses with one relay, or raises
            :class:`DialError`. None if this host does not use relays.
        websockets: dials the addresses of WebSockets.
    """

    def __init__(self, network: BoundedSwarm, connect_over: ConnectOver) -> None:
        self.dial_circuit: Callable[[str, Sequence[str]], Awaitable[None]] | None = None
        self._network = network
        self._name_lookup = NameLookup()
        self.websockets = WebSocketDialer(
            self._name_lookup, connect_over, network.traffic.sockets, network.backoff
        )

    async def connect(self, peer_id: str, addrs: Sequence[str]) -> None:
        """Connect to a peer, unless it is connected already.

        Raises:
            DialError: no address worked.
        """
        if not self._network.best_connection(libp2p_id(peer_id)):
            await self.dial(peer_id, addrs)

    async def dial(self, peer_id: str, addrs: Sequence[str]) -> None:
        """Open a new connection to a peer, beside any others; DialError if no address works."""
        peer = libp2p_id(peer_id)
        if self._network.is_full():
            raise DialError(f"there are {self._network.limits.connections} connections already")
        if not addrs:
            raise DialError(f"no address of {peer} is known")
        self._network.unblock_peer(peer)  # py-libp2p refuses a peer for 60 s after a failed dial
        direct = [address for address in addrs[:MAX_ADDRESSES] if CIRCUIT not in address]
        if len(direct) > 1:
            direct = dial_order(direct, local_interfaces())
        circuits = self._circuits_by_relay(addrs[:MAX_ADDRESSES])

        async def attempt(address: str) -> None:
            if address in circuits and self.dial_circuit is not None:
                await self.dial_circuit(peer_id, circuits[address])
            else:
                await self._dial(peer, address)

        failures = await happy_eyeballs(direct, attempt, fallbacks=list(circuits))
        if failures is not None:
            raise DialError("; ".join(dict.fromkeys(failures)))

    def _circuits_by_relay(self, addrs: Sequence[str]) -> dict[str, list[str]]:
        """Group the circuit addresses under the first with each relay, connected relays first."""
        groups: dict[str, list[str]] = {}
        for address in addrs:
            if CIRCUIT in address:
                relay = address.partition(CIRCUIT)[0].rpartition("/")[2]
                groups.setdefault(relay, []).append(address)
        connected = set(map(str, self._network.connections)) if len(groups) > 1 else set()
        ordered = sorted(groups, key=lambda relay: relay not in connected)
        return {groups[relay][0]: groups[relay] for relay in ordered}

    async def _dial(self, peer: ID, address: str) -> None:
        if address.startswith(DNSADDR):
            await self._dial_listed(peer, address)
        else:
            await self._dial_direct(peer, address)

    async def _dial_direct(self, peer: ID, address: str, listed_by: str = "") -> None:
        """Dial one address, at each of its IP addresses if it has a host name.

        Args:
            listed_by: the ``/dnsaddr`` address that it comes from, if any.
        """
        maddr = parse_peer_address(str(peer), address)
        full_address = address if maddr.get_peer_id() else f"{address}/p2p/{peer}"
        try:
            if (websocket := WebSocketAddress.parse(maddr)) is not None:
                is_configured = self.websockets.is_configured(listed_by or address)
                await self.websockets.dial(str(peer), maddr, websocket, is_configured=is_configured)
                return
            targets = await self._name_lookup.resolve(maddr)
        except DialError as error:
            raise DialError(f"{full_address}: {error}") from error
        failures = await happy_eyeballs(targets, partial(self._dial_ip, peer))
        if failures is not None:
            raise DialError(f"{full_address}: {'; '.join(dict.fromkeys(failures))}")

    async def _dial_listed(self, peer: ID, address: str) -> None:
        """Dial the addresses that DNS lists for a ``/dnsaddr`` address."""
        try:
            listed = await self._name_lookup.expand_dnsaddr(address, str(peer))
        except DialError as error:
            raise DialError(f"{address}: {error}") from error
        ordered = dial_order(listed, local_interfaces())
        failures = await happy_eyeballs(
            ordered, partial(self._dial_direct, peer, listed_by=address)
        )
        if failures is not None:
            raise DialError(f"{address}: {'; '.join(failures)}")

    async def _dial_ip(self, peer: ID, address: str) -> None:
        began_at = trio.current_time()
        conn = await _muxer_of(self._network.dial_addr(Multiaddr(address), peer))
        endpoint = conn.secured_conn.path.remote
        if endpoint is None or is_loopback(address):
            return
        if conn.secured_conn.path.segment_size > SMALL_SEGMENT:
            self._network.packet_sizes.begin(
                conn,
                endpoint[0],
                trio.current_time() - began_at,
                lambda: _muxer_of(self._network.dial_narrow(endpoint, peer)),
                self._network.manager.run_task,
            )

    async def connect_socket(
        self, socket: trio.SocketStream, peer: ID, path: ConnectionPath | None
    ) -> SwarmConn:
        """Open a connection over a connected socket, which is closed if that fails.

        Raises:
            DialError: the handshake failed, or another peer answered.
        """
        try:
            return await self._network.upgrade_socket(socket, peer, path)
        except _DIAL_ERRORS as error:
            raise DialError(failure_reason(error)) from error


async def _muxer_of(dial: Awaitable[INetConn]) -> YamuxConn:
    """Wait for a dial of py-libp2p; DialError if it fails."""
    try:
        return cast(YamuxConn, (await dial).muxed_conn)
    except _DIAL_ERRORS as error:
        raise DialError(failure_reason(error)) from error
