"""Divides the bytes of a peer's connections by their purpose."""

from __future__ import annotations

from collections.abc import Collection
from operator import attrgetter
from typing import Literal

from p2pfl_torrent.core.membership import member_messages
from p2pfl_torrent.core.peer_statistics import BytesByPurpose
from p2pfl_torrent.core.record import earlier_runs, sync
from p2pfl_torrent.drivers.edges import Edge
from p2pfl_torrent.overlay.connection.traffic_meter import TrafficMeter
from p2pfl_torrent.overlay.unused_connections import GOSSIP_PREFIXES
from p2pfl_torrent.protocols import admission_protocol, piece_protocol


def bytes_by_purpose(
    meter: TrafficMeter, edges: Collection[Edge], direction: Literal["down", "up"]
) -> BytesByPurpose:
    """Return the traffic in one direction. The edges tell blocks from other chunk messages."""
    in_direction = attrgetter(direction)

    def bytes_of(*prefixes: str) -> int:
        counts = (count for name, count in meter.protocols.items() if name.startswith(prefixes))
        return sum(map(in_direction, counts))

    blocks = sum(in_direction(edge).payload for edge in edges)
    named = {
        "weights": blocks + bytes_of(piece_protocol.PROTOCOL_ID),
        "announcements": sum(in_direction(edge).control for edge in edges),
        "membership": bytes_of(member_messages.PROTOCOL_ID, admission_protocol.PROTOCOL_ID),
        "record": bytes_of(sync.PROTOCOL_ID, earlier_runs.PROTOCOL_ID),
        "gossip": bytes_of(*GOSSIP_PREFIXES),
    }
    total = in_direction(meter.sockets)
    # Data for a circuit or a WebSocket may still wait in a buffer on its way to the socket.
    other = max(0, total - sum(named.values()))
    return BytesByPurpose(total=total, other=other, **named)
