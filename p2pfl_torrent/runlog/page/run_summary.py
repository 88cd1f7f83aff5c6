"""The data of a run for its report; its size is limited however long the logs are."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.user_events import ChoiceMade, ChunkReceived, Participation, SlowTraining
from p2pfl_torrent.runlog import Sample
from p2pfl_torrent.runlog.fleet_files import FleetEvent, FleetFile, describe_simulated_time
from p2pfl_torrent.runlog.history.run_history import PeerHistory, RunHistory
from p2pfl_torrent.runlog.run_origin import RunOrigin

MAX_POINTS = 600  # most points of a series over time; a plot cannot show more
MAX_CHOICES = 2000  # of one peer, which makes about three in a round
MAX_WARNINGS = 100  # of one peer
MAX_ARRIVALS = 20_000  # most chunks of an exchange to keep for its plot

T = TypeVar("T")


class DownsampledSeries(Generic[T]):
    """A series that drops every second point whenever it becomes too long."""

    def __init__(self, max_points: int = MAX_POINTS) -> None:
        self._max_points = max_points
        self._step = 1
        self._num_added = 0
        self._points: list[T] = []
        self._last: T | None = None

    def add(self, point: T) -> None:
        """Append a point."""
        if self._num_added % self._step == 0:
            self._points.append(point)
            if len(self._points) > self._max_points:
                del self._points[1::2]
                self._step *= 2
        self._num_added += 1
        self._last = point

    def __iter__(self) -> Iterator[T]:
        """Yield the remaining points; the last one is always among them."""
        yield from self._points
        if self._last is not None and self._points[-1] is not self._last:
            yield self._last

    def __len__(self) -> int:
        return sum(1 for _ in self)


@dataclass(frozen=True, slots=True)
class PeerRound:
    """The course of one peer's round; times are in seconds since 1970.

    Attributes:
        training_started: start of its training; None if not known.
        exchange_started: start of its exchange.
        averaging_started: start of its averaging, or of a model's download before that.
        ended: when the aggregate was complete.
        all_announced: when all received updates had been announced, and the exchange had begun.
        all_published: when the last update that this peer waited for had been announced, or the
            wait for a late or absent site had ended.
        last_trainer: the site for which the peer has waited until then; empty if that is unknown.
        late_rate: bytes per second received after ``all_announced``.
        owner_rates: bytes per second at which the last and the incomplete updates arrived.
        seconds_allowed: seconds until the deadline; None if not known.
        transfer_seconds: how long the update of each of the report's owners took to arrive, from
            its announcement or the start of the exchange; -1 if none of its chunks did.
        awaited_seconds: how long the exchange could fetch each update that stayed incomplete.
    """

    training_started: float | None
    exchange_started: float
    averaging_started: float
    ended: float
    report: RoundReport
    all_announced: float = 0.0
    all_published: float = 0.0
    late_rate: float = 0.0
    seconds_allowed: float | None = None
    last_trainer: str = ""
    owner_rates: dict[str, float] = field(default_factory=dict)
    transfer_seconds: Sequence[float] = ()
    awaited_seconds: dict[str, float] = field(default_factory=dict)

    @property
    def phase_times(self) -> tuple[float, ...]:
        """The starts of training, waiting, exchange, a model's download and averaging; the end."""
        called = self.exchange_started
        closed = self.averaging_started
        began = called if self.training_started is None else self.training_started
        published = min(closed, max(called, self.all_published))
        downloaded = min(self.ended, closed + self.report.download_seconds)
        return began, called, published, closed, downloaded, self.ended

    @property
    def training_seconds(self) -> float:
        """The time from the start of its training to that of its exchange."""
        return self.exchange_started - self.phase_times[0]


@dataclass(frozen=True, slots=True)
class Received:
    """The bytes of chunks that a peer has received, and all its other bytes if its log has them."""

    chunks: int = 0
    other: int = 0


@dataclass
class PeerSummary(PeerHistory):
    """A peer with its traffic and the course of its rounds.

    Attributes:
        is_running: whether its log has no end, and is still being written.
        first_event: time of its first event; 0 if there is none.
        rounds: its rounds; of a repeated one, the last attempt.
        bytes_by_sender: bytes of chunks received, by sender.
        neighbours: the peers to which it had an edge.
        connect_seconds: seconds that it took to open each edge.
        samples: its samples; the counts continue after restarts.
        arrivals: the received chunks of one round, for the plot of arrivals.
        choices: the latest by which it has adapted rounds to the links.
        uplinks: the bit/s at which other members have received from it, by round.
        altered_blocks: number of altered blocks, by sender.
        warnings: the first message of each topic.
        participation: its last count of the rounds; None until it has ended its rounds.
        cut_chunks, timely_chunks: the number of chunks in updates that arrived only in part, and
            of those that did arrive. The key says whether they are in the more important half.
        holdups: the seconds for which it has waited for a PeerId in a state other than training.
        was_restarted: whether it has joined again after it had begun a round.
        first_training: when it began its first round; 0 if it never did.
        first_round: the number of that round.
        update_bytes: of the largest update that was announced to it.
        deadline: the longest time that a round was given, before any extension; 0 if unknown.
        peak_up, peak_down: its highest bytes per second over a part of a deadline.
        received, received_until: its bytes in the whole run, and until the end of each round.
    """

    is_running: bool = False
    first_event: float = 0.0
    rounds: dict[int, PeerRound] = field(default_factory=dict)
    bytes_by_sender: Counter[str] = field(default_factory=Counter)
    neighbours: set[str] = field(default_factory=set)
    connect_seconds: DownsampledSeries[float] = field(default_factory=DownsampledSeries)
    samples: DownsampledSeries[Sample] = field(default_factory=DownsampledSeries)
    arrivals: list[tuple[float, ChunkReceived]] = field(default_factory=list)
    choices: deque[ChoiceMade] = field(default_factory=lambda: deque(maxlen=MAX_CHOICES))
    uplinks: dict[int, float] = field(default_factory=dict)
    altered_blocks: Counter[str] = field(default_factory=Counter)
    warnings: dict[str, str] = field(default_factory=dict)
    participation: Participation | None = None
    slow_training: SlowTraining | None = None
    cut_chunks: Counter[bool] = field(default_factory=Counter)
    timely_chunks: Counter[bool] = field(default_factory=Counter)
    holdups: Counter[tuple[str, str]] = field(default_factory=Counter)
    was_restarted: bool = False
    first_training: float = 0.0
    first_round: int = 0
    update_bytes: int = 0
    deadline: float = 0.0
    peak_up: float = 0.0
    peak_down: float = 0.0
    received: Received = Received()
    received_until: dict[int, Received] = field(default_factory=dict)


class RunSummary(RunHistory[PeerSummary]):
    """A run with the data for its report.

    Attributes:
        fleet_events: the events of the fleet, in order.
        shown_scores: the scores that members have shown in sums, by round and PeerId.
        unreadable_lines: number of log lines that could not be read.
        is_running: whether the run has not ended yet.
        simulated_time: a sentence if the run was on virtual time; else "".
        training, congestion: as in ``FleetFile``.
        origin: what has made the run; None unless a testnet has recorded it.
    """

    def __init__(self, fleet: FleetFile, *, is_running: bool) -> None:
        super().__init__(fleet.name, fleet.topology, fleet.rounds, fleet.seats, PeerSummary)
        self.fleet_events: list[FleetEvent] = []
        self.shown_scores: dict[tuple[int, str], dict[str, float]] = {}
        self.unreadable_lines = 0
        self.is_running = is_running
        self.simulated_time = describe_simulated_time(fleet.settings)
        self.training = fleet.training
        self.congestion = fleet.congestion
        self.origin: RunOrigin | None = None

    @property
    def observer(self) -> PeerSummary | None:
        """The peer with the latest table of sites. A log without an end may be a killed peer's."""
        peers = (peer for peer in self.peers.values() if peer.sites.rows)
        return max(peers, key=lambda peer: peer.sites.time, default=None)

    @property
    def began(self) -> float:
        """Time of the first event."""
        times = [peer.first_event for peer in self.with_correct_clock() if peer.first_event]
        return min(times, default=0.0)

    @property
    def ended(self) -> float:
        """Time of the last event."""
        return max((peer.last_event for peer in self.with_correct_clock()), default=0.0)

    def with_correct_clock(self) -> list[PeerSummary]:
        """Return the peers whose logged times no fault has changed; if there are none, all."""
        peers = list(self.peers.values())
        if self.simulated_time and self.origin:  # older virtual runs have logged the wrong clocks
            return peers
        off = {name for each in self.faults if each.what == "clock_skew" for name in each.peers}
        return [peer for peer in peers if peer.label not in off] or peers

    def name_with_device(self, peer: str) -> str:
        """Return the name of a PeerId and, in a fleet, its device."""
        name = self.name_of(peer)
        device = self.seats[name].device if name in self.seats else ""
        return f"{name} ({device})" if device else name

    def rounds(self) -> list[tuple[int, dict[str, PeerRound]]]:
        """Return each round with its course at the peers that finished it, by label."""
        return [
            (number, {label: self.peers[label].rounds[number] for label in reports})
            for number, reports in self.reports()
        ]
