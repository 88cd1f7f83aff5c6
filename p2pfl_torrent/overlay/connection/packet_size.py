"""Finds the paths that drop large packets without notice, as some VPNs do, and avoids such packets.

A handshake passes there, since its messages are small, and the connection then stalls. The side
that dials can mend that alone: the segment size that it announces holds in both directions.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from p2pfl_torrent.overlay.connection.dialing import DIAL_TIMEOUT, DialError
from p2pfl_torrent.overlay.connection.tcp_transport import SMALL_SEGMENT
from p2pfl_torrent.overlay.connection.yamux import YamuxConn

LEAST_PATIENCE = 3.0  # seconds for the answer to a full packet
PATIENCE_IN_HANDSHAKES = 3  # the same on a slow link, in multiples of the handshake's duration
MAX_NARROW_PATHS = 1024  # IP addresses that are remembered


class PacketSizeCheck:
    """Tests new TCP connections with a full packet in each direction.

    Attributes:
        narrow: the IP addresses that are dialled with small segments.
        on_finding: called with a peer whose path drops large packets, and a message for the user.
    """

    def __init__(self) -> None:
        self.narrow: deque[str] = deque(maxlen=MAX_NARROW_PATHS)
        self.on_finding: Callable[[str, str], None] = lambda peer, message: None
        self._running: dict[YamuxConn, trio.Event] = {}

    def begin(
        self,
        conn: YamuxConn,
        ip: str,
        handshake_seconds: float,
        dial_small: Callable[[], Awaitable[YamuxConn]],
        start_soon: Callable[[Callable[[], Awaitable[None]]], None],
    ) -> None:
        """Test a connection that this side has just opened, and replace it if it stalls.

        Args:
            dial_small: opens another connection to the same address, with small segments.
        """
        answered = conn.ping_with_full_packet()
        patience = max(LEAST_PATIENCE, PATIENCE_IN_HANDSHAKES * handshake_seconds)
        done = self._running[conn] = trio.Event()

        async def check() -> None:
            try:
                if await _is_stalled(conn, answered, patience):
                    with suppress(DialError), trio.move_on_after(DIAL_TIMEOUT + patience):
                        await self._compare(conn, answered, await dial_small(), ip, patience)
            finally:
                del self._running[conn]
                done.set()

        start_soon(check)

    async def finish(self) -> None:
        """Wait until the tests that are running now have ended."""
        for done in list(self._running.values()):
            await done.wait()

    async def _compare(
        self, usual: YamuxConn, answered: trio.Event, small: YamuxConn, ip: str, patience: float
    ) -> None:
        """Keep the connection that works. A peer that was only busy has answered both by now."""
        small_answered = small.ping_with_full_packet()
        is_small_stalled = await _is_stalled(small, small_answered, patience)
        if answered.is_set():
            small.close_now()
            return
        peer = str(usual.peer_id)
        cause = f"The path to {peer} at {ip} drops large packets, as some VPNs and tunnels do."
        remedy = "have the network's staff correct the MTU, or clamp TCP's segment size (MSS)"
        if small_answered.is_set():
            self.narrow.append(ip)
            usual.close_now()
            effect = f"This peer now uses segments of {SMALL_SEGMENT:,} bytes there, which pass."
            self.on_finding(peer, f"{cause} {effect} To mend the path itself, {remedy}.")
        elif is_small_stalled:
            small.close_now()
            effect = "This peer cannot make its packets small enough, so no weights can pass"
            self.on_finding(peer, f"{cause} {effect}: {remedy}.")


async def _is_stalled(conn: YamuxConn, answered: trio.Event, patience: float) -> bool:
    with trio.move_on_after(patience):
        await answered.wait()
    return not (answered.is_set() or conn.event_closed.is_set())
