"""Opens and breaks the connections between the hosts of a virtual fleet. Pure."""

import errno
import random
from collections.abc import Collection

from testnet.virtual.links import UNANSWERED_TIMEOUT, Agenda, Flow, Host
from testnet.virtual.messages import (
    Accepted,
    Close,
    Connect,
    Data,
    Failed,
    Listen,
    Opened,
    is_loopback,
)

SYN_PAUSES = (1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0)  # seconds between attempts, as on Linux


class Network:
    """All hosts of a fleet.

    Args:
        seed: decides which packets are lost.
        drops_silently: whether dialling across a partition times out, as behind a firewall.
            Otherwise it fails at once, as in namespaces.
    """

    def __init__(self, seed: int, agenda: Agenda, *, drops_silently: bool = False) -> None:
        self.agenda = agenda
        self._drops_silently = drops_silently
        self._seed = seed
        self._chance = random.Random(f"{seed} dialling")
        self._hosts: dict[str, Host] = {}  # by address
        self._dialling: set[int] = set()
        self._cut_at: dict[Flow, float] = {}

    def add(self, host: Host) -> None:
        """Give a host its address, which an ended process of the same node may have had."""
        self._hosts[host.address] = host

    def remove(self, now: float, host: Host) -> None:
        """Close the sockets of a process that has ended."""
        host.is_gone = True
        host.listening.clear()
        for flow in list(host.flows.values()):
            flow.close(now)

    def set_blocked(self, now: float, host: Host, others: Collection[str]) -> None:
        """Cut a host off from these nodes, and from no others. Its idle connections time out."""
        host.blocked = frozenset(others)
        for flow in host.flows.values():
            if flow.source.reaches(flow.target):
                self._cut_at.pop(flow, None)
                self._cut_at.pop(flow.reverse, None)
            elif flow not in self._cut_at:
                self._cut_at[flow] = now
                self.agenda.call_at(now + UNANSWERED_TIMEOUT, self._time_out, flow, now)

    def handle(self, now: float, host: Host, message: Listen | Connect | Data | Close) -> None:
        """Process a host's message, which has now reached the middle of the network."""
        if host.is_gone:
            return
        if isinstance(message, Data):
            if flow := host.flows.get(message.connection):
                flow.write(now, message.data)
        elif isinstance(message, Close):
            self._dialling.discard(message.connection)
            if flow := host.flows.get(message.connection):
                flow.close(now)
        elif isinstance(message, Connect):
            self._dialling.add(message.connection)
            self._dial(now, host, message, 0)
        elif message.is_open:
            host.listening.add(message.port)
        else:
            host.listening.discard(message.port)

    def _time_out(self, now: float, flow: Flow, cut_at: float) -> None:
        if self._cut_at.get(flow) == cut_at:
            del self._cut_at[flow]
            flow.fail(now, errno.ETIMEDOUT)
            flow.reverse.fail(now, errno.ETIMEDOUT)

    def _dial(self, now: float, source: Host, request: Connect, attempt: int) -> None:
        if source.is_gone or request.connection not in self._dialling:
            return
        address, port = request.target
        target = source if is_loopback(address) else self._hosts.get(address)
        if target is None or not (source.reaches(target) or self._drops_silently):
            self._refuse(now, source, request, errno.EHOSTUNREACH)
            return
        firewall = 0 if target is source else target.inbound
        is_lost = self._chance.random() >= (1 - source.path_loss(target)) ** 2  # or the answer is
        if attempt == len(SYN_PAUSES):
            self._refuse(now, source, request, errno.ETIMEDOUT)
        elif is_lost or firewall == errno.ETIMEDOUT or not source.reaches(target):
            self.agenda.call_at(now + SYN_PAUSES[attempt], self._dial, source, request, attempt + 1)
        elif firewall or port not in target.listening:
            self._refuse(now + 2 * target.delay, source, request, errno.ECONNREFUSED)
        else:
            self._open(now, source, target, request)

    def _refuse(self, when: float, source: Host, request: Connect, error: int) -> None:
        self._dialling.discard(request.connection)
        source.post(Failed(when + source.delay, request.connection, error))

    def _open(self, now: float, source: Host, target: Host, request: Connect) -> None:
        """Create both flows. The listening end has the next number, as a host may dial itself."""
        dialling = request.connection
        listening = dialling + 1
        self._dialling.discard(dialling)
        opened = now + 2 * target.delay + source.delay
        accepted = opened + source.delay + target.delay
        chance = random.Random(f"{self._seed} {dialling}")
        there = Flow(self.agenda, dialling, listening, source, target, chance, accepted)
        back = Flow(self.agenda, listening, dialling, target, source, chance, opened)
        there.reverse = back
        back.reverse = there
        source.flows[dialling] = there
        target.flows[listening] = back
        source.post(Opened(opened, dialling))
        address, port = request.target
        origin = (address if is_loopback(address) else source.address, request.port)
        target.post(Accepted(accepted, listening, port, origin))
