"""A run while it goes on: the lines that describe its events, and where its chunks are."""

import re
from collections import Counter, defaultdict, deque
from collections.abc import Iterable
from dataclasses import replace
from statistics import median_high, median_low
from textwrap import shorten

from p2pfl_torrent import wording
from p2pfl_torrent.core import user_events as events
from p2pfl_torrent.core.round_account import Outcome
from p2pfl_torrent.core.round_report import RoundReport, account_of, describe_steps
from p2pfl_torrent.runlog.history.event_text import describe_event, is_same_warning
from p2pfl_torrent.runlog.history.fleet import FleetEvent, FleetPeer
from p2pfl_torrent.runlog.history.peer_history import PeerHistory
from p2pfl_torrent.runlog.history.round_history import RoundHistory
from p2pfl_torrent.runlog.history.run_history import RunHistory

MAX_LINES = 200  # that are kept; the view shows as many as fit
LACKS_ABSENT = "absent members"  # the topic of a warning that follows a wait for them
LATE_TOPICS = ("late update", "late return")  # of the warnings that a peer has missed a round
ABOUT_OWN_SITE = re.compile(r"\b[Tt]his (site|peer)\b")  # such a warning differs by who issues it
MAX_WORDINGS = 5  # different warnings on one topic that are shown
MAX_REPEATED = 60  # characters of a repeated warning: enough to recognise it
MAX_ANNOUNCED = 12  # most peers to announce one by one; of more, only when half and all are there
ABOUT_ITS_PEER = (
    events.BlockRefused, events.JoinRefused, events.PeerDiscovered, events.PeerDropped,
    events.ReachabilityChanged, events.StateProgress, events.UpdateRefused, events.AverageRejected,
)  # fmt: skip
"""The events that each peer has by itself. Their lines begin with its name."""


class LiveRun(RunHistory):
    """A run that also puts its events into lines. What several peers report is described once.

    Attributes:
        latest_lines: the oldest first.
        last_over: the last round that is over, and has its line.
    """

    def __init__(
        self,
        name: str,
        topology: str,
        total_rounds: int,
        peers: Iterable[str | FleetPeer],
        *,
        is_fleet: bool = False,
    ) -> None:
        super().__init__(name, topology, total_rounds, peers, is_fleet=is_fleet)
        self.latest_lines: deque[str] = deque(maxlen=MAX_LINES)
        self.last_over = 0
        self._described: set[object] = set()
        self._joined: set[PeerHistory] = set()
        self._has_begun = False
        self._has_waited = False  # for absent members
        self._dead: set[str] = set()
        self._held: defaultdict[int, list[str]] = defaultdict(list)  # until the round before ends
        self._shown: defaultdict[object, set[str]] = defaultdict(set)  # by topic, or by round
        # By message, the peers yet to be named; "" stands for the messages that were not shown.
        self._also_warned: defaultdict[str, list[str]] = defaultdict(list)
        self._relay_of: dict[tuple[str, str], str] = {}  # of each peer's edge to each neighbour

    @property
    def running_peers(self) -> list[PeerHistory]:
        """The peers that have begun a round, and have not ended."""
        peers = self.peers.values()
        return [p for p in peers if p.shown_round and not p.has_ended and p.phase != "joining"]

    @property
    def current_round(self) -> int:
        """The median round of the running peers; if none runs, the highest of all."""
        if running := self.running_peers:
            finished = [peer for peer in self.peers.values() if peer.ending == "finished"]
            return median_high(peer.shown_round for peer in (*running, *finished))
        return max((peer.shown_round for peer in self.peers.values()), default=0)

    def latest_scored(self, name: str) -> RoundHistory | None:
        """Return the latest round with this score that is over, or that most peers have finished.

        Returns None until a round is over. The last round has the models that peers took later.
        """
        if not self.last_over:
            return None
        reached = [peer.model_round for peer in self.peers.values() if not peer.is_unfinished]
        newest = max(self.last_over, median_low(reached or [0]))
        final = self.final_round()
        for number in range(newest, 0, -1):
            round = final if number == final.number else self.round(number)
            if round.scores(name, "after"):
                return round
        return None

    def handle_fleet_event(self, event: FleetEvent) -> list[str]:
        """Process an event of the fleet; return the lines that describe it."""
        super().handle_fleet_event(event)
        return self._add_lines([event.text] if event.text else [])

    def mark_failed(self, label: str, problem: str) -> list[str]:
        """Record that a peer has ended with an error; return the lines that describe it."""
        self.peers[label].phase = "failed"
        self.peers[label].problem = wording.printable(problem)
        return self._add_lines([f"{label} failed: {problem}", *self._end_rounds()])

    def _add_lines(self, lines: Iterable[str]) -> list[str]:
        shown = [wording.printable(line) for line in lines]
        self.latest_lines.extend(shown)
        return shown

    def _describe(self, peer: PeerHistory, event: events.PeerEvent) -> list[str]:
        text = describe_event(event, self.name_of) or ""
        match event:
            case events.MemberChanged(change="dead" | "returned"):
                was_dead = event.member in self._dead
                (self._dead.add if event.change == "dead" else self._dead.discard)(event.member)
                lines = [text] if was_dead != (event.member in self._dead) else []
                results = self._end_rounds() if len(self.peers) > 1 else []  # it may have been last
                return self._add_lines([*lines, *results])
            case events.MemberChanged(change="suspected"):
                return []
            case events.WaitingForAbsent():
                self._has_waited = True
            case events.WarningIssued() if event.topic == LACKS_ABSENT and self._has_waited:
                return []
            case events.RoundFinished() if peer.final:  # its warning says so
                return []
            case events.Joined():
                text = describe_event(replace(event, choice=""), self.name_of) or ""
        lines = self._for_all(peer, event, text)
        if len(self.peers) > 1 or self.trains_alone:
            return self._add_lines(lines)
        # A single log shows the site's own lines. Those for all are needed once more logs appear.
        if isinstance(event, events.EdgeChanged):
            text = f"{peer.label} {text}" if event.change != "closed" or event.reason else ""
        return self._add_lines(filter(None, [text]))

    def _for_all(self, peer: PeerHistory, event: events.PeerEvent, text: str) -> list[str]:
        """Return an event's lines in the view of several peers."""
        label = peer.label
        key: tuple[object, ...]  # events with the same key are described once
        match event:
            case _ if isinstance(event, ABOUT_ITS_PEER):
                return [f"{label} {text}"]
            case events.Joined():
                return self._join(peer)
            case events.RoundClosed():
                return self._end_rounds() if event.round > self.last_over + 1 else []
            case events.RoundFinished():
                return [*self._finish_of(peer, event.report), *self._end_rounds()]
            case events.Left():
                lines = [] if event.reason == "finished" else [f"{label} {text}"]
                return [*lines, *self._end_rounds()]
            case events.WarningIssued():
                return self._warn(label, event, text)
            case events.StorageChanged():
                return [f"{label}: {text}"]
            case events.WaitingForWork() | events.WaitingForData():
                return [text.replace("waits", f"{label} waits", 1)]
            case events.ScoresShown():
                return [text] if self._is_new(event.round, text, MAX_ANNOUNCED) else []
            case events.EdgeChanged():
                return self._edge_changed(label, event, text)
            case events.RoundStarted():
                if not self._has_begun and self.last_report is None:
                    self.last_over = event.round - 1  # the logs begin in this round
                self._has_begun = True
                who = "each drawn peer" if self.is_sampled else "each peer"
                text = f"round {event.round} begins: {who} trains on its own data"
                key = (event.round,)
            case events.DeadlineSet() if text:
                key = (event.round, event.why)
            case events.WaitingForAbsent():
                text = text.replace("waits", f"{label} waits", 1)
                key = (event.round, frozenset(event.causes.items()), bool(event.go_on_file))
            case events.WaitingToLeave():
                text = f"{label} {text}"
                key = (event.go_on_file,)
            case events.SlowTraining():
                key = (event.member,)
            case events.ImportanceSwitched():
                key = (text,)
            # The logs may show more peers than this one has met yet.
            case events.WaitingForMembers() if (
                event.advice or self.last_over or event.members >= len(self._joined)
            ):
                # All peers of a new run wait at the same time; later, a peer can wait alone.
                text = f"{label} {text}"
                key = (self.last_over, event.wanted - event.members, event.advice)
            case _:
                return []
        if (type(event), *key) in self._described:
            return []
        self._described.add((type(event), *key))
        if isinstance(event, events.RoundStarted | events.DeadlineSet):
            if event.round > self.last_over + 1:
                self._held[event.round].append(text)
            return [text] if event.round == self.last_over + 1 else []
        return [text]

    def _is_new(self, topic: object, text: str, most: int) -> bool:
        """Record a text as shown, unless it is known or its topic has so many already."""
        shown = self._shown[topic]
        if text in shown or len(shown) >= most:
            return False
        shown.add(text)
        return True

    def _warn(self, label: str, warning: events.WarningIssued, text: str) -> list[str]:
        """Describe a new warning. Of a known one, keep the peer's name if that adds something."""
        shown = self._shown[warning.topic]
        known = min((each for each in shown if is_same_warning(each, warning.message)), default="")
        if not known and self._is_new(warning.topic, warning.message, MAX_WORDINGS):
            return [f"{label}: {text}"]
        if not known or ABOUT_OWN_SITE.search(warning.message):
            self._also_warned[known].append(label)
        return []

    def _join(self, peer: PeerHistory) -> list[str]:
        label = peer.label
        if peer in self._joined:
            return [f"{label} is back in the swarm"]
        self._joined.add(peer)
        count = len(self._joined)
        expected = int(self.setting("federate.client_num") or 0)  # some logs may appear later
        total = max(len(self.peers), expected)
        if self.lacks_logs:
            return [f"{label} has joined"]
        if total <= MAX_ANNOUNCED:
            return [f"{label} has joined ({count} of {total})"]
        return [f"{count} of {total} peers have joined"] * (count in ((total + 1) // 2, total))

    def _edge_changed(self, label: str, event: events.EdgeChanged, text: str) -> list[str]:
        """Describe failures and, unless there are many peers, edges that change their way."""
        if event.change != "open" or len(self.peers) > MAX_ANNOUNCED:
            return [f"{label} {text}"] if event.reason else []
        before = self._relay_of.get((label, event.neighbour), "")
        self._relay_of[label, event.neighbour] = event.via
        if not event.via:
            text = f"is connected to {self.name_of(event.neighbour)} directly now"
        return [] if event.via == before else [f"{label} {text}"]

    def _finish_of(self, peer: PeerHistory, report: RoundReport) -> list[str]:
        """Describe what was amiss with one peer's round. Its warnings have the rest."""
        sentence = wording.ALONE if account_of(report).is_alone and not self.trains_alone else ""
        warnings = (peer.warnings.get(topic, "") for topic in LATE_TOPICS)
        has_warned = any(each.startswith(f"In round {report.round},") for each in warnings)
        if report.late and not sentence and not has_warned:
            sentence = self.how_missed(peer, self.account(report.round))
        lines = [wording.describe_rounds(sentence, [peer.label], [report.round])] * bool(sentence)
        total = len(self.peers)
        done = len(self.round(report.round).reports)
        if total > MAX_ANNOUNCED and done == (total + 1) // 2:
            lines.append(f"{done} of {total} peers have finished round {report.round}")
        return lines

    def _end_rounds(self) -> list[str]:
        """Describe the results of the rounds that are over, and the start of the next."""
        joined = (peer for peer in self.peers.values() if peer.peer and not peer.has_ended)
        active = [peer for peer in joined if peer.peer not in self._dead]
        lines = []
        while self._is_over(round := self.round(self.last_over + 1), active):
            self.last_over = round.number
            lines += self._repeated_warnings()
            if round.reports:
                lines.append(f"round {round.number} is over: {', '.join(self._result_of(round))}")
            held = self._held.pop(round.number + 1, [])
            has_closed = any(peer.closed_round > round.number for peer in active)
            lines += [] if has_closed or self.round(round.number + 1).reports else held
        return lines if active else [*lines, *self._repeated_warnings()]

    def _is_over(self, round: RoundHistory, active: list[PeerHistory]) -> bool:
        """Whether all running peers have finished a round, or most have gone on without the rest.

        A majority is not enough: in a healthy run, the round's line should count the last peer too.
        """
        number = round.number
        later = {p for p in active if p.is_joining and max(p.logged_round, p.joined.round) > number}
        members = (peer for peer in active if peer not in later)
        behind = {peer.peer for peer in members if not peer.has_closed(number)}
        if not behind:
            return any(p.model_round >= number for p in self.peers.values() if not p.is_lost)
        merged = [report for report in round.reports.values() if report.owners]
        models = Counter(report.model_hash for report in merged)
        lead = 2 * max(models.values(), default=0) - models.total()  # of the most common model
        if not self.has_common_model or lead <= len(behind):
            return False
        if any(peer.closed_round > number for peer in active if peer.peer not in behind):
            return True
        accounts = map(account_of, merged)
        return all(behind <= each.lacking | each.sites(Outcome.IN_PART) for each in accounts)

    def _repeated_warnings(self) -> list[str]:
        lines = []
        for message, labels in self._also_warned.items():
            names = wording.some_of([label for label in self.peers if label in labels])
            named = wording.with_names(message, self.name_of)
            if start := shorten(named, MAX_REPEATED, placeholder=" ..."):
                lines.append(f'{names} also warned: "{start}"')
            else:
                lines.append(f"{names} had further warnings, which the report's page lists")
        self._also_warned.clear()
        return lines

    def _result_of(self, round: RoundHistory) -> Iterable[str]:
        """Return the phrases that describe a round for the whole swarm."""
        before, after = (
            {name: v for name in self.score_names if (v := round.mean(name, when)) is not None}
            for when in ("before", "after")
        )
        if self.trains_alone:
            return ["trained alone", *wording.describe_scores({}, dict(sorted(before.items())))]
        accuracy = ""
        if "accuracy" in after:
            values = (wording.number(each.pop("accuracy", None)) for each in (before, after))
            accuracy = "merging took accuracy from {} to {}".format(*values)
            after.pop("loss", None)
        reports = round.reports
        first = max(reports.values(), key=lambda report: bool(report.owners))
        has_merged = len(round.merges.alone) < len(reports)
        arrived = wording.mean(round.merges.arrived) if has_merged else None
        short = [f"{s} at {label}" for label in reports for s in describe_steps(reports[label])]
        epsilons = [report.privacy.epsilon for report in reports.values() if report.privacy]
        account = self.account(round.number)
        lacking = self.describe_lacking(account)
        if lacking and len(round.models) == 1 and not account.sites(Outcome.IN_PART):
            arrived = None  # it would only repeat that count, without each peer's own update
        parts = [
            accuracy,
            *wording.describe_scores(before, after),
            *wording.describe_shared(first.shared_metrics, first.best_round),
            lacking if has_merged else "no peer merged another's update",
            wording.some_of(short),
            *wording.describe_average(round.merges.kind, round.depths if has_merged else ()),
            "" if arrived in (1, None) else f"{arrived:.0%} arrived",
            f"epsilon {wording.rounded_up(max(epsilons))} so far" if epsilons else "",
            wording.counted(len(reports), "log" if self.lacks_logs else "peer"),
            "one model" if len(round.models) <= 1 else f"{len(round.models)} models",
        ]
        return filter(None, parts)

    def chunk_holders(self) -> tuple[int, dict[str, list[float]]]:
        """Return the latest round with an update, and where the chunks of its updates are.

        Each owner has, for each chunk, the share of the other peers that hold it; the most
        important chunk is first. A peer that has finished the round counts with what it has merged.
        """
        peers = [peer for peer in self.peers.values() if not peer.is_unfinished]
        listed = (update.round for peer in peers for update in peer.other_updates)
        round = max([0, *listed, *(peer.transfers.newest_round for peer in peers)])
        held = {peer.peer: found for peer in peers if (found := _held_chunks(peer, round))}
        total = max((total for total, _ in held.values()), default=0)
        shares = {}
        for owner in {owner for _, ranks in held.values() for owner in ranks} if total else ():
            others = [ranks.get(owner, ()) for peer, (_, ranks) in held.items() if peer != owner]
            whole = sum(len(ranks) >= total for ranks in others)
            counts = Counter(rank for ranks in others if len(ranks) < total for rank in ranks)
            if others:
                shares[owner] = [(whole + counts[n]) / len(others) for n in range(total)][::-1]
        return round, shares


def _held_chunks(peer: PeerHistory, round: int) -> tuple[int, dict[str, set[int] | range]] | None:
    """Return the chunks of an update, if known, and the ranks that a peer has of each owner's.

    Returns None for a peer that takes no part in the round's exchange.
    """
    ranks: dict[str, set[int] | range] = dict(peer.transfers.ranks_received(round))
    if (report := peer.reports.get(round)) is not None and report.owners:
        owners = [own for own in report.owners if own.trained_round == round]
        ranks.update((own.owner, range(own.total)) for own in owners if own.chunks == own.total)
        return report.owners[0].total, ranks
    if max(peer.model_round, peer.round - 1) >= round or peer.phase in ("starting", "joining"):
        return None
    updates = [update for update in peer.other_updates if update.round == round]
    for update in updates:
        states = zip(update.ranks or range(len(update.chunks)), update.chunks, strict=False)
        here = {rank for rank, state in states if state == "#"}
        ranks[update.owner] = here.union(ranks.get(update.owner, ()))
    return len(updates[0].chunks) if updates else 0, ranks
