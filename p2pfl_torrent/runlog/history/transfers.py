"""The course of one peer's rounds: when it trained and waited, and which chunks it received."""

from array import array
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from p2pfl_torrent.core import user_events as events
from p2pfl_torrent.core.membership.site_table import FAULT_STATES, STARTING_STATES
from p2pfl_torrent.core.peer_statistics import SiteTable
from p2pfl_torrent.core.round_account import Outcome, RoundAccount
from p2pfl_torrent.core.round_report import RoundReport


@dataclass(frozen=True, slots=True)
class PeerRound:
    """The course of one peer's round; times are in seconds since 1970.

    Attributes:
        training_started: equal to ``exchange_started`` if it is not known.
        averaging_started: start of its averaging, or of a model's download before that.
        ended: when the aggregate was complete.
        all_announced: when all received updates had been announced, and the exchange had begun.
        all_published: when the last update that this peer waited for had been announced, or the
            wait for a late or absent site had ended.
        last_trainer: the site for which the peer has waited until then; empty if that is unknown.
        seconds_allowed: until the deadline; 0 if that is not known.
        transfer_seconds: how long the update of each of the report's owners took to arrive, from
            its announcement or the start of the exchange; -1 if none of its chunks did.
        awaited_seconds: how long the exchange could fetch each update that stayed incomplete.
    """

    training_started: float
    exchange_started: float
    averaging_started: float
    ended: float
    report: RoundReport
    all_announced: float = 0.0
    all_published: float = 0.0
    last_trainer: str = ""
    seconds_allowed: float = 0.0
    transfer_seconds: Sequence[float] = ()
    awaited_seconds: dict[str, float] = field(default_factory=dict)

    @property
    def phase_times(self) -> tuple[float, ...]:
        """The starts of training, waiting, exchange, a model's download and averaging; the end."""
        called = self.exchange_started
        closed = self.averaging_started
        published = min(closed, max(called, self.all_published))
        downloaded = min(self.ended, closed + self.report.download_seconds)
        return self.training_started, called, published, closed, downloaded, self.ended

    @property
    def phase_seconds(self) -> list[float]:
        """The duration of each of these five phases."""
        return [end - start for start, end in pairwise(self.phase_times)]

    @property
    def training_seconds(self) -> float:
        """The time from the start of its training to that of its exchange."""
        return self.exchange_started - self.training_started


@dataclass(slots=True)
class _OpenRound:
    """What is logged of a round that has no report yet.

    Attributes:
        began, closed: the start of its training and the end of its exchange; None if not known.
        published: when each owner's update was announced, before ``closed``.
        arrived: for each chunk, when it last arrived from each owner before ``closed``.
        ranks: of these chunks, by owner.
        last_awaited: the last sites whose training the table of sites has marked as awaited.
        holdups: the seconds for which it has marked a site in another state.
        held_until: when the last of these waits ended.
    """

    began: float | None = None
    closed: float | None = None
    seconds_allowed: float = 0.0
    published: dict[str, float] = field(default_factory=dict)
    arrived: defaultdict[int, dict[str, float]] = field(default_factory=lambda: defaultdict(dict))
    ranks: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    last_awaited: Sequence[str] = ()
    holdups: Counter[str] = field(default_factory=Counter)
    held_until: float = 0.0

    def gave_up(self, called: float, closed: float, *, has_leads: bool) -> float:
        """Return when the round stopped waiting for updates that were not announced.

        Leads stop first. Their averages, which are chunks from a single owner, then arrive after a
        pause.
        """
        if not has_leads:
            return closed
        singles = (t for each in self.arrived.values() if len(each) == 1 for t in each.values())
        pauses = pairwise(sorted([called, closed, *(t for t in singles if t > called)]))
        return max(pauses, key=lambda pause: pause[1] - pause[0])[1]

    def last_trainer(self, waits: Mapping[str, float], waited: float, joined: events.Joined) -> str:
        """Return ``PeerRound.last_trainer``, given the seconds of each wait and of all."""
        for site, seconds in self.holdups.most_common(1):
            if 2 * seconds > waited:
                return site
        longest = max(waits.values(), default=0.0)
        last: Sequence[str] = [site for site in waits if waits[site] == longest]
        has_countdown = joined.settings.keys() & {"bittorrent.timeout", "federate.quorum"}
        if "federate.secure_sums" in joined.settings and not has_countdown:  # all publish together
            last = self.last_awaited
        return last[0] if len(last) == 1 else ""

    def transfer_seconds(
        self, report: RoundReport, called: float, *, has_leads: bool
    ) -> Sequence[float]:
        """Return ``PeerRound.transfer_seconds``, as an array since long runs have millions."""
        ends: dict[str, float] = {}
        for by_owner in self.arrived.values():
            if len(by_owner) > 1 or not has_leads:  # an average had to wait for all updates
                ends.update((owner, t) for owner, t in by_owner.items() if t > ends.get(owner, 0))
        seconds = {
            owner: max(0.0, t - max(called, self.published.get(owner, called)))
            for owner, t in ends.items()
        }
        return array("f", (seconds.get(own.owner, -1.0) for own in report.owners))


class Transfers:
    """Follows the exchanges of one peer.

    Attributes:
        bytes_by_sender: of the chunks that it has received.
        newest_round: the latest round of which an update was announced to it.
        update_bytes: of the largest such update.
        deadline: the longest time that a round was given, before any extension; 0 if unknown.
        holdups: the seconds for which it has waited for a PeerId in a state other than training.
        cut_chunks, timely_chunks: the number of chunks in updates that arrived only in part, and
            of those that did arrive. The key says whether they are in the more important half.
    """

    def __init__(self) -> None:
        self.bytes_by_sender: defaultdict[str, int] = defaultdict(int)
        self.newest_round = 0
        self.update_bytes = 0
        self.deadline = 0.0
        self.holdups: Counter[tuple[str, str]] = Counter()
        self.cut_chunks: Counter[bool] = Counter()
        self.timely_chunks: Counter[bool] = Counter()
        self._open: defaultdict[int, _OpenRound] = defaultdict(_OpenRound)
        self._last_ranks: dict[int, Mapping[str, set[int]]] = {}  # of the last finished round

    def ranks_received(self, round: int) -> Mapping[str, set[int]]:
        """Return the ranks of the chunks of each announced update that have arrived in time.

        They are known for the open rounds, and for the last finished one.
        """
        if round in self._last_ranks or round not in self._open:
            return self._last_ranks.get(round, {})
        return self._open[round].ranks

    def begin(self, round: int, t: float) -> None:
        """Record the start of a round's training."""
        self._open[round].began = t

    def add_chunk(self, chunk: events.ChunkReceived, t: float) -> None:
        """Record that a chunk has arrived."""
        self.bytes_by_sender[chunk.source] += chunk.size
        if (opened := self._open[chunk.round]).closed is None:
            opened.ranks[chunk.owner].add(chunk.rank)
            opened.arrived[chunk.chunk][chunk.owner] = t

    def handle_event(self, event: events.PeerEvent, t: float) -> None:
        """Process an announcement, a deadline, or the end of an exchange."""
        match event:
            case events.ManifestSeen() if (opened := self._open[event.round]).closed is None:
                self.newest_round = max(self.newest_round, event.round)
                self.update_bytes = max(self.update_bytes, event.payload_bytes)
                opened.published[event.owner] = t
                opened.ranks.setdefault(event.owner, set())
            case events.DeadlineSet():
                self._open[event.round].seconds_allowed += event.in_seconds
                if event.why == "quorum":
                    self.deadline = max(self.deadline, event.in_seconds)
            case events.RoundClosed():
                self._open[event.round].closed = t

    def count_waits(self, table: SiteTable, since: float, t: float) -> None:
        """Attribute a span of time to the sites that a table marks as awaited."""
        if not (awaited := [row for row in table.rows if row.is_awaited]):
            return
        opened = self._open[table.round]
        if trainers := [row.peer for row in awaited if row.state == "training"]:
            opened.last_awaited = trainers
        seconds = max(0, round(t) - round(since))
        for row in awaited if table.rows[0].state != "training" else ():
            if row.state in FAULT_STATES | STARTING_STATES:
                self.holdups[row.peer, row.state] += seconds
                opened.holdups[row.peer] += seconds
                opened.held_until = t

    def finish(
        self, report: RoundReport, account: RoundAccount, joined: events.Joined, t: float
    ) -> PeerRound:
        """Return the course of a round whose report was logged at the time ``t``."""
        opened = self._open.pop(report.round, _OpenRound())
        for early in [number for number in self._open if number < report.round]:
            del self._open[early]  # has only late chunks of a finished round
        self._last_ranks = {report.round: opened.ranks}
        self._count_cut_chunks(report, opened.ranks)
        closed = opened.closed
        ended = t
        if closed is None:
            closed = t - report.aggregate_seconds - report.download_seconds
        elif report.aggregate_seconds:  # the report is logged only after the program's validation
            ended = min(t, closed + report.download_seconds + report.aggregate_seconds)
        called = ended - report.seconds
        has_leads = joined.mode == "reduce"
        too_late = account.awaited.keys()
        gave_up = opened.gave_up(called, closed, has_leads=has_leads)
        waits = dict.fromkeys(too_late, gave_up - called)
        for site in (account.counted | too_late).intersection(opened.published):
            waits[site] = max(0.0, opened.published[site] - called)
        all_published = max(opened.held_until, called + max(waits.values(), default=0.0))
        fetched = (account.sites(Outcome.IN_PART) | too_late).intersection(opened.published)
        return PeerRound(
            training_started=called if opened.began is None else min(opened.began, called),
            exchange_started=called,
            averaging_started=min(ended, max(called, closed)),
            ended=ended,
            report=report,
            all_announced=max([called, *opened.published.values()]),
            all_published=all_published,
            last_trainer=opened.last_trainer(waits, all_published - called, joined),
            seconds_allowed=opened.seconds_allowed,
            transfer_seconds=opened.transfer_seconds(report, called, has_leads=has_leads),
            awaited_seconds={
                site: closed - called - waits[site] for site in fetched - {report.peer}
            },
        )

    def _count_cut_chunks(self, report: RoundReport, ranks: Mapping[str, set[int]]) -> None:
        for own in report.owners:
            if own.status in ("partial", "dead") and own.owner != report.peer:
                middle = own.total // 2
                self.cut_chunks.update(rank >= middle for rank in range(own.total))
                self.timely_chunks.update(rank >= middle for rank in ranks.get(own.owner, ()))
