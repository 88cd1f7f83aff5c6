"""Agrees on a stream's protocol and a connection's multiplexer, with limits on the messages.

py-libp2p reads messages of any length and number. If a protocol name is not UTF-8, it raises
``UnicodeDecodeError``, which ends the process if it happens on a stream.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

import trio
from libp2p.abc import IMultiselectCommunicator
from libp2p.custom_types import TProtocol
from libp2p.io.exceptions import IOException
from libp2p.protocol_muxer.exceptions import (
    MultiselectClientError,
    MultiselectCommunicatorError,
    MultiselectError,
)
from libp2p.protocol_muxer.generic_selector import GenericMultistreamSelector
from libp2p.protocol_muxer.multiselect import (
    DEFAULT_NEGOTIATE_TIMEOUT,
    MULTISELECT_PROTOCOL_ID,
    PROTOCOL_NOT_FOUND_MSG,
)
from libp2p.stream_muxer.muxer_multistream import MuxerMultistream
from libp2p.stream_muxer.yamux.yamux import PROTOCOL_ID
from libp2p.utils import encode_delim

from p2pfl_torrent.drivers.buffer_pool import BufferPool
from p2pfl_torrent.overlay.connection.receive_budget import ReceiveBudget
from p2pfl_torrent.overlay.connection.yamux import StreamFilter, YamuxConn
from p2pfl_torrent.overlay.libp2p_messages import read_length
from p2pfl_torrent.overlay.limits import MAX_NEGOTIATION_MESSAGES, MAX_PROTOCOL_NAME

if TYPE_CHECKING:
    from libp2p.abc import IMuxedConn, ISecureConn
    from libp2p.peer.id import ID


FURTHER_ID = TProtocol("/p2pfl-torrent/further-connection/1.0.0")
"""Takes the place of the multiplexer on a further connection, see ``overlay.parallel``."""


class Pipe(Protocol):
    """What the negotiation reads and writes.

    ``read`` returns up to ``n`` bytes, and none only at the end.
    """

    async def read(self, n: int | None = None, /) -> bytes: ...

    async def write(self, data: bytes, /) -> None: ...


class BoundedCommunicator(IMultiselectCommunicator):
    """Reads and writes multistream-select messages.

    Whatever the other side does wrong raises ``MultiselectCommunicatorError``.
    """

    def __init__(self, pipe: Pipe) -> None:
        self._pipe = pipe
        self._messages = 0

    async def write(self, msg_str: str) -> None:
        await self.write_all(msg_str)

    async def write_all(self, *messages: str) -> None:
        """Send several messages at once, which saves round trips."""
        try:
            await self._pipe.write(b"".join(encode_delim(text.encode()) for text in messages))
        except IOException as error:
            raise MultiselectCommunicatorError("cannot send while negotiating") from error

    async def read(self) -> str:
        self._messages += 1
        if self._messages > MAX_NEGOTIATION_MESSAGES:
            raise MultiselectCommunicatorError("too many messages while negotiating")
        size = await read_length(self._read_exactly, MAX_PROTOCOL_NAME)
        if not size:
            raise MultiselectCommunicatorError("a message of a forbidden length while negotiating")
        line = await self._read_exactly(size)
        try:
            text = line.decode()
        except UnicodeDecodeError as error:
            raise MultiselectCommunicatorError("a protocol name that is not UTF-8") from error
        if not text.endswith("\n"):
            raise MultiselectCommunicatorError("a message without its newline while negotiating")
        return text[:-1]

    async def _read_exactly(self, n: int) -> bytes:
        received = b""
        while len(received) < n:
            try:
                more = await self._pipe.read(n - len(received))
            except IOException as error:
                raise MultiselectCommunicatorError("the stream broke while negotiating") from error
            if not more:
                raise MultiselectCommunicatorError("the stream ended while negotiating")
            received += more
        return received


class BoundedSelector(GenericMultistreamSelector[Any]):
    """Negotiates the encryption or the multiplexer of a connection, with limited messages."""

    def __init__(self, handlers: Mapping[TProtocol, Any]) -> None:
        super().__init__()
        for protocol, handler in handlers.items():
            self.add_handler(protocol, handler)

    async def select(
        self,
        conn: Pipe,
        is_initiator: bool,
        negotiate_timeout: int = DEFAULT_NEGOTIATE_TIMEOUT,
    ) -> tuple[TProtocol, Any]:
        protocol: TProtocol | None
        if is_initiator:
            protocol = await select_protocol(conn, tuple(self.handlers), negotiate_timeout)
        else:
            communicator = BoundedCommunicator(conn)
            protocol, _ = await self.multiselect.negotiate(communicator, negotiate_timeout)
        if protocol is None:
            raise MultiselectError("no protocol selected")
        return protocol, self.handlers[protocol]


async def select_protocol(
    pipe: Pipe, protocols: Sequence[TProtocol], timeout: float = DEFAULT_NEGOTIATE_TIMEOUT
) -> TProtocol | None:
    """Propose protocols until the other side accepts one. Returns None if it accepts none.

    Each proposal takes a round trip. The first one is sent along with the greeting.

    Raises:
        MultiselectCommunicatorError: the other side does not speak multistream-select, or took too
            long.
    """
    communicator = BoundedCommunicator(pipe)
    with trio.move_on_after(timeout):
        await communicator.write_all(MULTISELECT_PROTOCOL_ID, protocols[0])
        if await communicator.read() != MULTISELECT_PROTOCOL_ID:
            raise MultiselectCommunicatorError("the other side does not speak multistream-select")
        for place, protocol in enumerate(protocols):
            if place:
                await communicator.write(protocol)
            answer = await communicator.read()
            if answer == protocol:
                return protocol
            if answer != PROTOCOL_NOT_FOUND_MSG:
                raise MultiselectCommunicatorError("an answer that is neither yes nor no")
        return None
    raise MultiselectCommunicatorError(f"no protocol agreed within {timeout:g} s")


NEGOTIATION_ERRORS = (MultiselectError, MultiselectClientError, MultiselectCommunicatorError)
"""All errors that a failed negotiation can raise."""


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
