"""Limits the unread data on all connections of a host together, and the growth of their windows.

Each connection has a limit of its own, but a stranger can open many connections under different
ids. If all of them together hold too much, the connection that holds most is closed.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from libp2p.peer.id import ID

MAX_UNREAD = 256 << 20
"""Bytes. If all peers read normally, each edge holds a few pieces of at most 2 MiB."""

MAX_WINDOW_GROWTH = 32 << 20
"""Bytes by which the windows of all streams together may exceed their first sizes. A link of
1 Gbit/s carries that much in 270 ms, however many peers share it."""


class Connection(Protocol):
    """A connection that holds unread data."""

    peer_id: ID

    def close_now(self) -> None:
        """Close the connection at once. It calls ``ReceiveBudget.remove`` for itself."""
        ...


class ReceiveBudget:
    """Counts the unread bytes of each connection, and closes connections if there are too many.

    Attributes:
        is_member: returns whether a peer counts as a member, see ``Host.set_members``. Only the
            windows of members grow, and no flood of strangers closes their connections.
    """

    def __init__(self, limit: int = MAX_UNREAD) -> None:
        self.total_bytes = 0
        self.is_member: Callable[[str], bool] = lambda peer: False
        self._limit = limit
        self._bytes_by_connection: dict[Connection, int] = {}
        self._growth_by_window: dict[Hashable, int] = {}

    def adjust(self, connection: Connection, count: int) -> None:
        """Record that a connection holds ``count`` more bytes, or fewer if it is negative."""
        self._bytes_by_connection[connection] = self._bytes_by_connection.get(connection, 0) + count
        self.total_bytes += count

    def remove(self, connection: Connection) -> None:
        """Forget a closed connection, whose memory is freed soon."""
        self.total_bytes -= self._bytes_by_connection.pop(connection, 0)

    def enforce_limit(self) -> None:
        """Close the connections that hold most until the total is within the limit.

        Members are spared while strangers hold half of the limit or more.
        """
        held = self._bytes_by_connection
        while self.total_bytes > self._limit:
            strangers = [each for each in held if not self.is_member(str(each.peer_id))]
            is_flood = 2 * sum(held[each] for each in strangers) >= self._limit
            max(strangers if is_flood else held, key=held.__getitem__).close_now()

    def allot_growth(self, window: Hashable, wanted: int, least: int) -> int:
        """Return by how many bytes a window may exceed its first size from now on.

        The windows that want to grow have equal shares of MAX_WINDOW_GROWTH.

        Args:
            least: the part of its present growth that the window cannot give up yet, because the
                sender has credit for it.
        """
        self.release_growth(window)
        others = self._growth_by_window.values()
        share = MAX_WINDOW_GROWTH // (len(others) + 1)
        growth = max(least, min(wanted, share, MAX_WINDOW_GROWTH - sum(others)))
        self._growth_by_window[window] = growth
        return growth

    def growth_left_for(self, window: Hashable) -> int:
        """Return the part of MAX_WINDOW_GROWTH that no other window has."""
        growths = self._growth_by_window
        return MAX_WINDOW_GROWTH - sum(growths.values()) + growths.get(window, 0)

    def release_growth(self, window: Hashable) -> None:
        """Forget a window that no longer needs any growth."""
        self._growth_by_window.pop(window, None)
