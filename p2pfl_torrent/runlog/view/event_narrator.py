"""Chooses the events that a view shows. What several events report is described once."""

from __future__ import annotations

import math
from textwrap import shorten

from p2pfl_torrent import statistics as events
from p2pfl_torrent.runlog.history.event_text import describe_event
from p2pfl_torrent.runlog.history.run_history import (
    RunHistory,
    average_kind,
    count_models,
    mean_scores,
)
from p2pfl_torrent.runlog.view.peer_state import PeerState
from p2pfl_torrent.wording import (
    ALONE,
    LATE,
    ROUNDED_TO_ZERO,
    VALUES_CUT,
    counted,
    describe_average,
    describe_rounds,
    describe_scores,
    describe_shared,
    describe_unsummed,
    mean,
    number,
    rounded_up,
    some_of,
    with_names,
)

LACKS_ABSENT = "absent members"  # the topic of a warning that follows a wait for them
MAX_WORDINGS = 5  # different warnings on one topic that are shown
MAX_REPEATED = 60  # characters of a repeated warning: enough to recognise it
MAX_ANNOUNCED = 12  # most peers to announce one by one; of more, only when half and all are there


class SiteNarrator:
    """Decides which events to show in the view of a single peer, and describes them."""

    def __init__(self, run: RunHistory[PeerState]) -> None:
        self._run = run
        self._is_in_round = False  # whether a round has begun, and has no report yet
        self._held: dict[int, str] = {}  # the starts of later rounds, until that report
        self._dead: set[str] = set()
        self._has_waited = False  # for absent members

    def describe(self, label: str, event: events.PeerEvent) -> list[str]:
        """Return the lines that describe an event, which may be none."""
        if (text := describe_event(event, self._run.name_of)) is None:
            return []
        match event:
            case events.RoundStarted():
                # A peer opens the next round before its program has scored the last one.
                overlaps = "federate.overlap" in self._run.peers[label].settings
                if self._is_in_round and not overlaps:
                    self._held[event.round] = text
                    return []
                self._is_in_round = True
            case events.RoundFinished():
                # A site that hands in its weights has begun rounds without a report.
                earlier = self._release(before=event.report.next_round)
                self._is_in_round = bool(self._held)
                return [*earlier, text, *self._release()]
            case events.DeadlineSet():
                return [*self._release(before=event.round + 1), text]
            case events.Joined() | events.Left():
                self._is_in_round = False
                return [*self._release(), text]
            case events.EdgeChanged():
                is_news = event.change != "closed" or event.reason
                return [f"{label} {text}"] if is_news else []
            case events.MemberChanged(change="suspected"):
                return []
            case events.MemberChanged(change="dead" | "returned"):
                return [text] if _note_status(self._dead, event) else []
            case events.WaitingForAbsent():
                self._has_waited = True
                self._dead.update(event.causes)
            case events.WarningIssued() if event.topic == LACKS_ABSENT and self._has_waited:
                return []
        return [text]

    def _release(self, before: float = math.inf) -> list[str]:
        return [self._held.pop(round) for round in sorted(self._held) if round < before]


class EventNarrator:
    """Decides which events of many peers to show, and describes them.

    Args:
        run: the run, which must be updated before an event is passed to ``describe``.
    """

    def __init__(self, run: RunHistory[PeerState]) -> None:
        self._run = run
        self._described: set[object] = set()
        self._joined: set[str] = set()
        self._has_begun = False
        self._held: dict[int, list[str]] = {}  # lines of a round, until the previous one is over
        self._shown_scores: dict[int, set[str]] = {}  # the lines of each round
        self._shown_warnings: dict[str, set[str]] = {}  # the messages of each topic
        # By message, the peers yet to be named; "" stands for the messages that were not shown.
        self._also_warned: dict[str, list[str]] = {}
        self._has_waited = False  # for absent members
        self._dead: set[str] = set()
        self._relay_of: dict[tuple[str, str], str] = {}  # of each peer's edge to each neighbour
        self._last_described_round = 0  # the last round whose result was described

    def describe(self, label: str, event: events.PeerEvent) -> list[str]:
        """Return the lines that describe an event, which may be none."""
        text = describe_event(event, self._run.name_of) or ""
        key: tuple[object, ...]  # events with the same key are described once
        match event:
            case events.Joined():
                return self._join(label)
            case events.RoundFinished():
                return self._finish(label, event.report)
            case events.Left():
                lines = [] if event.reason == "finished" else [f"{label} {text}"]
                return [*lines, *self.describe_finished_rounds()]
            case events.MemberChanged(change="dead" | "returned"):  # its own log shows the rest
                return [text] if _note_status(self._dead, event) else []
            case events.WarningIssued():
                return self._warn(label, event, text)
            case events.StorageChanged():
                return [f"{label}: {text}"]
            case (
                events.BlockRefused()
                | events.JoinRefused()
                | events.PeerDiscovered()
                | events.PeerDropped()
                | events.ReachabilityChanged()
                | events.StateProgress()
                | events.UpdateRefused()
                | events.AverageRejected()
            ):
                return [f"{label} {text}"]
            case events.WaitingForWork() | events.WaitingForData():
                return [text.replace("waits", f"{label} waits", 1)]
            case events.WaitingForAbsent():
                self._has_waited = True
                text = text.replace("waits", f"{label} waits", 1)
                key = (event.round, frozenset(event.causes.items()), bool(event.go_on_file))
            case events.ScoresShown():
                return self._scores_shown(event.round, text)
            case events.EdgeChanged():
                return self._edge_changed(label, event, text)
            case events.RoundStarted():
                if not self._has_begun and not any(p.reports for p in self._run.peers.values()):
                    self._last_described_round = event.round - 1  # the logs begin in this round
                self._has_begun = True
                is_sampled = any(peer.is_sampled for peer in self._run.peers.values())
                who = "each drawn peer" if is_sampled else "each peer"
                text = f"round {event.round} begins: {who} trains on its own data"
                key = (event.round,)
            case events.DeadlineSet() if text:
                key = (event.round, event.why)
            case events.WaitingToLeave():
                text = f"{label} {text}"
                key = (event.go_on_file,)
            case events.SlowTraining():
                key = (event.member,)
            case events.ImportanceSwitched():
                key = (text,)
            case events.WaitingForMembers():
                is_outdated = event.members < len(self._joined) and not self._last_described_round
                if is_outdated and not event.advice:  # the logs show more peers than it has met yet
                    return []
                # All peers of a new run wait at the same time; later, a peer can wait alone.
                text = f"{label} {text}"
                key = (self._last_described_round, event.wanted - event.members, event.advice)
            case _:
                return []
        if (type(event), *key) in self._described:
            return []
        self._described.add((type(event), *key))
        if isinstance(event, (events.RoundStarted, events.DeadlineSet)):
            if event.round > self._last_described_round + 1:
                self._held.setdefault(event.round, []).append(text)
            if event.round != self._last_described_round + 1:
                return []
        return [text]

    def describe_finished_rounds(self) -> list[str]:
        """Describe the results of the rounds that are over, and the start of the next."""
        lines = []
        while self._is_over(round := self._last_described_round + 1):
            self._last_described_round = round
            lines += self._describe_repeated_warnings()
            if finished := [peer for peer in self._run.peers.values() if round in peer.reports]:
                lines.append(self._describe_round(round, finished))
            held = self._held.pop(round + 1, [])
            lines += [] if self._run.reports_of(round + 1) else held
        if not self._active():
            lines += self._describe_repeated_warnings()
        return lines

    def _is_over(self, round: int) -> bool:
        """Whether all running peers have finished a round, or the rest cannot change its result."""
        if behind := {peer.peer for peer in self._active() if peer.model_round < round}:
            return self._run.is_decided(round, behind)
        return any(p.model_round >= round for p in self._run.peers.values() if not p.is_lost)

    def _warn(self, label: str, warning: events.WarningIssued, text: str) -> list[str]:
        """Describe a new warning. Peers that repeat one are named when the round is over."""
        if warning.topic == LACKS_ABSENT and self._has_waited:
            return []
        shown = self._shown_warnings.setdefault(warning.topic, set())
        if warning.message not in shown and len(shown) < MAX_WORDINGS:
            shown.add(warning.message)
            return [f"{label}: {text}"]
        message = warning.message if warning.message in shown else ""
        self._also_warned.setdefault(message, []).append(label)
        return []

    def _describe_repeated_warnings(self) -> list[str]:
        lines = []
        for message, labels in self._also_warned.items():
            names = some_of([label for label in self._run.peers if label in labels])
            named = with_names(message, self._run.name_of)
            if start := shorten(named, MAX_REPEATED, placeholder=" ..."):
                lines.append(f'{names} also warned: "{start}"')
            else:
                lines.append(f"{names} had further warnings, which the report's page lists")
        self._also_warned.clear()
        return lines

    def _active(self) -> list[PeerState]:
        """Return the peers that have joined and still run."""
        joined = (peer for peer in self._run.peers.values() if peer.peer)
        return [peer for peer in joined if not peer.has_ended and peer.peer not in self._dead]

    def _join(self, label: str) -> list[str]:
        if label in self._joined:
            return [f"{label} is back in the swarm"]
        self._joined.add(label)
        count = len(self._joined)
        expected = self._run.peers[label].settings.get("federate.client_num", "0")
        total = max(len(self._run.peers), int(expected))  # some logs may appear later
        if self._run.lacks_logs:
            return [f"{label} has joined"]
        if total <= MAX_ANNOUNCED:
            return [f"{label} has joined ({count} of {total})"]
        if count in ((total + 1) // 2, total):
            return [f"{count} of {total} peers have joined"]
        return []

    def _edge_changed(self, label: str, event: events.EdgeChanged, text: str) -> list[str]:
        """Describe failures and, unless there are many peers, edges that change their way."""
        if event.change != "open" or len(self._run.peers) > MAX_ANNOUNCED:
            return [f"{label} {text}"] if event.reason else []
        before = self._relay_of.pop((label, event.neighbour), "")
        if event.via:
            self._relay_of[label, event.neighbour] = event.via
        else:
            text = f"is connected to {self._run.name_of(event.neighbour)} directly now"
        return [] if event.via == before else [f"{label} {text}"]

    def _scores_shown(self, round: int, text: str) -> list[str]:
        """Describe the first sites' scores after a round; the report has those of all."""
        shown = self._shown_scores.setdefault(round, set())
        if text in shown or len(shown) >= MAX_ANNOUNCED:
            return []
        shown.add(text)
        return [text]

    def _finish(self, label: str, report: events.RoundReport) -> list[str]:
        lines, peer = [], self._run.peers[label]
        if peer.was_alone(report.round):
            lines.append(describe_rounds(ALONE, [label], [report.round]))
        elif report.late and peer.has_caught_up(self._run.account(report.round)):
            lines.append(describe_rounds(LATE, [label], [report.round]))
        if report.unsummed and (report.round, report.unsummed) not in self._described:
            self._described.add((report.round, report.unsummed))
            names = [self._run.name_of(peer) for peer in report.unsummed]
            lines.append(f"warning: in round {report.round}, {describe_unsummed(names)}")
        if report.values_cut:
            lines.append(describe_rounds(VALUES_CUT, [label], [report.round]))
        if report.rounded_to_zero:
            lines.append(describe_rounds(ROUNDED_TO_ZERO, [label], [report.round]))
        total = len(self._run.peers)
        done = sum(1 for peer in self._run.peers.values() if report.round in peer.reports)
        if total > MAX_ANNOUNCED and done == (total + 1) // 2:
            lines.append(f"{done} of {total} peers have finished round {report.round}")
        return [*lines, *self.describe_finished_rounds()]

    def _describe_round(self, round: int, peers: list[PeerState]) -> str:
        """Describe the result of a round for the whole swarm."""
        reports = sorted((peer.reports[round] for peer in peers), key=lambda each: not each.owners)
        if self._run.trains_alone:
            own = sorted(mean_scores(reports, "before").items())
            scores = (f"{name} {number(value)}" for name, value in own)
            return ", ".join([f"round {round} is over: trained alone", *scores])
        together = [peer.reports[round] for peer in peers if not peer.was_alone(round)]
        complete = mean(self._run.arrived_shares(round)) if together else None
        scored = list(self._run.scored_in(round).values())
        after = mean_scores(scored, "after").get("accuracy")
        before = mean_scores(scored, "before").get("accuracy")
        models = len(count_models(reports))
        epsilons = [report.privacy.epsilon for report in reports if report.privacy]
        merged = self._run.describe_lacking(self._run.account(round))
        short = [
            f"{steps} at {peer.label}"
            for peer in peers
            for steps in events.describe_steps(peer.reports[round])
        ]
        parts = [
            f"merging took accuracy from {number(before)} to {number(after)}" if after else "",
            *describe_scores(*(_other_scores(scored, when) for when in ("before", "after"))),
            *describe_shared(reports[0].shared_metrics, reports[0].best_round),
            merged if together else "no peer merged another's update",
            some_of(short) if short else "",
            *describe_average(average_kind(reports), [d for each in together for d in each.depths]),
            "" if complete in (1, None) else f"{complete:.0%} arrived",
            f"epsilon {rounded_up(max(epsilons))} so far" if epsilons else "",
            counted(len(reports), "log" if self._run.lacks_logs else "peer"),
            "one model" if models <= 1 else f"{models} models",
        ]
        return f"round {round} is over: {', '.join(part for part in parts if part)}"


def _note_status(dead: set[str], event: events.MemberChanged) -> bool:
    """Record that a member is dead or has returned; return whether that is news."""
    was_dead = event.member in dead
    (dead.add if event.change == "dead" else dead.discard)(event.member)
    return was_dead != (event.member in dead)


def _other_scores(reports: list[events.RoundReport], when: str) -> dict[str, float]:
    """Return the peers' mean of each score but the accuracy; the loss only without an accuracy."""
    means = mean_scores(reports, when)
    left_out = ("accuracy", "loss") if "accuracy" in means else ()
    return {name: value for name, value in means.items() if name not in left_out}
