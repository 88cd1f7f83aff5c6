"""One peer of a run: what it does now, and its rounds so far."""

from collections import Counter
from dataclasses import dataclass, field, replace
from functools import cache

from p2pfl_torrent.core import user_events as events
from p2pfl_torrent.core.peer_statistics import PeerStatistics, SiteTable, UpdateProgress
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round_account import OwnerReport
from p2pfl_torrent.core.round_report import TAKEN, RoundReport, account_of, model_round
from p2pfl_torrent.runlog.history.event_text import why_left
from p2pfl_torrent.runlog.history.fleet import FleetPeer
from p2pfl_torrent.runlog.history.round_history import has_scores
from p2pfl_torrent.runlog.history.traffic import Traffic
from p2pfl_torrent.runlog.history.transfers import PeerRound, Transfers

MAX_WARNINGS = 100  # of one peer
PARTIAL_MODES = ("independent", "neighbour", "fragment")
"""The modes in which each peer has a model of its own."""

LOST_PHASES = ("failed", "killed", "gone", "silent")
"""Phases of peers that ended unexpectedly. A silent one may yet write again."""


@dataclass(eq=False)
class PeerHistory:
    """A peer, from its events, statistics and samples.

    Attributes:
        label: its name.
        seat: its device and its run directory.
        peer: its PeerId; empty until it has joined.
        ids: its PeerIds, numbered from 1; without a state directory, each start has another.
        joined: its latest such event, with its mode and settings.
        sites: its latest table of all sites.
        snapshot: its latest statistics.
        phase: one of ``PeerStatistics.phase`` or ``LOST_PHASES``, or "starting" or "left".
        round, first_round: the last and the first round that it began.
        logged_round: the last by its events alone, which may be read after its statistics.
        closed_round: the last round whose exchange it has ended; the average may still be missing.
        batches: the batches done and planned in this round; None unless its program reports them.
        loss: the latest of its training.
        exchange_share: the highest ``PeerStatistics.exchange_share`` of the current round. That
            falls when a peer decides to fetch more, and a bar must not.
        is_downloading: whether it has begun to download the others' model in this round.
        reports, rounds: its last report of each round, and the course of that round.
        held, carried: by round, as in ``RoundHistory``. A common model that it has downloaded
            belongs to the round that has produced it, and not to the round that it has missed.
        final: its last round with the model, the scores and the time of its second report, if it
            took the others' model when it left.
        last_report, last_scored: the latest of all its reports, and of those that have scores.
        has_old_scores: whether it was started again since ``last_scored``.
        joining_rounds: the first round that it has finished after each start.
        is_joining: whether it has yet to finish that round.
        was_restarted: whether it has joined again after it had begun a round.
        ending: the ``SiteRow.state`` with which its log has ended; empty while it may run.
        stopped: the result of ``why_left`` for that end.
        problem: the error, if the phase is "failed".
        first_event, first_training, last_event: times; 0 if they are unknown.
        warnings: the first message of each topic.
        altered_blocks: the number of blocks with a wrong hash, by sender.
        lossy_reasons: why it has averaged layers as a lead, by round.
        uplink: the most bytes per second at which others have received from it; 0 if unknown.
    """

    label: str
    seat: FleetPeer
    peer: str = ""
    ids: dict[str, int] = field(default_factory=dict)
    joined: events.Joined = events.Joined("", PeerId(""), 0, 0)  # noqa: RUF009 - it is frozen
    sites: SiteTable = field(default_factory=SiteTable)
    snapshot: PeerStatistics | None = None
    phase: str = "starting"
    round: int = 0
    first_round: int = 0
    logged_round: int = 0
    closed_round: int = 0
    batches: tuple[int, int] | None = None
    loss: float | None = None
    exchange_share: float = 0.0
    is_downloading: bool = False
    reports: dict[int, RoundReport] = field(default_factory=dict)
    rounds: dict[int, PeerRound] = field(default_factory=dict)
    held: dict[int, PeerRound] = field(default_factory=dict)
    carried: dict[int, RoundReport] = field(default_factory=dict)
    final: PeerRound | None = None
    last_report: RoundReport | None = None
    last_scored: RoundReport | None = None
    has_old_scores: bool = False
    joining_rounds: set[int] = field(default_factory=set)
    is_joining: bool = False
    was_restarted: bool = False
    ending: str = ""
    stopped: str = ""
    problem: str = ""
    first_event: float = 0.0
    first_training: float = 0.0
    last_event: float = 0.0
    transfers: Transfers = field(default_factory=Transfers)
    traffic: Traffic = field(default_factory=Traffic)
    warnings: dict[str, str] = field(default_factory=dict)
    altered_blocks: Counter[str] = field(default_factory=Counter)
    lossy_reasons: dict[int, str] = field(default_factory=dict)
    uplink: int = 0
    participation: events.Participation | None = None
    slow_training: events.SlowTraining | None = None
    _waits_counted_until: float = 0.0
    _sent_before_restart: int = 0
    _received_before_restart: int = 0

    @property
    def model_round(self) -> int:
        """The last round that it has finished or skipped; 0 if there is none."""
        return model_round(self.last_report) if self.last_report else 0

    @property
    def shown_round(self) -> int:
        """The round that it is in or, if that is later, whose model it has."""
        return max(self.round, self.model_round)

    @property
    def bytes_sent(self) -> int:
        """Its bytes of chunks. Samples and statistics also have those between rounds."""
        listed = sum(report.bytes_uploaded for report in self.reports.values())
        seen = self._sent_before_restart + self.snapshot.bytes_up if self.snapshot else 0
        return max(listed, seen, self.traffic.total.bytes_up)

    @property
    def bytes_received(self) -> int:
        """Likewise, those that it has received."""
        listed = sum(each.bytes_payload + each.bytes_duplicate for each in self.reports.values())
        seen = self._received_before_restart + self.snapshot.bytes_down if self.snapshot else 0
        return max(listed, seen, self.traffic.total.bytes_down)

    @property
    def bytes_unused(self) -> int:
        """Likewise, those that it has received twice or too late."""
        listed = sum(report.bytes_duplicate for report in self.reports.values())
        return max(listed, self.traffic.total.duplicate_down)

    @property
    def is_lost(self) -> bool:
        """Whether it ended unexpectedly."""
        return self.phase in LOST_PHASES

    @property
    def has_ended(self) -> bool:
        """Whether it no longer runs."""
        return self.phase == "left" or self.is_lost

    @property
    def is_unfinished(self) -> bool:
        """Whether it has ended before the end of the run."""
        return self.has_ended and self.shown_phase != "left"

    @property
    def shown_phase(self) -> str:
        """Its phase, or a more exact word.

        That is "downloading" a model, "waiting" for members that train, "stopped" by an error or a
        signal, or "left early" because its program has ended its loop.
        """
        if self.phase == "left":
            if self.ending in ("stopped", "failed"):
                return "stopped"
            return "left early" if self.ending == "left" else "left"
        if self.is_downloading and self.phase in ("exchanging", "aggregating"):
            return "downloading"
        # A wait for members, or for the partners of a secure sum, comes before the exchange.
        if self.phase in ("joining", "training") and self.sites.round == self.round:
            if any(own.state == "waiting" for own in self.sites.rows[:1]):
                return "waiting"
        is_waiting = self.phase == "exchanging" and self.snapshot and self.snapshot.is_waiting
        return "waiting" if is_waiting else self.phase

    @property
    def other_updates(self) -> list[UpdateProgress]:
        """The progress of other peers' updates, without its own, which is always complete."""
        updates = self.snapshot.progress if self.snapshot else ()
        return [update for update in updates if update.owner != self.peer]

    def has_closed(self, round: int) -> bool:
        """Whether it has gone beyond a round. A round without partners may stay open."""
        return self.last_report is not None and self.last_report.next_round > round

    def handle_event(self, event: events.PeerEvent, t: float) -> None:
        """Process an event that it has logged at the time ``t``."""
        self.first_event = self.first_event or t
        self.last_event = max(self.last_event, t)
        match event:
            case events.ChunkReceived():  # first, since most events are of this type
                self.transfers.add_chunk(event, t)
            case events.ManifestSeen() | events.DeadlineSet():
                self.transfers.handle_event(event, t)
            case events.Joined():
                self._start(event.peer, t)
                self.peer = event.peer
                self.joined = event
                self.was_restarted = self.round > 0
                self.has_old_scores = self.is_joining = True
            case events.SitesChanged():
                self._update_table(event.table, t)
            case events.RoundStarted():
                self.phase = "training"
                self.round = self.logged_round = event.round
                self.batches = None
                self.is_downloading = False
                self.first_round = self.first_round or event.round
                self.first_training = self.first_training or t
                self.transfers.begin(event.round, t)
            case events.TrainingProgress():
                # Round 1 starts while the peer still connects, so a virtual peer also logs this.
                if (event.round, event.done, self.batches) == (1, 0, None):
                    self.first_training = t
                    self.transfers.begin(1, t)
                self.batches = event.done, event.total
                self.loss = self.loss if event.loss is None else event.loss
            case events.StateProgress():
                self.is_downloading = event.done < event.total
            case events.RoundClosed():
                self.phase = "aggregating"
                self.closed_round = event.round
                self._count_waits(t)
                self.transfers.handle_event(event, t)
            case events.RoundFinished():
                self._finish(event.report, t)
            case events.Left():
                self._leave(event, t)
            case events.WarningIssued() if len(self.warnings) < MAX_WARNINGS:
                self.warnings.setdefault(event.topic, event.message)
            case events.BlockRefused():
                self.altered_blocks[event.sender] += 1
            case events.ChoiceMade(subject="averages") if "layer" in event.choice:
                self.lossy_reasons[event.round] = event.reason
            case events.LinksObserved():
                self.uplink = max(self.uplink, event.uplink)
            case events.Participation():
                self.participation = event
            case events.SlowTraining():
                self.slow_training = event

    def update_statistics(self, snapshot: PeerStatistics) -> None:
        """Process new statistics."""
        last = self.snapshot
        if last and snapshot.bytes_up + snapshot.bytes_down < last.bytes_up + last.bytes_down:
            self._sent_before_restart += last.bytes_up
            self._received_before_restart += last.bytes_down
        has_collected = last is not None and last.round == snapshot.round and last.bytes_to_collect
        before = self.exchange_share if has_collected else 0.0
        self.exchange_share = max(before, snapshot.exchange_share)
        self.snapshot = snapshot
        if self.phase in ("left", "failed"):
            return
        self.peer = snapshot.peer if snapshot.swarm else self.peer  # it has none during ``agree``
        self.last_event = max(self.last_event, snapshot.sites.time)
        if snapshot.sites.time >= self.sites.time:
            self._count_waits(snapshot.sites.time)
            self.sites = snapshot.sites
        self.ending = ""
        self.phase = snapshot.phase
        if (round := min(snapshot.round, snapshot.total_rounds)) > self.round:
            self.round = round
            self.batches = None

    def _start(self, peer: str, t: float) -> None:
        self.ids.setdefault(peer, len(self.ids) + 1)
        self.phase = "joining"
        self.ending = self.stopped = ""
        self._waits_counted_until = t  # it has waited for nobody while it was down

    def _update_table(self, changed: SiteTable, t: float) -> None:
        agrees = any((row.peer, row.state) == (changed.peer, "agreeing") for row in changed.rows)
        if agrees or self.phase in ("starting", "left") or changed.peer not in self.ids:
            self._start(changed.peer, t)
        self._count_waits(t)
        before = self.sites.rows if self.sites.peer == changed.peer else ()
        rows = {row.peer: row for row in (*before, *changed.rows)}
        self.sites = replace(changed, rows=tuple(rows.values()))

    def _count_waits(self, t: float) -> None:
        if not self.ending:
            self.transfers.count_waits(self.sites, self._waits_counted_until, t)
        self._waits_counted_until = max(self._waits_counted_until, t)

    def _finish(self, report: RoundReport, t: float) -> None:
        owners = tuple(map(_shared, report.owners))
        report = replace(report, owners=owners, peer=report.peer or self.peer)
        number = report.round
        earlier = self.reports.get(number)
        self.last_report = report
        self.loss = report.metrics.get("loss", self.loss)
        if has_scores(report):
            self.last_scored = report
            self.has_old_scores = False
        if (
            earlier
            and earlier.seconds == report.seconds
            and earlier.model_hash != report.model_hash
        ):
            self.final = replace(self.rounds[number], report=report, ended=t)
            return
        self.final = None  # the run may have been given more rounds
        self.reports[number] = report
        self.rounds[number] = self.transfers.finish(report, account_of(report), self.joined, t)
        if self.joined.mode in PARTIAL_MODES:
            self.held[number] = self.rounds[number]
            skipped = range(number if report.closed_by == TAKEN else number + 1, report.next_round)
            self.carried.update(dict.fromkeys(skipped, self.last_scored or report))
        else:
            self.held[model_round(report)] = self.rounds[number]
        if self.is_joining:
            self.is_joining = False
            self.joining_rounds.add(number)

    def _leave(self, event: events.Left, t: float) -> None:
        self._count_waits(t)
        self.phase = "left"
        self.stopped = why_left(event)
        self.ending = "failed" if event.error else "stopped"
        if event.reason == "finished":  # and it has left early if a further round has begun
            reached = self.last_report.next_round if self.last_report else 0
            self.ending = "finished" if max(reached, self.sites.round) > self.round else "left"


@cache
def _shared(own: OwnerReport) -> OwnerReport:
    """Return the first equal object: most peers report the same, and long runs have millions."""
    return own
