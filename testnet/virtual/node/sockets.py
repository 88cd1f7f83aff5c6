"""The sockets that a peer gets from trio on virtual time, in a fleet's node and in the tests."""

import errno
import itertools
import os
import socket
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

import trio
from trio.lowlevel import Task

from testnet.virtual.congestion import FIRST_WINDOW
from testnet.virtual.messages import (
    Accepted,
    Address,
    Close,
    Connect,
    Credit,
    Data,
    Failed,
    FromNode,
    Listen,
    Opened,
    is_loopback,
)
from testnet.virtual.node.trio_run import wait_in

FIRST_DESCRIPTOR = 1 << 24  # above the real ones
FIRST_PORT = 32768
PORTS = 28_000
MAX_UNSENT = 64 << 10  # bytes that wait in a socket, unless the peer sets another limit
PAIR_BUFFER = 208 << 10  # as of a Unix socket on Linux


def os_error(number: int) -> OSError:
    """Return the exception that the system raises for an ``errno``."""
    return OSError(number, os.strerror(number))


class Carrier(Protocol):
    """Takes the messages of a node's sockets to the network.

    Attributes:
        blocked: the connections that wait for credit.
    """

    blocked: set[int]

    @property
    def now(self) -> float: ...

    def send(self, message: FromNode) -> None: ...


class Run(Protocol):
    """A call of ``trio.run``, whose tasks wait for sockets."""

    def wake_tasks(self, tasks: list[Task]) -> None: ...


class Sockets(trio.abc.SocketFactory):
    """All sockets of a node.

    Args:
        process: a number that no other process of the fleet has.
        current_run: returns the run of the calling task.
        on_transfer: called with the bytes of each read and each write of a connection.
    """

    def __init__(
        self,
        carrier: Carrier,
        address: str,
        process: int,
        current_run: Callable[[], Run],
        on_transfer: Callable[[int], None] = lambda size: None,
    ) -> None:
        self.carrier = carrier
        self.current_run = current_run
        self.on_transfer = on_transfer
        self.address = address
        self.by_descriptor: dict[int, BaseSocket] = {}
        self.connections: dict[int, TcpSocket] = {}
        self.listeners: dict[int, TcpSocket] = {}
        self.descriptors = itertools.count(FIRST_DESCRIPTOR)
        self.connection_numbers = itertools.count(process << 32, 2)
        self._ports = itertools.cycle(range(FIRST_PORT, FIRST_PORT + PORTS))

    def socket(
        self, family: int = socket.AF_INET, type: int = socket.SOCK_STREAM, proto: int = 0  # noqa: A002 - trio's name
    ) -> TcpSocket:  # fmt: skip
        if (family, type) != (socket.AF_INET, socket.SOCK_STREAM):
            raise os_error(errno.EAFNOSUPPORT)
        return TcpSocket(self)

    def pair(self) -> tuple[PairSocket, PairSocket]:
        """As ``trio.socket.socketpair``."""
        near = PairSocket(self)
        far = PairSocket(self)
        near.other = far
        far.other = near
        return near, far

    def find(self, descriptor: int) -> BaseSocket:
        """Return an open socket; OSError if there is none with this descriptor."""
        if descriptor not in self.by_descriptor:
            raise os_error(errno.EBADF)
        return self.by_descriptor[descriptor]

    def free_port(self) -> int:
        """Return a port on which nothing listens."""
        return next(port for port in self._ports if port not in self.listeners)

    def deliver(self, message: Accepted | Opened | Failed | Data | Credit) -> None:
        """Pass a message from the network to its socket."""
        if not isinstance(message, Accepted):
            if (end := self.connections.get(message.connection)) is not None:
                end.deliver(message)
        elif (listener := self.listeners.get(message.port)) is not None:
            listener.add_connection(message)
        else:
            self.carrier.send(Close(self.carrier.now, message.connection))


def socket_calls(find: Callable[[int], BaseSocket]) -> dict[str, Callable[..., object]]:
    """Return stand-ins for the functions of ``p2pfl_torrent.system.sockets``, by name.

    Args:
        find: as ``Sockets.find``.
    """

    def receive_into(descriptor: int, buffer: memoryview) -> int:
        data = find(descriptor).take(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    return {
        "receive_into": receive_into,
        "send": lambda descriptor, data: find(descriptor).send_nowait(data),
        "wake_at_bytes": lambda end, size: setattr(end, "wake_at_bytes", size),
        "limit_unsent": lambda end, size: setattr(end, "max_unsent", size),
    }


class BaseSocket(trio.socket.SocketType):
    """What both kinds of sockets have: received bytes, and tasks that wait.

    Attributes:
        wake_at_bytes: how many must have arrived for a waiting reader to be woken.
        max_unsent: how many may wait to be sent.
    """

    type = socket.SOCK_STREAM
    proto = 0
    did_shutdown_SHUT_WR = False  # noqa: N815 - trio's name

    def __init__(self, sockets: Sockets, like: BaseSocket | None = None) -> None:
        self.wake_at_bytes = 1
        self.max_unsent = MAX_UNSENT
        self._sockets = sockets
        self._run: Run = sockets.current_run() if like is None else like._run
        self._descriptor = next(sockets.descriptors)
        self._received = bytearray()
        self._has_received_end = False
        self._error = 0
        self._readers: list[Task] = []
        self._writers: list[Task] = []
        sockets.by_descriptor[self._descriptor] = self

    def __enter__(self) -> BaseSocket:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def fileno(self) -> int:
        return self._descriptor

    def detach(self) -> int:
        return -1  # a forked child has no descriptor to close

    def setsockopt(self, *arguments: Any) -> None:
        pass

    def getsockopt(self, *arguments: Any) -> Any:
        return 1  # trio asks whether a listener accepts connections

    async def wait_readable(self) -> None:
        has_enough = len(self._received) >= self.wake_at_bytes
        await self._wait(self._readers, has_enough or self._has_received_end)

    async def wait_writable(self) -> None:
        await self._wait(self._writers, self._room() > 0)

    async def recv(self, size: int, flags: int = 0, /) -> bytes:
        while True:
            await self.wait_readable()
            if self._received or self._has_received_end or self._error:
                break
        return bytes(self._received[:size]) if flags & socket.MSG_PEEK else self.take(size)

    async def send(self, data: Any, flags: int = 0, /) -> int:
        while True:
            await self.wait_writable()
            if self._room() > 0 or self._error:
                return self.send_nowait(data)

    def take(self, size: int) -> bytes:
        """Return received bytes; none at the end. BlockingIOError if none have arrived."""
        if not self._received and not self._has_received_end:
            raise os_error(self._error or errno.EAGAIN)
        data = bytes(self._received[:size])
        del self._received[:size]
        self._after_reading(len(data))
        return data

    def send_nowait(self, data: memoryview) -> int:
        """Send what there is room for, and return its size. BlockingIOError if there is none."""
        if self._error or self.did_shutdown_SHUT_WR:
            raise os_error(self._error or errno.EPIPE)
        if (room := self._room()) <= 0:
            raise os_error(errno.EAGAIN)
        if part := bytes(data[:room]):
            self._transmit(part)
        return len(part)

    def shutdown(self, how: int, /) -> None:
        if not self.did_shutdown_SHUT_WR:
            self.did_shutdown_SHUT_WR = True
            self._transmit(b"")

    def close(self) -> None:
        if self._sockets.by_descriptor.pop(self._descriptor, None) is not None:
            self._descriptor = -1
            self._wake(self._readers)
            self._wake(self._writers)
            self._release()

    def _receive(self, data: bytes) -> None:
        self._received += data
        self._has_received_end = not data
        if not data or len(self._received) >= self.wake_at_bytes:
            self._wake(self._readers)

    def _fail(self, error: int) -> None:
        self._error = error
        self._wake(self._readers)
        self._wake(self._writers)

    def _wake(self, tasks: list[Task]) -> None:
        if tasks:
            self._run.wake_tasks(tasks)

    async def _wait(self, tasks: list[Task], is_ready: bool) -> None:
        if is_ready or self._error or self._descriptor < 0:
            await trio.lowlevel.checkpoint()
        elif tasks:
            raise trio.BusyResourceError
        else:
            await wait_in(tasks)
        if self._descriptor < 0:
            raise trio.ClosedResourceError

    def _room(self) -> int:
        """Return how many bytes can be sent now."""
        raise NotImplementedError

    def _transmit(self, data: bytes) -> None:
        """Send bytes to the other end; no bytes end the stream."""
        raise NotImplementedError

    def _after_reading(self, size: int) -> None:
        raise NotImplementedError

    def _release(self) -> None:
        """Let the other end know that this one is closed."""
        raise NotImplementedError


class PairSocket(BaseSocket):
    """One of two connected sockets in the same process."""

    family = socket.AF_UNIX
    other: PairSocket

    def _room(self) -> int:
        return PAIR_BUFFER - len(self.other._received)

    def _transmit(self, data: bytes) -> None:
        self.other._receive(data)

    def _after_reading(self, size: int) -> None:
        self._wake(self.other._writers)

    def _release(self) -> None:
        self.shutdown(socket.SHUT_WR)
        self.other._fail(errno.EPIPE)


class TcpSocket(BaseSocket):
    """A listener, or one end of a connection."""

    family = socket.AF_INET

    def __init__(self, sockets: Sockets, like: BaseSocket | None = None) -> None:
        super().__init__(sockets, like)
        self._carrier = sockets.carrier
        self._name = (sockets.address, 0)
        self._remote: Address | None = None
        self._connection = -1
        self._backlog: deque[TcpSocket] = deque()
        self._sent = 0
        self._limit = FIRST_WINDOW
        self._is_open = False

    def getsockname(self) -> Address:
        return self._name

    def getpeername(self) -> Address:
        if self._remote is None:
            raise os_error(errno.ENOTCONN)
        return self._remote

    async def bind(self, address: Any) -> None:
        self.bind_nowait(address)

    def bind_nowait(self, address: Address) -> None:
        """As ``bind``, for callers that cannot wait."""
        host, port = address
        if host not in (self._sockets.address, "0.0.0.0") and not is_loopback(host):
            raise os_error(errno.EADDRNOTAVAIL)
        if port in self._sockets.listeners:
            raise os_error(errno.EADDRINUSE)
        self._name = (host, port or self._sockets.free_port())

    def listen(self, backlog: int = 0, /) -> None:
        self._sockets.listeners[self._name[1]] = self
        self._carrier.send(Listen(self._carrier.now, self._name[1], is_open=True))

    async def accept(self) -> tuple[TcpSocket, Address]:
        await self._wait(self._readers, bool(self._backlog))
        while not self._backlog:
            await self._wait(self._readers, is_ready=False)
        accepted = self._backlog.popleft()
        return accepted, accepted.getpeername()

    async def connect(self, address: Any) -> None:
        port = self._name[1] or self._sockets.free_port()
        self._attach(next(self._sockets.connection_numbers), port, address)
        self._carrier.send(Connect(self._carrier.now, self._connection, port, address))
        try:
            while not (self._is_open or self._error):
                await self._wait(self._writers, is_ready=False)
        except trio.Cancelled:
            self.close()  # as trio does
            raise
        if self._error:
            raise os_error(self._error)

    def add_connection(self, message: Accepted) -> None:
        """Queue a connection for ``accept``."""
        accepted = TcpSocket(self._sockets, like=self)
        accepted._attach(message.connection, message.port, message.source)
        self._backlog.append(accepted)
        self._wake(self._readers)

    def deliver(self, message: Opened | Failed | Data | Credit) -> None:
        """Process a message about this connection."""
        if isinstance(message, Data):
            self._receive(message.data)
        elif isinstance(message, Credit):
            self._limit = message.limit
            self._carrier.blocked.discard(self._connection)
            self._wake(self._writers)
        elif isinstance(message, Opened):
            self._is_open = True
            self._wake(self._writers)
        else:
            self._fail(message.error)

    async def wait_writable(self) -> None:
        if self._room() <= 0:
            self._carrier.blocked.add(self._connection)
        await super().wait_writable()

    def _attach(self, connection: int, port: int, remote: Address) -> None:
        self._connection = connection
        self._name = (remote[0] if is_loopback(remote[0]) else self._sockets.address, port)
        self._remote = remote
        self._sockets.connections[connection] = self

    def _room(self) -> int:
        if self._sent >= self._limit:
            return 0
        return self._limit + self.max_unsent - self._sent

    def _transmit(self, data: bytes) -> None:
        self._sent += len(data)
        self._sockets.on_transfer(len(data))
        self._carrier.send(Data(self._carrier.now, self._connection, data))

    def _after_reading(self, size: int) -> None:
        self._sockets.on_transfer(size)

    def _release(self) -> None:
        now = self._carrier.now
        if self._sockets.connections.pop(self._connection, None) is not None:
            self._carrier.blocked.discard(self._connection)
            self._carrier.send(Close(now, self._connection))
        elif self._sockets.listeners.get(self._name[1]) is self:
            del self._sockets.listeners[self._name[1]]
            self._carrier.send(Listen(now, self._name[1], is_open=False))
            for waiting in self._backlog:
                waiting.close()
