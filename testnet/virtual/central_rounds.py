"""Plays the uploads and downloads of a central server on the simulated links. Pure.

Each client keeps one TCP connection to the server. It trains as soon as it has the model, and
uploads the result. When all updates of a round have arrived, the server sends the average to all.
"""

import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from testnet.plans.plan import LinkShape
from testnet.virtual.congestion import DEFAULT, FIRST_WINDOW
from testnet.virtual.links import Agenda, Flow, Host
from testnet.virtual.messages import Credit, Data, ToNode


@dataclass(frozen=True, slots=True)
class Client:
    """A client's link, and the seconds for which it trains in each round."""

    link: LinkShape
    training: Sequence[float]


def play_rounds(
    server: LinkShape,
    clients: Sequence[Client],
    size: int,
    seed: int,
    *,
    sends_start: bool,
    congestion: str = DEFAULT,
) -> list[list[float]]:
    """Return when each client has each round's average, in seconds since the first began to train.

    Args:
        size: bytes of an update, and of a model.
        seed: decides which packets are lost.
        sends_start: whether the clients have to download the start weights.
        congestion: the congestion control of all; one of ``WINDOWS``.
    """
    arrivals = _Star(server, clients, size, seed, congestion).play(sends_start=sends_start)
    starts, *rounds = zip(*arrivals, strict=True)
    began = min(starts)
    return [[end - began for end in ends] for ends in rounds]


@dataclass(slots=True)
class _Transfers:
    """The models in one direction of a connection. All counts are bytes since its start."""

    flow: Flow
    on_arrival: Callable[[float], None]
    queued: int = 0
    written: int = 0
    received: int = 0
    credit: int = FIRST_WINDOW

    def write(self, now: float, more: int, credit: int) -> None:
        """Queue more bytes or raise the credit, and pass the link as much as it takes."""
        self.queued += more
        self.credit = max(self.credit, credit)
        if size := min(self.queued, self.credit) - self.written:
            self.written += size
            self.flow.write(now, bytes(size))


class _Star:
    def __init__(
        self, server: LinkShape, clients: Sequence[Client], size: int, seed: int, congestion: str
    ) -> None:
        self._congestion = congestion
        self._agenda = Agenda()
        self._clients = clients
        self._size = size
        self._chance = random.Random(seed)
        self._transfers: list[_Transfers] = []  # by the number in their flow's messages
        self._uploads: list[_Transfers] = []
        self._downloads: list[_Transfers] = []
        self._arrivals: list[list[float]] = [[] for _ in clients]
        self._updates = 0
        centre = self._host(server)
        for place, client in enumerate(clients):
            host = self._host(client.link)
            up = self._connect(host, centre, self._take_update)
            down = self._connect(centre, host, partial(self._take_model, place))
            up.flow.reverse = down.flow
            down.flow.reverse = up.flow
            self._uploads.append(up)
            self._downloads.append(down)

    def play(self, *, sends_start: bool) -> list[list[float]]:
        """Return for each client when it had the start weights and each average."""
        for download in self._downloads:
            if sends_start:
                self._send(0.0, download)
            else:
                download.on_arrival(0.0)
        while self._agenda.next_time < math.inf:
            self._agenda.call_next()
        return self._arrivals

    def _host(self, link: LinkShape) -> Host:
        host = Host("", "", self._deliver, congestion=self._congestion)
        host.shape(link)
        return host

    def _connect(
        self, source: Host, target: Host, on_arrival: Callable[[float], None]
    ) -> _Transfers:
        number = len(self._transfers)
        flow = Flow(self._agenda, number, number, source, target, self._chance, 0.0)
        self._transfers.append(_Transfers(flow, on_arrival))
        return self._transfers[number]

    def _send(self, when: float, transfers: _Transfers) -> None:
        self._agenda.call_at(when + transfers.flow.source.delay, transfers.write, self._size, 0)

    def _deliver(self, message: ToNode) -> None:
        assert isinstance(message, Credit | Data), "without faults, no connection fails"
        transfers = self._transfers[message.connection]
        if isinstance(message, Credit):
            when = message.at + transfers.flow.source.delay
            self._agenda.call_at(when, transfers.write, 0, message.limit)
            return
        transfers.received += len(message.data)
        if transfers.received == transfers.queued:
            self._agenda.call_at(message.at, transfers.on_arrival)

    def _take_model(self, place: int, now: float) -> None:
        training = self._clients[place].training
        rounds_done = len(self._arrivals[place])
        self._arrivals[place].append(now)
        if rounds_done < len(training):
            self._send(now + training[rounds_done], self._uploads[place])

    def _take_update(self, now: float) -> None:
        self._updates += 1
        if self._updates % len(self._clients) == 0:
            for download in self._downloads:
                self._send(now, download)
