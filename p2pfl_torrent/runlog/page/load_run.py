"""Reads the run directory of a peer, a fleet or a demo into a summary."""

from __future__ import annotations

import time
from array import array
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from p2pfl_torrent.core import user_events as events
from p2pfl_torrent.core.round_account import Outcome
from p2pfl_torrent.core.round_report import RoundReport, account_of
from p2pfl_torrent.core.site_table import FAULT_STATES, STARTING_STATES
from p2pfl_torrent.runlog import RunLogError, Sample, read_events, read_samples, read_statistics
from p2pfl_torrent.runlog.fleet_files import (
    FAULTS,
    FLEET,
    FLEET_EVENTS_FILE,
    SILENCE,
    UNREADABLE_EVENT,
    FleetEventTail,
    NoRunError,
    launcher_pid,
    read_run,
)
from p2pfl_torrent.runlog.page.run_figures import count_received, measure_peak_rates
from p2pfl_torrent.runlog.page.run_summary import (
    MAX_ARRIVALS,
    MAX_WARNINGS,
    PeerRound,
    PeerSummary,
    RunSummary,
)
from p2pfl_torrent.runlog.run_origin import read_origin


def load_run(directory: Path) -> RunSummary:
    """Read a run directory; the run may have ended, been killed or still be running.

    Raises:
        NoRunError: there are no logs in it.
        RunLogError: a file cannot be read, or has a newer format.
    """
    now = time.time()  # long logs take a while to read
    run = RunSummary(read_run(directory), is_running=launcher_pid(directory) is not None)
    run.origin = read_origin(directory)
    logs = [FleetEventTail(directory / name) for name in (FLEET_EVENTS_FILE, FAULTS)]
    for event in sorted((event for log in logs for event in log.poll()), key=lambda each: each.t):
        if event.what == UNREADABLE_EVENT:
            run.unreadable_lines += 1
        else:
            run.fleet_events.append(event)
            run.handle_fault(event)
    errors: list[RunLogError] = []
    for label, peer in run.peers.items():
        run_dir = directory / run.seats[label].run_dir
        reader = _PeerLogReader(run, peer)
        for logged in read_events(run_dir, errors.append):
            reader.handle_event(logged.t, logged.event)
            if isinstance(shown := logged.event, events.ScoresShown):
                run.shown_scores.setdefault((shown.round, shown.member), {}).update(shown.scores)
        with suppress(RunLogError):  # the events alone give a page
            snapshot = None if peer.ending else read_statistics(run_dir)
            if snapshot is not None and snapshot.sites.time > peer.sites.time:
                reader.count_waits(snapshot.sites.time)
                peer.sites = snapshot.sites
                peer.last_event = max(peer.last_event, snapshot.sites.time)
        samples = list(_accumulate_counts(read_samples(run_dir, errors.append)))
        count_received(peer, samples)
        measure_peak_rates(peer, samples)
        for sample in samples:
            peer.samples.add(sample)
    run.unreadable_lines += len(errors)
    if not any(peer.last_event for peer in run.peers.values()):
        raise NoRunError(
            f"{directory} has no events yet, so there is nothing to report: try again later."
        )
    furthest = run.last_report.next_round if run.last_report else 1
    for peer in run.peers.values():
        peer.is_running = peer.last_event > now - SILENCE and not run.is_lost(peer)
        if (directory / FLEET).exists():  # its launcher also knows that a frozen peer runs
            peer.is_running = run.is_running and peer.label not in run.down
        peer.is_running &= not peer.stopped
        # Its log says "finished". A restarted peer may have come back only for the final model.
        if peer.ending == "left" and 0 < peer.round < furthest and not peer.was_restarted:
            peer.stopped = "its training ended before that of the others"
    if run.lacks_logs and run.observer is not None:
        run.name = run.observer.sites.name or run.name
    return run


def _accumulate_counts(samples: Iterable[Sample]) -> Iterator[Sample]:
    """Add up counts over restarts, as a restarted peer counts from 0 again."""
    counts = (
        "bytes_down",
        "bytes_up",
        "control_down",
        "control_up",
        "relayed_down",
        "duplicate_down",
        "traffic_down",
        "traffic_up",
        "cpu_seconds",
        "missed",
    )
    base: dict[str, Any] = {}  # the counts before the last restart
    before: Sample | None = None

    def accumulated(sample: Sample) -> Sample:
        return replace(sample, **{name: getattr(sample, name) + base[name] for name in base})

    for sample in samples:
        if before is not None and (
            sample.cpu_seconds < before.cpu_seconds
            or sample.traffic_up.total < before.traffic_up.total
        ):
            last = accumulated(before)
            base = {name: getattr(last, name) for name in counts}
        before = sample
        yield accumulated(sample)


@dataclass(slots=True)
class _UnfinishedRound:
    """The logged data of an unfinished round.

    Attributes:
        began: start of its training; None if not known.
        closed: end of its exchange; None until then.
        announced: when the last update before ``closed`` was announced.
        published: when each owner's update was announced.
        last_owner: owner of the last chunk that arrived before ``closed``.
        late_bytes: bytes that arrived between ``announced`` and ``closed``.
        owner_bytes: bytes of each owner's update that arrived before ``closed``.
        seconds_allowed: seconds until the deadline; None before it was set.
        arrivals: the received chunks with their times.
        arrived: for each chunk, when it last arrived from each owner before ``closed``.
        ranks: of the chunks of each owner that arrived before ``closed``.
        last_awaited: the last sites whose training the table of sites has marked as awaited.
        holdups: the seconds for which it has marked a site in another state.
        held_until: when the last of these waits ended.
    """

    began: float | None = None
    closed: float | None = None
    announced: float = 0.0
    published: dict[str, float] = field(default_factory=dict)
    last_owner: str = ""
    late_bytes: int = 0
    owner_bytes: Counter[str] = field(default_factory=Counter)
    seconds_allowed: float | None = None
    arrivals: list[tuple[float, events.ChunkReceived]] = field(default_factory=list)
    arrived: dict[int, dict[str, float]] = field(default_factory=dict)
    ranks: dict[str, set[int]] = field(default_factory=dict)
    last_awaited: Sequence[str] = ()
    holdups: Counter[str] = field(default_factory=Counter)
    held_until: float = 0.0

    def gave_up(self, called: float, closed: float, mode: str) -> float:
        """Return when the round stopped waiting for updates that were not announced.

        In ``reduce`` the leads stop first. Their averages, which are chunks from a single owner,
        then arrive after a pause.
        """
        if mode != "reduce":
            return closed
        singles = (t for each in self.arrived.values() if len(each) == 1 for t in each.values())
        pauses = pairwise(sorted([called, closed, *(t for t in singles if t > called)]))
        return max(pauses, key=lambda pause: pause[1] - pause[0])[1]

    def last_trainer(self, waits: Mapping[str, float], peer: PeerSummary, waited: float) -> str:
        """Return ``PeerRound.last_trainer``, given the seconds of each wait and of all."""
        for site, seconds in self.holdups.most_common(1):
            if 2 * seconds > waited:
                return site
        longest = max(waits.values(), default=0.0)
        last: Sequence[str] = [site for site in waits if waits[site] == longest]
        has_countdown = peer.settings.keys() & {"bittorrent.timeout", "federate.quorum"}
        if "federate.secure_sums" in peer.settings and not has_countdown:  # all publish together
            last = self.last_awaited
        return last[0] if len(last) == 1 else ""

    def transfer_seconds(self, report: RoundReport, called: float, mode: str) -> Sequence[float]:
        """Return ``PeerRound.transfer_seconds``, as an array since long runs have millions."""
        seconds: dict[str, float] = {}
        for by_owner in self.arrived.values():
            if mode == "reduce" and len(by_owner) == 1:
                continue  # an average, which had to wait for all updates
            for owner, t in by_owner.items():
                began = max(called, self.published.get(owner, called))
                seconds[owner] = max(seconds.get(owner, 0.0), t - began)
        return array("f", (seconds.get(own.owner, -1.0) for own in report.owners))


def _begins_agreement(event: events.PeerEvent) -> bool:
    """Whether an event is the first table that a call of ``agree`` has logged."""
    return isinstance(event, events.SitesChanged) and any(
        (row.peer, row.state) == (event.table.peer, "agreeing") for row in event.table.rows
    )


class _PeerLogReader:
    """Collects the data of one peer from its events."""

    def __init__(self, run: RunSummary, peer: PeerSummary) -> None:
        self._run = run
        self._peer = peer
        self._unfinished: defaultdict[int, _UnfinishedRound] = defaultdict(_UnfinishedRound)
        self._has_trained = False
        self._counted_until = 0.0
        self._plotted_report: RoundReport | None = None

    def handle_event(self, t: float, event: events.PeerEvent) -> None:
        """Process an event."""
        peer = self._peer
        peer.first_event = peer.first_event or t
        if isinstance(event, events.Joined) or _begins_agreement(event):
            self._counted_until = t  # the peer has waited for nobody while it was down
        elif isinstance(event, (events.SitesChanged, events.RoundClosed, events.Left)):
            self.count_waits(t)
        self._run.record_event(peer, event, t)
        match event:
            case events.ChunkReceived():
                self._take_chunk(t, event)
            case events.RoundStarted():
                self._unfinished[event.round].began = t
                peer.first_training = peer.first_training or t
                peer.first_round = peer.first_round or event.round
            case events.TrainingProgress(round=1, done=0) if not self._has_trained:
                # Round 1 starts while the peer still connects, so a virtual peer also logs this.
                self._has_trained = True
                self._unfinished[1].began = t
                peer.first_training = t
            case events.RoundFinished():
                self._finish(t, peer.reports[event.report.round])
            case events.Joined():
                peer.was_restarted = peer.round > 0
            case events.ManifestSeen() | events.DeadlineSet() | events.RoundClosed():
                self._take_exchange(t, event)
            case events.EdgeChanged() if event.seconds is not None:
                peer.neighbours.add(event.neighbour)
                peer.connect_seconds.add(event.seconds)
            case events.Participation():
                peer.participation = event
            case events.SlowTraining():
                peer.slow_training = event
            case events.ChoiceMade():
                peer.choices.append(event)
            case events.LinksObserved() if event.uplink:
                peer.uplinks[event.round] = 8 * event.uplink
            case events.BlockRefused():
                peer.altered_blocks[event.sender] += 1
            case events.WarningIssued() if len(peer.warnings) < MAX_WARNINGS:
                peer.warnings.setdefault(event.topic, event.message)

    def count_waits(self, t: float) -> None:
        """Attribute the time until ``t`` to the sites that the latest table marks as awaited."""
        peer = self._peer
        seconds = max(0, round(t) - round(self._counted_until))
        self._counted_until = t
        awaited = [row for row in peer.sites.rows if row.is_awaited]
        if not awaited or peer.ending:
            return
        unfinished = self._unfinished[peer.sites.round]
        if trainers := [row.peer for row in awaited if row.state == "training"]:
            unfinished.last_awaited = trainers
        for row in awaited:
            if (
                row.state in FAULT_STATES | STARTING_STATES
                and peer.sites.rows[0].state != "training"
            ):
                peer.holdups[row.peer, row.state] += seconds
                unfinished.holdups[row.peer] += seconds
                unfinished.held_until = t

    def _take_chunk(self, t: float, event: events.ChunkReceived) -> None:
        self._peer.bytes_by_sender[event.source] += event.size
        unfinished = self._unfinished[event.round]
        if len(unfinished.arrivals) < MAX_ARRIVALS:
            unfinished.arrivals.append((t, event))
        if unfinished.closed is None:
            unfinished.last_owner = event.owner
            unfinished.ranks.setdefault(event.owner, set()).add(event.rank)
            unfinished.arrived.setdefault(event.chunk, {})[event.owner] = t
            unfinished.late_bytes += event.size
            unfinished.owner_bytes[event.owner] += event.size

    def _take_exchange(
        self, t: float, event: events.ManifestSeen | events.DeadlineSet | events.RoundClosed
    ) -> None:
        unfinished = self._unfinished[event.round]
        if isinstance(event, events.RoundClosed):
            unfinished.closed = t
        elif isinstance(event, events.DeadlineSet):
            unfinished.seconds_allowed = (unfinished.seconds_allowed or 0.0) + event.in_seconds
            if event.why == "quorum":
                self._peer.deadline = max(self._peer.deadline, event.in_seconds)
        elif unfinished.closed is None:
            self._peer.update_bytes = max(self._peer.update_bytes, event.payload_bytes)
            unfinished.announced = t
            unfinished.late_bytes = 0
            unfinished.published[event.owner] = t

    def _finish(self, t: float, report: RoundReport) -> None:
        number, peer = report.round, self._peer
        known = peer.rounds.get(number)
        if known is not None and known.report.seconds == report.seconds:
            # A second report of the final round: the peer has replaced its model by the majority's.
            peer.rounds[number] = replace(known, report=report)
            return
        unfinished = self._unfinished.pop(number, _UnfinishedRound())
        closed = unfinished.closed
        ended = t
        if closed is None:
            closed = t - report.aggregate_seconds - report.download_seconds
        elif report.aggregate_seconds:  # the report is logged only after the program's validation
            ended = min(t, closed + report.download_seconds + report.aggregate_seconds)
        called = ended - report.seconds
        published = unfinished.published
        account = account_of(report)
        in_part = account.sites(Outcome.IN_PART)
        too_late = account.awaited.keys()
        waits = dict.fromkeys(too_late, unfinished.gave_up(called, closed, peer.mode) - called)
        for site in (account.counted | too_late).intersection(published):
            waits[site] = max(0.0, published[site] - called)
        all_published = max(unfinished.held_until, called + max(waits.values(), default=0.0))
        fetched = (in_part | too_late).intersection(published) - {peer.peer}
        peer.rounds[number] = PeerRound(
            training_started=None if unfinished.began is None else min(unfinished.began, called),
            exchange_started=called,
            averaging_started=min(ended, max(called, closed)),
            ended=ended,
            report=report,
            all_announced=max(called, unfinished.announced),
            all_published=all_published,
            last_trainer=unfinished.last_trainer(waits, peer, all_published - called),
            transfer_seconds=unfinished.transfer_seconds(report, called, peer.mode),
            awaited_seconds={site: closed - called - waits[site] for site in fetched},
            late_rate=unfinished.late_bytes / max(0.001, closed - (unfinished.announced or called)),
            owner_rates={
                owner: unfinished.owner_bytes[owner] / max(0.001, closed - published[owner])
                for owner in published.keys() & {unfinished.last_owner, *in_part}
            },
            seconds_allowed=unfinished.seconds_allowed,
        )
        for own in report.owners:
            if own.status in ("partial", "dead") and own.owner != peer.peer:
                middle = own.total // 2
                peer.cut_chunks.update(rank >= middle for rank in range(own.total))
                peer.timely_chunks.update(
                    rank >= middle for rank in unfinished.ranks.get(own.owner, ())
                )
        if unfinished.arrivals and _is_better_to_plot(report, self._plotted_report):
            self._plotted_report, peer.arrivals = report, unfinished.arrivals
        for early in [other for other in self._unfinished if other < number]:
            del self._unfinished[early]  # has only late chunks of a finished round


def _is_better_to_plot(report: RoundReport, than: RoundReport | None) -> bool:
    """Whether to plot this round's arrivals: prefer incomplete rounds, then later ones."""
    if report.late:  # its peer took the others' result, so the report counts none of its chunks
        return False
    return than is None or report.completeness <= than.completeness
