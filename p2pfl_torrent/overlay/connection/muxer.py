"""Negotiates the multiplexer of a connection."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from libp2p.custom_types import TProtocol
from libp2p.protocol_muxer.generic_selector import GenericMultistreamSelector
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


class YamuxNegotiator(MuxerMultistream):
    """Negotiates yamux, and uses :class:`YamuxConn` for it instead of py-libp2p's class."""

    def __init__(self, stream_filter: StreamFilter, budget: ReceiveBudget) -> None:
        super().__init__({TProtocol(PROTOCOL_ID): YamuxConn})
        self._is_stream_allowed = stream_filter
        self._buffer_pool = BufferPool()
        self._budget = budget
        self._selector = cast(
            "GenericMultistreamSelector[Any]", BoundedSelector({TProtocol(PROTOCOL_ID): YamuxConn})
        )

    async def new_conn(self, conn: ISecureConn, peer_id: ID) -> IMuxedConn:
        protocol, _ = await self._selector.select(
            conn, conn.is_initiator, DEFAULT_NEGOTIATE_TIMEOUT
        )
        return self._annotate_connection(
            YamuxConn(conn, peer_id, self._is_stream_allowed, self._buffer_pool, self._budget),
            conn,
            protocol,
        )
