"""Reports when peers disconnect."""

from __future__ import annotations

import logging
from collections.abc import Callable

from libp2p.abc import INetConn, INetStream, INetwork, INotifee
from libp2p.peer.id import ID
from multiaddr import Multiaddr

from p2pfl_torrent.overlay.bounded_swarm import BoundedSwarm

log = logging.getLogger(__name__)

PeerCallback = Callable[[str], None]


class ConnectionListener(INotifee):
    """Reports when the last connection to a peer closes."""

    def __init__(self, network: BoundedSwarm) -> None:
        self._network = network
        self._peers: set[ID] = set()
        self.disconnect_callbacks: list[PeerCallback] = []

    async def connected(self, network: INetwork, conn: INetConn) -> None:
        self._peers.add(conn.muxed_conn.peer_id)

    async def disconnected(self, network: INetwork, conn: INetConn) -> None:
        peer = conn.muxed_conn.peer_id
        if peer in self._peers and not self._network.open_connections(peer):
            self._peers.discard(peer)
            # Else the address book grows with every stranger.
            if peer in self._network.peerstore.peer_ids():
                self._network.peerstore.clear_peerdata(peer)
            for callback in self.disconnect_callbacks:
                try:
                    callback(str(peer))
                except Exception:  # a bug in one callback must not affect the next
                    log.exception("a connection callback failed for %s", peer)

    async def opened_stream(self, network: INetwork, stream: INetStream) -> None:
        pass

    async def closed_stream(self, network: INetwork, stream: INetStream) -> None:
        pass

    async def listen(self, network: INetwork, multiaddr: Multiaddr) -> None:
        pass

    async def listen_close(self, network: INetwork, multiaddr: Multiaddr) -> None:
        pass
