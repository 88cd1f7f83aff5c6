"""Requests between two members, as the sums of values and the record of a run send them."""

from collections.abc import Awaitable, Callable
from typing import Protocol

from p2pfl_torrent.core.peers import PeerId

Answer = Callable[[PeerId, bytes], Awaitable[bytes]]
"""Returns the response to a member's request; RemoteProtocolError if that is malformed."""

OnResponse = Callable[[bytes | None], None]
"""Takes a response, or None if none has arrived. RemoteProtocolError from it bans the member."""


class Requests(Protocol):
    """Carries the requests of one protocol. Times are seconds of a monotonic clock."""

    def now(self) -> float:
        """The current time."""
        ...

    def send(self, member: PeerId, request: bytes, seconds: float, then: OnResponse) -> None:
        """Send a request in the background, and call ``then`` once, within these seconds."""
        ...

    async def wait(self, seconds: float) -> None:
        """Wait until a request or a response has been handled, or for this long at most."""
        ...
