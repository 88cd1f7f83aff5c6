"""The messages between the conductor and a node. ``at`` is a virtual time in seconds."""

import socket
import struct
from typing import Any

import msgspec

from p2pfl_torrent.core.decoding import prepared

Address = tuple[str, int]
FileId = tuple[int, int]  # device and inode

LENGTH = struct.Struct("!Q")
READ_BYTES = 1 << 16


def is_loopback(address: str) -> bool:
    """Return whether an IP address stands for the node that uses it."""
    return address.startswith("127.")


class Message(msgspec.Struct, tag=True, array_like=True, gc=False):
    """Something that happens at a virtual time."""

    at: float


class Listen(Message):
    """A node begins or ceases to accept connections on a port."""

    port: int
    is_open: bool


class Connect(Message):
    """A node dials an address. The connection's number is even, and unique in the fleet."""

    connection: int
    port: int
    target: Address


class Data(Message):
    """Bytes of a connection, sent or received. No bytes end that direction."""

    connection: int
    data: bytes


class Close(Message):
    """A node has closed its end of a connection."""

    connection: int


class RoundWork(Message):
    """A program has trained for a round.

    Attributes:
        steps: of its optimizers.
        cpu_seconds: real processor time of the program's thread for these steps.
        is_charged: whether any virtual time has passed for the training.
    """

    steps: int
    cpu_seconds: float
    is_charged: bool


class Accepted(Message):
    """A connection has arrived at a listening port."""

    connection: int
    port: int
    source: Address


class Opened(Message):
    """A dialled connection is established."""

    connection: int


class Failed(Message):
    """A connection is refused or broken, with this ``errno``."""

    connection: int
    error: int


class Credit(Message):
    """The link takes a connection's bytes up to this offset."""

    connection: int
    limit: int


class SetCores(Message):
    """Sets the number of the device's cores."""

    cores: float


class SetClockOffset(Message):
    """Sets the seconds by which the device's date is wrong."""

    seconds: float


class Terminate(Message):
    """The node's process gets SIGTERM."""


FromNode = Listen | Connect | Data | Close | RoundWork
ToNode = Accepted | Opened | Failed | Data | Credit | SetCores | SetClockOffset | Terminate


class Turn(msgspec.Struct, tag=True, array_like=True):
    """Lets a node run.

    Attributes:
        start: the time at which it continues.
        horizon: nothing but these messages will reach it before this time, unless it sends one.
    """

    start: float
    horizon: float
    messages: list[ToNode]


class Report(msgspec.Struct, tag=True, array_like=True):
    """Ends a node's turn.

    Attributes:
        due: the time at which it has something to do, unless a message arrives earlier.
        blocked: the connections that wait for credit.
        locks: the files that its program has locked.
        is_last: whether the process exits now, at the time ``due``.
    """

    due: float
    messages: list[FromNode]
    blocked: list[int]
    locks: list[FileId]
    is_last: bool = False


class Pause(msgspec.Struct, tag=True, array_like=True):
    """Interrupts a node's turn until ``Resume``. No virtual time passes.

    Attributes:
        is_alone: whether no other node may run when this one continues.
        locks: as in ``Report``.
    """

    is_alone: bool
    locks: list[FileId]


class Resume(msgspec.Struct, tag=True, array_like=True):
    """Lets a node continue its turn.

    Attributes:
        locks: the files that the programs of the other nodes have locked.
    """

    locks: list[FileId]


class NodeRequest(msgspec.Struct):
    """Asks the server for a node's process.

    Attributes:
        module, arguments, environment, log: as in ``ProcessSpec``.
        imports: further modules that the server should import for all nodes.
        is_member: false for the bootstrap node.
        process: a number that no other process of the fleet has.
        seed: of all its randomness.
        has_firewall: whether connections from outside are dropped or refused.
        delay: seconds of its link.
        step_time, round_time: seconds on one core.
        real_clock: further modules that get the real clock.
        will_be_killed: whether a fault is planned to kill it.
    """

    module: str
    arguments: list[str]
    environment: dict[str, str]
    log: str
    imports: list[str]
    is_member: bool
    process: int
    seed: str
    address: str
    has_firewall: bool
    delay: float
    cores: float
    step_time: float
    round_time: float
    real_clock: list[str]
    will_be_killed: bool


class Channel[Received]:
    """Sends objects over a socket, and receives objects of one type. The two ends take turns."""

    def __init__(self, end: socket.socket, received: Any) -> None:
        self.socket = end
        self._decode = msgspec.msgpack.Decoder(prepared(received)).decode
        self._encode = msgspec.msgpack.Encoder().encode
        self._buffer = bytearray()

    def send(self, value: object) -> None:
        """Send an object; OSError if the other end is gone."""
        data = self._encode(value)
        self.socket.sendall(LENGTH.pack(len(data)) + data)

    def receive(self) -> Received:
        """Wait for an object. After an exception in a signal's handler, call this again.

        Raises:
            OSError: the other end is gone, or the socket's time-out has passed.
        """
        buffer = self._buffer
        while (
            len(buffer) < LENGTH.size or len(buffer) < LENGTH.size + LENGTH.unpack_from(buffer)[0]
        ):
            if not (data := self.socket.recv(READ_BYTES)):
                raise ConnectionResetError("the other process has ended")
            buffer += data
        self._buffer = bytearray()
        received: Received = self._decode(memoryview(buffer)[LENGTH.size :])
        return received
