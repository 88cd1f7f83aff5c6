"""TCP in memory: shared rates, delays, windows, retransmission, keep-alive and firewalls."""

from __future__ import annotations

import errno
import hashlib
import itertools
import os
import socket
import struct
from collections import deque
from dataclasses import dataclass, field

import trio
from trio.lowlevel import Abort, Task

from tests.virtual.timeline import PROCESS, Process, Timeline

SEGMENT = 16 << 10
SEND_BUFFER = 64 << 10
WINDOW = 2 << 20
HEADERS = 52  # bytes of IP and TCP in a segment
FIRST_RETRANSMISSION = 0.25  # seconds; doubles each time
SYN_PAUSES = (1, 2, 4, 8, 16, 32, 64)  # seconds, as on Linux
KEEP_ALIVE = 25.0  # seconds of silence before a probe; this and the next are as peers set them
USER_TIMEOUT = 60.0
PROBE_INTERVAL = 5.0
LOCAL_DELAY = 5e-5


def os_error(number: int) -> OSError:
    """Return the exception that the system raises for an ``errno``."""
    return OSError(number, os.strerror(number))


@dataclass(eq=False)
class Machine:
    """A computer and its link.

    Attributes:
        rate: bytes per second of its uplink.
        delay: seconds from the machine to the middle of the network.
        is_hidden: whether a firewall drops connection attempts from outside.
        blocked: the addresses to and from which a firewall drops all packets.
        downlink_factor: how many times as fast as the uplink its downlink is.
        segment: the most bytes that take its link at a time.
        writes, bytes_written: of all its sockets so far.
    """

    ip: str
    rate: float
    delay: float
    is_hidden: bool = False
    is_online: bool = True
    blocked: set[str] = field(default_factory=set)
    downlink_factor: float = 1.0
    segment: int = SEGMENT
    writes: int = 0
    bytes_written: int = 0
    uplink_free_at: float = 0.0
    downlink_free_at: float = 0.0
    listeners: dict[int, Socket] = field(default_factory=dict)

    def reaches(self, other: Machine) -> bool:
        is_blocked = other.ip in self.blocked or self.ip in other.blocked
        return other is self or (self.is_online and other.is_online and not is_blocked)


class Network(trio.abc.SocketFactory):
    """All machines and their open sockets.

    Attributes:
        trace: a hash of the time and size of every segment so far.
    """

    def __init__(self, timeline: Timeline) -> None:
        self.timeline = timeline
        self.machines: dict[str, Machine] = {}
        self.sockets: dict[int, Socket] = {}
        self.descriptors = itertools.count(1 << 20)  # above the real ones
        self.ports = itertools.count(32768)
        self.trace = hashlib.sha256()
        self._probe()

    def add(self, machine: Machine) -> Machine:
        self.machines[machine.ip] = machine
        return machine

    def socket(self, family=socket.AF_INET, kind=socket.SOCK_STREAM, proto=0) -> Socket:
        if (family, kind) != (socket.AF_INET, socket.SOCK_STREAM):
            raise os_error(errno.EAFNOSUPPORT)
        return Socket(self, PROCESS.get())

    def create_server(self, address: tuple[str, int]) -> Socket:
        server = self.socket()
        server.bind_nowait(address)
        server.listen()
        return server

    def socket_pair(self) -> tuple[Socket, Socket]:
        near, far = self.socket(), self.socket()
        near.family = far.family = socket.AF_UNIX
        near.remote, far.remote = far, near
        return near, far

    def find(self, descriptor: int) -> Socket:
        if descriptor not in self.sockets:
            raise os_error(errno.EBADF)
        return self.sockets[descriptor]

    def kill(self, process: Process, *, is_silent: bool = False) -> None:
        """End a process and close its sockets; after a power cut, nobody is notified."""
        process.is_frozen = True
        for each in list(self.sockets.values()):
            if each.process is process:
                if is_silent:
                    each.fail(errno.ECONNABORTED)
                each.close()

    def _probe(self) -> None:
        self.timeline.call_at(self.timeline.now + PROBE_INTERVAL, self._probe)
        for each in self.sockets.values():
            each.probe()


class Socket(trio.socket.SocketType):
    """A listener, or one end of a connection."""

    family, type, proto = socket.AF_INET, socket.SOCK_STREAM, 0
    did_shutdown_SHUT_WR = False  # noqa: N815 - trio's name

    def __init__(self, network: Network, process: Process) -> None:
        self.process = process
        self.remote: Socket | None = None
        self._network, self._timeline = network, network.timeline
        self._machine = network.machines[process.ip]
        self._descriptor = next(network.descriptors)
        self._name = (process.ip, 0)
        self._backlog: deque[Socket] = deque()
        self._received, self._unsent = bytearray(), bytearray()
        self._readers: list[Task] = []
        self._writers: list[Task] = []
        self._error = 0
        self._is_sending = self._has_sent_end = self._has_received_end = False
        self._heard_at = self._last_arrival = self._timeline.now
        network.sockets[self._descriptor] = self

    # --- what programs call ------------------------------------------------------------------

    def __enter__(self) -> Socket:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def fileno(self) -> int:
        return self._descriptor

    def detach(self) -> int:
        return -1  # a forked child has no descriptor to close

    def setsockopt(self, *arguments: object) -> None:
        pass

    def getsockopt(self, level: int, option: int) -> int:
        return 1  # trio asks whether a listener accepts connections

    def getsockname(self) -> tuple[str, int]:
        return self._name

    def getpeername(self) -> tuple[str, int]:
        return self.remote._name

    async def bind(self, address: tuple[str, int]) -> None:
        self.bind_nowait(address)

    def bind_nowait(self, address: tuple[str, int]) -> None:
        if address[1] in self._machine.listeners:
            raise os_error(errno.EADDRINUSE)
        self._name = (address[0], address[1] or next(self._network.ports))

    def listen(self, backlog: int = 0) -> None:
        self._machine.listeners[self._name[1]] = self

    async def accept(self) -> tuple[Socket, tuple[str, int]]:
        await self.wait_readable()
        accepted = self._backlog.popleft()
        return accepted, accepted.getpeername()

    async def connect(self, address: tuple[str, int]) -> None:
        here, (ip, port) = self._machine, address
        there = here if ip.startswith("127.") else self._network.machines[ip]
        for pause in SYN_PAUSES:
            if there is here or (here.reaches(there) and not there.is_hidden):
                break
            await trio.sleep(pause)
        else:
            raise os_error(errno.ETIMEDOUT)
        await trio.sleep(2 * self._delay_to(there))
        if (listener := there.listeners.get(port)) is None:
            raise os_error(errno.ECONNREFUSED)
        self._name = (ip if there is here else here.ip, next(self._network.ports))
        self.remote, self._heard_at = Socket(self._network, listener.process), self._timeline.now
        self.remote.remote, self.remote._name = self, address
        listener._backlog.append(self.remote)
        self._timeline.wake(listener._readers)

    async def wait_readable(self) -> None:
        await self._wait(self._readers, self._received or self._has_received_end or self._backlog)

    async def wait_writable(self) -> None:
        await self._wait(self._writers, len(self._unsent) < SEND_BUFFER)

    async def recv(self, size: int, flags: int = 0) -> bytes:
        await self.wait_readable()
        return bytes(self._received[:size]) if flags & socket.MSG_PEEK else self._take(size)

    async def send(self, data: memoryview, flags: int = 0) -> int:
        await self.wait_writable()
        return self.send_nowait(data)

    def receive_nowait(self, buffer: memoryview) -> int:
        data = self._take(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def send_nowait(self, data: memoryview) -> int:
        if self._error or self.did_shutdown_SHUT_WR:
            raise os_error(self._error or errno.EPIPE)
        if not (room := SEND_BUFFER - len(self._unsent)):
            raise BlockingIOError
        self._unsent += data[:room]
        self._machine.writes += 1
        self._machine.bytes_written += min(len(data), room)
        self._resume()
        return min(len(data), room)

    def shutdown(self, how: int) -> None:
        self.did_shutdown_SHUT_WR = True
        self._resume()

    def close(self) -> None:
        if self._network.sockets.pop(self._descriptor, None) is None:
            return
        self._descriptor = -1
        self._wake_all()
        if self.remote is not None:
            self._take_all()
            self.shutdown(socket.SHUT_WR)
        elif self._machine.listeners.get(self._name[1]) is self:
            del self._machine.listeners[self._name[1]]
            for each in self._backlog:
                each.close()

    # --- what the kernel does ----------------------------------------------------------------

    def fail(self, number: int) -> None:
        """Break the connection at this end."""
        self._error = self._error or number
        self._wake_all()

    def probe(self) -> None:
        """Send a keep-alive probe if the connection has been silent."""
        silence = self._timeline.now - self._heard_at
        if self.remote is None or silence < KEEP_ALIVE:
            return
        if not self._machine.reaches(self.remote._machine):
            if silence >= USER_TIMEOUT:
                self.fail(errno.ETIMEDOUT)
        elif self.remote._error:
            self.fail(errno.ECONNRESET)
        else:
            self._heard_at = self._timeline.now

    async def _wait(self, waiters: list[Task], is_ready: object) -> None:
        def abort(raise_cancel: object) -> Abort:
            waiters.clear()
            return Abort.SUCCEEDED

        if is_ready or self._error or self._descriptor < 0:
            await trio.lowlevel.checkpoint()
        elif waiters:
            raise trio.BusyResourceError
        else:
            waiters.append(trio.lowlevel.current_task())
            await trio.lowlevel.wait_task_rescheduled(abort)
        if self._descriptor < 0:
            raise trio.ClosedResourceError

    def _wake_all(self) -> None:
        self._timeline.wake(self._readers)
        self._timeline.wake(self._writers)

    def _take(self, size: int) -> bytes:
        if not self._received and not self._has_received_end:
            raise os_error(self._error or errno.EAGAIN)
        data = bytes(self._received[:size])
        del self._received[:size]
        self.remote._resume()
        return data

    def _take_all(self) -> None:
        if self._received:
            self._take(len(self._received))

    def _delay_to(self, there: Machine) -> float:
        return LOCAL_DELAY if there is self._machine else self._machine.delay + there.delay

    def _resume(self) -> None:
        if not self._is_sending:
            self._transmit()

    def _transmit(self, waited: float = 0.0) -> None:
        """Send the next segment, or try again later if there is no path."""
        has_more = self._unsent or (self.did_shutdown_SHUT_WR and not self._has_sent_end)
        self._is_sending = bool(
            has_more and not self._error and len(self.remote._received) < WINDOW
        )
        if not self._is_sending:
            return
        if self._machine.reaches(self.remote._machine):
            self._send_segment()
        elif waited < USER_TIMEOUT:
            pause = min(waited + FIRST_RETRANSMISSION, USER_TIMEOUT - waited)
            self._timeline.call_at(self._timeline.now + pause, self._transmit, waited + pause)
        else:
            self.fail(errno.ETIMEDOUT)

    def _send_segment(self) -> None:
        timeline, here, there = self._timeline, self._machine, self.remote._machine
        data = bytes(self._unsent[: min(here.segment, there.segment)])
        del self._unsent[: len(data)]
        self._has_sent_end, sent_at = not data, timeline.now
        if there is not here:
            size = len(data) + HEADERS
            here.uplink_free_at = max(sent_at, here.uplink_free_at) + size / here.rate
            downlink = there.rate * there.downlink_factor
            there.downlink_free_at = max(sent_at, there.downlink_free_at) + size / downlink
            sent_at = max(here.uplink_free_at, there.downlink_free_at)
        delay = self._delay_to(there) * timeline.rng.uniform(1.0, 1.2)
        self._last_arrival = max(self._last_arrival, sent_at + delay)
        timeline.call_at(self._last_arrival, self.remote._arrive, data)
        timeline.call_at(sent_at, self._transmit)
        timeline.wake(self._writers)

    def _arrive(self, data: bytes) -> None:
        """Receive a segment; an empty one ends the stream."""
        now, remote = self._timeline.now, self.remote
        self._network.trace.update(struct.pack("dqq", now, self._descriptor, len(data)))
        if self._descriptor >= 0 and not self._error:
            self._received += data
            self._has_received_end = not data
            self._heard_at = remote._heard_at = now
            self._timeline.wake(self._readers)
        elif self._machine.reaches(remote._machine):
            reset_at = max(self._last_arrival, now + self._delay_to(remote._machine))
            self._timeline.call_at(reset_at, remote.fail, errno.ECONNRESET)
