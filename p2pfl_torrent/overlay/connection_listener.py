"""Reports when peers connect and disconnect."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from libp2p.abc import INetConn, INetStream, INetwork, INotifee
from libp2p.peer.id import ID
from multiaddr import Multiaddr

from p2pfl_torrent.overlay.bounded_swarm import BoundedSwarm

log = logging.getLogger(__name__)

PeerCallback = Callable[[str], None]


class ConnectionListener(INotifee):
    """Reports when the first connection to a peer opens and the last one closes."""

    def __init__(self, network: BoundedSwarm) -> None:
        self._network = network
        self._peers: set[ID] = set()
        self.connect_callbacks: list[PeerCallback] = []
        self.disconnect_callbacks: list[PeerCallback] = []

    async def connected(self, network: INetwork, conn: INetConn) -> None:
        peer = conn.muxed_conn.peer_id
        if peer not in self._peers:
            self._peers.add(peer)
            _call_all(self.connect_callbacks, str(peer))

    async def disconnected(self, network: INetwork, conn: INetConn) -> None:
        peer = conn.muxed_conn.peer_id
        if peer in self._peers and not self._network.open_connections(peer):
            self._peers.discard(peer)
            # Else the address book grows with every stranger.
            if peer in self._network.peerstore.peer_ids():
                self._network.peerstore.clear_peerdata(peer)
            _call_all(self.disconnect_callbacks, str(peer))

    async def opened_stream(self, network: INetwork, stream: INetStream) -> None:
        pass

    async def closed_stream(self, network: INetwork, stream: INetStream) -> None:
        pass

    async def listen(self, network: INetwork, multiaddr: Multiaddr) -> None:
        pass

    async def listen_close(self, network: INetwork, multiaddr: Multiaddr) -> None:
        pass


def _call_all(callbacks: Sequence[PeerCallback], peer_id: str) -> None:
    for callback in callbacks:
        try:
            callback(peer_id)
        except Exception:  # a bug in one callback must not affect the next
            log.exception("a connection callback failed for %s", peer_id)
