"""Keeps the nodes of a virtual fleet on one clock.

Nothing can reach a node sooner than the delay of its link after the earliest thing that any other
node may do. That time is its *horizon*. All nodes that have something to do before their horizon
run side by side, and their reports are handled in a fixed order. So neither the number of cores nor
the machine's load changes what happens.
"""

import hashlib
import math
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

from testnet.testnet_errors import TestnetError
from testnet.virtual.congestion import DEFAULT
from testnet.virtual.links import Agenda, Host
from testnet.virtual.messages import (
    Channel,
    Credit,
    Data,
    FileId,
    Pause,
    Report,
    Resume,
    RoundWork,
    ToNode,
    Turn,
)
from testnet.virtual.network import Network

SEGMENT_RECORD = struct.Struct("!dqq")


class NodeHangs(TestnetError):
    """A node has not ended its turn in time.

    Attributes:
        node: its name.
    """

    def __init__(self, node: str, message: str = "") -> None:
        super().__init__(message or f"{node} does not answer.")
        self.node = node


@dataclass(slots=True)
class WorkTotals:
    """The sums of all ``RoundWork`` of a fleet."""

    steps: int = 0
    cpu_seconds: float = 0.0
    rounds: int = 0
    uncharged_rounds: int = 0

    def add(self, work: RoundWork) -> None:
        """Count a program's round."""
        self.steps += work.steps
        self.cpu_seconds += work.cpu_seconds
        self.rounds += 1
        self.uncharged_rounds += not work.is_charged


class Seat:
    """A node's process as the conductor sees it.

    Attributes:
        due: the time of its next turn.
        blocked: its connections that wait for credit.
        locks: the files that its program has locked.
    """

    host: Host

    def __init__(self, channel: Channel[Report | Pause], now: float) -> None:
        self.channel = channel
        self.due = now
        self.inbox: list[ToNode] = []
        self.blocked: list[int] = []
        self.locks: list[FileId] = []
        self.is_frozen = False
        self.has_ended = False

    def send(self, message: Turn | Resume) -> None:
        """Let the node run; NodeHangs if it does not read the message in time."""
        try:
            self.channel.send(message)
        except TimeoutError:
            raise NodeHangs(self.host.name) from None
        except OSError:
            pass  # it has crashed, which the missing report will show

    def receive(self) -> Report | Pause:
        """Wait until the node stops running; NodeHangs if it does not in time."""
        try:
            answer = self.channel.receive()
            if isinstance(answer, Report) and answer.is_last:
                self.channel.socket.recv(1)  # returns when the process has its exit code
        except TimeoutError:
            raise NodeHangs(self.host.name) from None
        except OSError:
            answer = Report(self.due, [], [], [], is_last=True)
        self.locks = answer.locks
        return answer


class Conductor:
    """Runs nodes and their network.

    Args:
        on_end: called with the name of a node whose process ends by itself.
        congestion: the congestion control of all nodes.

    Attributes:
        now: the virtual time up to which all nodes have run.
        is_in_step: false if a turn was interrupted, after which no node can go on.
        trace: a hash of the time and size of every segment so far.
    """

    def __init__(self, seed: int, on_end: Callable[[str], None], congestion: str = DEFAULT) -> None:
        self._congestion = congestion
        self.now = 0.0
        self.network = Network(seed, Agenda())
        self.seats: dict[str, Seat] = {}
        self.work = WorkTotals()
        self.trace = hashlib.sha256()
        self.is_in_step = True
        self._on_end = on_end
        self._running: list[Seat] = []
        self._earliest = math.inf  # at which a node's next message can be in the network

    def add(self, name: str, address: str, end: socket.socket) -> Seat:
        """Add a process that starts now, and waits for its first turn at the other end."""
        seat = Seat(Channel(end, Report | Pause), self.now)
        seat.host = Host(
            name, address, lambda message: self.post(seat, message), congestion=self._congestion
        )
        self.network.add(seat.host)
        self.seats[name] = seat
        self._list_running()
        return seat

    def remove(self, seat: Seat, when: float) -> None:
        """Forget a process that has ended at a time, and close its connections."""
        seat.has_ended = True
        seat.inbox.clear()
        seat.locks.clear()
        seat.channel.socket.close()
        self._list_running()
        self.network.agenda.call_at(when + seat.host.delay, self.network.remove, seat.host)

    def set_frozen(self, seat: Seat, is_frozen: bool) -> None:
        """Stop giving a node turns, or give it turns again."""
        seat.is_frozen = is_frozen
        seat.due = max(seat.due, self.now)
        self._list_running()

    def post(self, seat: Seat, message: ToNode) -> None:
        """Deliver a message with a node's next turn."""
        if seat.has_ended:
            return
        seat.inbox.append(message)
        if isinstance(message, Data):
            record = SEGMENT_RECORD.pack(message.at, message.connection, len(message.data))
            self.trace.update(record)
        elif isinstance(message, Credit) and message.connection not in seat.blocked:
            return  # not worth a turn
        if message.at < seat.due:
            seat.due = message.at
            if not seat.is_frozen:
                self._earliest = min(self._earliest, seat.due + seat.host.delay)

    def run_until(self, until: float) -> None:
        """Run everything that happens before a virtual time.

        Raises:
            NodeHangs: a node has not ended its turn within the time-out of its socket.
        """
        self.is_in_step = False
        while turns := self._next_turns(until):
            for seat, horizon in turns:
                self._give_turn(seat, horizon)
            for seat, report in self._await_reports([seat for seat, _ in turns]).items():
                self._take_report(seat, report)
        self.now = until
        self.is_in_step = True

    def _list_running(self) -> None:
        seats = self.seats.values()
        self._running = [seat for seat in seats if not (seat.is_frozen or seat.has_ended)]

    def _next_turns(self, until: float) -> list[tuple[Seat, float]]:
        """Run the network as far as is safe, and return the nodes that can run, with horizons."""
        agenda = self.network.agenda
        running = self._running
        self._earliest = min([seat.due + seat.host.delay for seat in running], default=math.inf)
        while (when := agenda.next_time) <= self._earliest and when < until:
            agenda.call_next()
        first = second = agenda.next_time
        leader = None
        for seat in running:
            reach = seat.due + seat.host.delay
            if reach < first:
                second = first
                first = reach
                leader = seat
            elif reach < second:
                second = reach
        turns = []
        for seat in running:
            horizon = min(until, (second if seat is leader else first) + seat.host.delay)
            if seat.due < horizon:
                turns.append((seat, horizon))
        return turns

    def _give_turn(self, seat: Seat, horizon: float) -> None:
        seat.send(Turn(seat.due, horizon, seat.inbox))
        seat.inbox = []

    def _await_reports(self, seats: list[Seat]) -> dict[Seat, Report]:
        """Return the reports of these nodes in their order, and resume those that pause.

        Nodes that want to run alone come first, so that the rest of all turns runs side by side.
        """
        answers = {seat: seat.receive() for seat in seats}
        while paused := {seat: each for seat, each in answers.items() if isinstance(each, Pause)}:
            alone = [seat for seat, pause in paused.items() if pause.is_alone]
            resumed = alone[:1] or list(paused)
            for seat in resumed:
                others = (other for other in self.seats.values() if other is not seat)
                seat.send(Resume([file for other in others for file in other.locks]))
            for seat in resumed:
                answers[seat] = seat.receive()
        return cast("dict[Seat, Report]", answers)

    def _take_report(self, seat: Seat, report: Report) -> None:
        host = seat.host
        for message in report.messages:
            if isinstance(message, RoundWork):
                self.work.add(message)
            else:
                when = message.at + host.delay
                self.network.agenda.call_at(when, self.network.handle, host, message)
        seat.due = report.due
        seat.blocked = report.blocked
        if report.is_last:
            self.remove(seat, report.due)
            self._on_end(host.name)
