"""Decoders of the messages and frames of further connections."""

import json
from pathlib import Path
from typing import Any, cast

from libp2p.peer.id import ID

from p2pfl_torrent.overlay.connection.receive_buffer import FRAME_OVERHEAD
from p2pfl_torrent.overlay.connection.send_queue import HEADER, SYN, WINDOW_UPDATE
from p2pfl_torrent.overlay.connection.yamux import YamuxConn
from p2pfl_torrent.overlay.parallel.further_connection import FurtherConnection, Segment
from p2pfl_torrent.overlay.parallel.messages import decode_join, decode_wish

VECTORS = json.loads((Path(__file__).parents[1] / "vectors/parallel-connections.json").read_text())
SEGMENT = bytes.fromhex(VECTORS["segment"]["frame"])
FIRST_SEGMENT = SEGMENT[: HEADER.size] + bytes(8) + b"hello"
ACKNOWLEDGEMENT = bytes.fromhex(VECTORS["acknowledgement"]["frame"])


class IdleSession:
    """A session that sends nothing."""

    is_initiator = True

    def close_now(self) -> None: ...

    def limit_unsent(self, size: int) -> None: ...


def _main_connection() -> YamuxConn:
    """Return a connection that accepts segments, and has the stream 2."""
    main = YamuxConn(cast(Any, IdleSession()), ID(b"peer"), lambda _: True)
    main.accepts_segments = True
    main.data_received(memoryview(HEADER.pack(0, WINDOW_UPDATE, SYN, 2, 0)))
    return main


def _feed(reader: YamuxConn | FurtherConnection, main: YamuxConn, data: bytes) -> None:
    """Pass on the input in two parts. The memory that is held must be in proportion to it."""
    half = len(data) // 2
    for part in filter(None, (data[:half], data[half:])):
        reader.data_received(memoryview(part))
    assert 0 <= main._unread_bytes <= len(data) + FRAME_OVERHEAD * (len(data) // HEADER.size)


def segments_on_main(data: bytes) -> None:
    """Frames of yamux and segments."""
    main = _main_connection()
    _feed(main, main, data)


def further_connection(data: bytes) -> None:
    """Segments and acknowledgements, on a further connection that has sent three segments."""
    main = _main_connection()
    further = FurtherConnection(cast(Any, IdleSession()), main, lambda segments: None)
    further.unacknowledged.extend(Segment(main.streams[2], k, memoryview(b"x")) for k in range(3))
    further.unacknowledged_bytes = 3
    _feed(further, main, data)
    assert further.unacknowledged_bytes == len(further.unacknowledged)


DECODERS = {
    "connection_wish": (decode_wish, (bytes.fromhex(VECTORS["wish"]["bytes"]),)),
    "connection_join": (decode_join, (bytes.fromhex(VECTORS["join"]["bytes"]),)),
    "segments_on_main": (segments_on_main, (SEGMENT, SEGMENT + FIRST_SEGMENT)),
    "further_connection": (further_connection, (SEGMENT + ACKNOWLEDGEMENT + FIRST_SEGMENT,)),
}
