"""Connects the sockets and links of ``testnet.virtual`` within one process, on a ``Timeline``."""

import errno
import hashlib
import socket
import struct

import trio

from testnet.virtual import network as fleet
from testnet.virtual.links import Host
from testnet.virtual.messages import Address, Data, FromNode, ToNode
from testnet.virtual.node.sockets import BaseSocket, PairSocket, Sockets, TcpSocket
from tests.virtual.timeline import PROCESS, Process, Timeline


class Machine:
    """A computer and its link. It runs one process at a time.

    Args:
        rate: bytes per second of its uplink.
        delay: seconds from the machine to the middle of the network.
        is_hidden: whether a firewall drops connection attempts from outside.
        downlink_factor: how many times as fast as the uplink its downlink is.

    Attributes:
        writes, bytes_written: of all its sockets so far.
        blocked: as in ``Carrier``, which it is for its sockets.
    """

    sockets: Sockets

    def __init__(
        self,
        ip: str,
        rate: float,
        delay: float,
        is_hidden: bool = False,
        downlink_factor: float = 1.0,
    ) -> None:
        self.ip = ip
        self.host = Host(ip, ip, self._post, errno.ETIMEDOUT if is_hidden else 0, delay)
        self.downlink_factor = downlink_factor
        self.rate = rate
        self.writes = 0
        self.bytes_written = 0
        self.blocked: set[int] = set()
        self._is_online = True

    @property
    def rate(self) -> float:
        return self.host.up.rate

    @rate.setter
    def rate(self, rate: float) -> None:
        self.host.up.rate = rate
        self.host.down.rate = rate * self.downlink_factor

    @property
    def is_online(self) -> bool:
        """False during an outage, which drops all packets to and from it."""
        return self._is_online

    @is_online.setter
    def is_online(self, is_online: bool) -> None:
        self._is_online = is_online
        self._network.cut_paths()

    @property
    def now(self) -> float:
        return self._network.timeline.now

    def connect(self, network: Network, number: int) -> None:
        """Create its sockets, given a number that no other machine has."""
        self._network = network
        self.sockets = Sockets(self, self.ip, number, current_run=lambda: network.timeline)

    def send(self, message: FromNode) -> None:
        """Carry a socket's message to the middle of the network."""
        if isinstance(message, Data) and message.data:
            self.writes += 1
            self.bytes_written += len(message.data)
        links = self._network.links
        links.agenda.call_at(message.at + self.host.delay, links.handle, self.host, message)

    def _post(self, message: ToNode) -> None:
        if isinstance(message, Data):
            segment = struct.pack("dqq", message.at, message.connection, len(message.data))
            self._network.trace.update(segment)
        self._network.timeline.call_at(message.at, self.sockets.deliver, message)


class Network(trio.abc.SocketFactory):
    """All machines. A task uses the sockets of the machine on which its process runs.

    Attributes:
        trace: a hash of the time and size of every segment so far.
    """

    def __init__(self, timeline: Timeline) -> None:
        self.timeline = timeline
        self.links = fleet.Network(0, timeline.agenda, drops_silently=True)
        self.machines: dict[str, Machine] = {}
        self.trace = hashlib.sha256()
        self._blocked_paths: set[tuple[str, str]] = set()

    def add(self, machine: Machine) -> Machine:
        machine.connect(self, len(self.machines))
        self.machines[machine.ip] = machine
        self.links.add(machine.host)
        self.cut_paths()
        return machine

    # --- sockets -----------------------------------------------------------------------------

    @property
    def _sockets(self) -> Sockets:
        return self.machines[PROCESS.get().ip].sockets

    def socket(self, family=socket.AF_INET, kind=socket.SOCK_STREAM, proto=0) -> TcpSocket:
        return self._sockets.socket(family, kind, proto)

    def create_server(self, address: Address) -> TcpSocket:
        server = self.socket()
        server.bind_nowait(address)
        server.listen()
        return server

    def socket_pair(self) -> tuple[PairSocket, PairSocket]:
        return self._sockets.pair()

    def find(self, descriptor: int) -> BaseSocket:
        return self._sockets.find(descriptor)

    # --- faults ------------------------------------------------------------------------------

    def kill(self, process: Process, *, is_silent: bool = False) -> None:
        """End a process and close its sockets; after a power cut, nobody is notified."""
        process.is_frozen = True
        machine = self.machines[process.ip]
        if is_silent:
            for flow in list(machine.host.flows.values()):
                flow.fail(self.timeline.now, errno.ECONNABORTED)
        for each in list(machine.sockets.by_descriptor.values()):
            each.close()

    def set_blocked(self, one: Machine, other: Machine, is_blocked: bool) -> None:
        """Begin or cease to drop all packets between two machines."""
        if is_blocked:
            self._blocked_paths.add((one.ip, other.ip))
        else:
            self._blocked_paths.discard((one.ip, other.ip))
        self.cut_paths()

    def cut_paths(self) -> None:
        """Apply the outages and the blocked paths to the links."""
        for ip, machine in self.machines.items():
            others = self.machines.keys() - {ip}
            if machine.is_online:
                others = {other for other in others if (ip, other) in self._blocked_paths}
            if others != machine.host.blocked:
                self.links.set_blocked(self.timeline.now, machine.host, others)
