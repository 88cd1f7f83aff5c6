"""Negotiates the multiplexer of a connection."""

from __future__ import annotations

from typing import TYPE_CHECKING

from libp2p.custom_types import TProtocol
from libp2p.protocol_muxer.multiselect import DEFAULT_NEGOTIATE_TIMEOUT
from libp2p.stream_muxer.muxer_multistream import MuxerMultistream
from libp2p.stream_muxer.yamux.yamux import PROTOCOL_ID

from p2pfl_torrent.drivers.buffer_pool import BufferPool
from p2pfl_torrent.overlay.connection.negotiation import BoundedSelector
from p2pfl_torrent.overlay.connection.receive_budget import ReceiveBudget
from p2pfl_torrent.overlay.connection.yamux import StreamFilter, YamuxConn

if TYPE_CHECKING:
    from libp2p.abc import IMuxedConn, ISecureConn
    from libp2p.peer.id import ID

FURTHER_ID = TProtocol("/p2pfl-torrent/further-connection/1.0.0")
"""Takes the place of the multiplexer on a further connection, see ``overlay.parallel``."""


class YamuxNegotiator(MuxerMultistream):
    """Negotiates yamux, and uses :class:`YamuxConn` for it instead of py-libp2p's class."""

    def __init__(self, stream_filter: StreamFilter, budget: ReceiveBudget) -> None:
        super().__init__({TProtocol(PROTOCOL_ID): YamuxConn})
        self._is_stream_allowed = stream_filter
        self._buffer_pool = BufferPool()
        self._budget = budget
        self._outbound_selector = BoundedSelector({TProtocol(PROTOCOL_ID): None})
        self._inbound_selector = BoundedSelector({TProtocol(PROTOCOL_ID): None, FURTHER_ID: None})

    async def new_conn(self, conn: ISecureConn, peer_id: ID) -> IMuxedConn:
        """Propose yamux on a connection that this side has dialled."""
        await self._outbound_selector.select(conn, True, DEFAULT_NEGOTIATE_TIMEOUT)
        return self._multiplex(conn, peer_id)

    async def accept_conn(self, conn: ISecureConn) -> IMuxedConn | None:
        """Accept yamux on an inbound connection. Returns None if that is a further connection."""
        protocol, _ = await self._inbound_selector.select(conn, False, DEFAULT_NEGOTIATE_TIMEOUT)
        return None if protocol == FURTHER_ID else self._multiplex(conn, conn.get_remote_peer())

    def _multiplex(self, conn: ISecureConn, peer_id: ID) -> IMuxedConn:
        muxed = YamuxConn(conn, peer_id, self._is_stream_allowed, self._buffer_pool, self._budget)
        return self._annotate_connection(muxed, conn, TProtocol(PROTOCOL_ID))
