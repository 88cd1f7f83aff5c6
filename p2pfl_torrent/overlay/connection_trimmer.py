"""Finds the connections that carry only gossip, and closes some if there are many."""

from __future__ import annotations

from collections.abc import Set
from typing import TYPE_CHECKING, cast

import trio

from p2pfl_torrent.overlay.connection.yamux import YamuxConn
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.peer_ids import libp2p_id

if TYPE_CHECKING:
    from libp2p.network.connection.swarm_connection import SwarmConn

MANY_PEERS = 64  # with up to this many, unused connections stay open: new ones cost CPU time


GOSSIP_PREFIXES = ("/meshsub/", "/floodsub/")


def is_in_use(conn: SwarmConn) -> bool:
    """Whether a connection has an open stream for something other than gossip."""
    open_streams = cast(YamuxConn, conn.muxed_conn).streams.values()
    return any(
        stream.muxed_stream in open_streams
        and not (stream.get_protocol() or "").startswith(GOSSIP_PREFIXES)
        for stream in conn.get_streams()
    )


class ConnectionTrimmer:
    """Closes unused connections of a host that is connected to more than ``limit`` peers.

    Members send requests to random others, so each would be connected to all in the end.
    """

    def __init__(self, host: Host, limit: int = MANY_PEERS) -> None:
        self._host = host
        self._limit = limit
        self._unused: set[str] = set()  # at the last call

    async def trim(self, dispensable: Set[str]) -> None:
        """Disconnect those of these peers whose connections were unused at the last call, too."""
        network, connected = self._host.network, self._host.connected_peers()
        unused = {
            peer
            for peer in connected & dispensable
            if not any(map(is_in_use, network.open_connections(libp2p_id(peer))))
        }
        closable, self._unused = sorted(unused & self._unused), unused
        async with trio.open_nursery() as nursery:
            for peer in closable[: max(0, len(connected) - self._limit)]:
                nursery.start_soon(self._host.disconnect, peer)
