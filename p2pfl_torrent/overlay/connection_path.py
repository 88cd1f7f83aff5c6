"""Describes the way that a connection takes to the other peer."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import trio

Endpoint = tuple[str, int]
"""An IP address and a TCP port."""


@dataclass(frozen=True, slots=True)
class Redial:
    """How to open another connection on the same path.

    Attributes:
        endpoint: the key of its back-off. Behind a proxy, that may have a host name.
        open: returns a new TCP connection or WebSocket.
    """

    endpoint: Endpoint
    open: Callable[[], Awaitable[trio.abc.Stream]]


@dataclass(frozen=True, slots=True)
class ConnectionPath:
    """The way of one connection.

    Attributes:
        remote: where the connection comes from or leads to; None for a circuit or a proxy.
        local: this side's end; None unless Noise runs directly on TCP, without a proxy.
        relay: the peer that carries the connection as a circuit; empty if it is direct.
        source: for an inbound circuit, the peer that requested it according to the relay.
        is_limited: whether the relay ends the circuit too soon for chunks.
        redial: None unless this side has dialled in the usual way, and could again.
        segment_size: bytes in a full TCP segment, if this side has dialled and knows that; else 0.
    """

    remote: Endpoint | None = None
    local: Endpoint | None = None
    relay: str = ""
    source: str = ""
    is_limited: bool = False
    redial: Redial | None = field(default=None, compare=False)
    segment_size: int = field(default=0, compare=False)

    @property
    def origin(self) -> str:
        """The name under which inbound connections are counted: an IP address, if there is one."""
        return self.remote[0] if self.remote else f"{self.source} through {self.relay}"
