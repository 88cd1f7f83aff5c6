"""Calls and options of sockets that differ between systems, and between builds of Python."""

import errno
import os
import socket
import sys
from contextlib import suppress
from typing import Protocol
from weakref import WeakSet

from p2pfl_torrent.system.processes import after_fork_in_child

if sys.platform == "win32":
    import ctypes

    from p2pfl_torrent.system import win32

_LOCAL_NETWORK = "macOS may block it: allow this program in Privacy & Security > Local Network"
_FIRST_WINSOCK_ERROR = 10_000
_LINUX_TCP_NOTSENT_LOWAT = 25  # conda-forge's Python is built with headers that lack the name


class AnySocket(Protocol):
    """A socket of Python or of trio."""

    def setsockopt(self, level: int, option: int, value: int, /) -> None: ...

    def getsockopt(self, level: int, option: int, /) -> int: ...

    def detach(self) -> int: ...


_private: WeakSet[AnySocket] = WeakSet()


def keep_from_children(sock: AnySocket) -> None:
    """Close a socket in each child that this process forks, such as a data loader's worker.

    If the child kept it, its port would stay in use after the peer has ended, and other peers would
    not notice that their connections are closed.
    """
    _private.add(sock)


def _close_inherited() -> None:
    for sock in list(_private):
        descriptor = sock.detach()  # the number may be reused, and must not be closed again
        if descriptor >= 0:
            os.close(descriptor)


after_fork_in_child(_close_inherited)


def receive_into(descriptor: int, buffer: memoryview) -> int:
    """Read from a non-blocking socket; return the number of bytes, 0 at the connection's end.

    Raises:
        BlockingIOError: no bytes have arrived.
        OSError: the connection broke, or the socket is closed.
    """
    if sys.platform == "win32":
        return win32.receive_into(descriptor, buffer)
    return os.readv(descriptor, (buffer,))


def send(descriptor: int, data: memoryview) -> int:
    """Send from a writable buffer, as ``receive_into`` receives; return the number of bytes."""
    if sys.platform == "win32":
        return win32.send(descriptor, data)
    return os.write(descriptor, data)


def wake_at_bytes(sock: AnySocket, count: int) -> None:
    """Report a socket as readable only when ``count`` bytes have arrived; only on Linux."""
    if sys.platform == "linux":
        with suppress(OSError):  # the socket is closed, which the next read reports
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count)


def limit_unsent(sock: AnySocket, size: int) -> None:
    """Limit the bytes that wait in the kernel to be sent. Windows has no such limit."""
    default = _LINUX_TCP_NOTSENT_LOWAT if sys.platform == "linux" else None
    if (option := getattr(socket, "TCP_NOTSENT_LOWAT", default)) is not None:
        with suppress(OSError):  # an old kernel, or not TCP
            sock.setsockopt(socket.IPPROTO_TCP, option, size)


def segment_size(sock: AnySocket) -> int:
    """Return the most bytes in a TCP segment of a connection; 0 if the system does not say."""
    with suppress(OSError, AttributeError):
        return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
    return 0


def limit_segments(sock: AnySocket, size: int) -> None:
    """Limit the TCP segments of both sides, before connecting. Some systems ignore that."""
    with suppress(OSError, AttributeError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, size)


def set_keep_alive(sock: AnySocket, *, idle: int, interval: int, timeout: int) -> None:
    """Let TCP probe a silent connection. Does nothing if the socket is closed, or not TCP.

    Args:
        idle: seconds of silence before the first probe.
        interval: seconds between unanswered probes.
        timeout: seconds after which unanswered data or probes close it; only on Linux.
    """
    options = {
        "TCP_KEEPIDLE": idle,
        "TCP_KEEPALIVE": idle,  # the same on macOS
        "TCP_KEEPINTVL": interval,
        "TCP_USER_TIMEOUT": timeout * 1000,
    }
    for name, value in options.items():
        if hasattr(socket, name):
            with suppress(OSError):
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    with suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def bind_shared(sock: socket.socket, endpoint: tuple[str, int]) -> None:
    """Bind a socket to a port that others, bound in this way, can share. 0 is an unused port."""
    if sys.platform == "win32":  # which refuses others unless the option was set before binding
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(endpoint)
    else:
        # Not before the system has chosen a port: it could choose one that is shared already.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, bool(endpoint[1]))
        sock.bind(endpoint)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)


def error_text(number: int) -> str:
    """Return the system's words for the ``errno`` of a socket's error."""
    if sys.platform == "win32" and number >= _FIRST_WINSOCK_ERROR:
        return ctypes.FormatError(number).rstrip(". ")
    if sys.platform == "darwin" and number == errno.EHOSTUNREACH:
        return f"{os.strerror(number)} ({_LOCAL_NETWORK})"
    return os.strerror(number)
