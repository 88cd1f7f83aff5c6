"""Limits the unread data on all connections of a host together.

Each connection has a limit of its own, but a stranger can open many connections under different
ids. If all of them together hold too much, the connection that holds most is closed.
"""

from __future__ import annotations

from typing import Protocol

MAX_UNREAD = 256 << 20
"""Bytes. If all peers read normally, each edge holds a few pieces of at most 2 MiB."""


class Connection(Protocol):
    """A connection that holds unread data."""

    def close_now(self) -> None:
        """Close the connection at once. It calls ``ReceiveBudget.remove`` for itself."""
        ...


class ReceiveBudget:
    """Counts the unread bytes of each connection, and closes connections if there are too many."""

    def __init__(self, limit: int = MAX_UNREAD) -> None:
        self.total_bytes = 0
        self._limit = limit
        self._bytes_by_connection: dict[Connection, int] = {}

    def adjust(self, connection: Connection, count: int) -> None:
        """Record that a connection holds ``count`` more bytes, or fewer if it is negative."""
        self._bytes_by_connection[connection] = self._bytes_by_connection.get(connection, 0) + count
        self.total_bytes += count

    def remove(self, connection: Connection) -> None:
        """Forget a closed connection, whose memory is freed soon."""
        self.total_bytes -= self._bytes_by_connection.pop(connection, 0)

    def enforce_limit(self) -> None:
        """Close the connections that hold most until the total is within the limit."""
        while self.total_bytes > self._limit:
            max(self._bytes_by_connection, key=self._bytes_by_connection.__getitem__).close_now()
