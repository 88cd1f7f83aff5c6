"""A fresh TCP port from which a peer dials, and on which it listens, for a few seconds."""

import socket
from collections.abc import Callable, Sequence
from contextlib import suppress

import trio

from p2pfl_torrent.overlay.connection_path import Endpoint
from p2pfl_torrent.system.sockets import bind_shared, keep_from_children

REDIAL_PAUSE = 0.2  # seconds after a refusal: the other side may not have dialled yet


class PunchPort:
    """One port on an IPv4 or IPv6 address, which may be a wildcard. Close it after use.

    Raises:
        OSError: the address cannot be used.
    """

    def __init__(self, ip: str) -> None:
        self._family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        self._listener = self._bind((ip, 0))
        self.endpoint: Endpoint = self._listener.getsockname()[:2]

    def close(self) -> None:
        """Stop listening. Connections stay open."""
        self._listener.close()

    def _bind(self, endpoint: Endpoint) -> trio.socket.SocketType:
        bound = socket.socket(self._family, socket.SOCK_STREAM)
        try:
            if self._family == socket.AF_INET6:
                bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            bind_shared(bound, endpoint)
        except OSError:
            bound.close()
            raise
        keep_from_children(bound)
        return trio.socket.from_stdlib_socket(bound)

    async def dial(self, remote: Endpoint) -> trio.SocketStream:
        """Connect from this port; OSError if that fails."""
        dialling = self._bind(self.endpoint)
        try:
            await dialling.connect(remote)
            return trio.SocketStream(dialling)
        except BaseException:
            dialling.close()
            raise

    async def punch(
        self, remotes: Sequence[Endpoint], on_socket: Callable[[trio.SocketStream], None]
    ) -> None:
        """Dial these endpoints and accept connections from their IP addresses, until cancelled."""
        remotes = [one for one in remotes if (":" in one[0]) == (":" in self.endpoint[0])]
        async with trio.open_nursery() as nursery:
            for remote in remotes:
                nursery.start_soon(self._dial_until_connected, remote, on_socket)
            expected = [ip for ip, _ in remotes]
            with suppress(OSError):
                self._listener.listen(len(remotes))
                while expected:
                    accepted, (ip, *_) = await self._listener.accept()
                    if ip in expected:
                        expected.remove(ip)
                        on_socket(trio.SocketStream(accepted))
                    else:
                        accepted.close()

    async def _dial_until_connected(
        self, remote: Endpoint, on_socket: Callable[[trio.SocketStream], None]
    ) -> None:
        while True:
            try:
                stream = await self.dial(remote)
            except OSError:
                await trio.sleep(REDIAL_PAUSE)
            else:
                return on_socket(stream)
