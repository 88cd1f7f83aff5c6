"""The model of a run that the live view and the report share: its peers, rounds and faults.

Both pass each event to these classes, and extend them with what only they need: the view with
statistics, the report with times and traffic.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import chain
from typing import Generic, TypeVar

from p2pfl_torrent.core.peer_statistics import SiteRow, SiteTable
from p2pfl_torrent.core.round_account import MISSED, Outcome, OwnerReport, RoundAccount, combine
from p2pfl_torrent.core.round_report import TAKEN, RoundReport, account_of, model_round
from p2pfl_torrent.core.user_events import (
    Joined,
    Left,
    MemberChanged,
    PeerEvent,
    RoundFinished,
    RoundStarted,
    SitesChanged,
)
from p2pfl_torrent.runlog.fleet_files import FleetEvent, FleetPeer
from p2pfl_torrent.wording import byte_share, describe_without, mean, short_id, sorted_names


@dataclass
class PeerHistory:
    """A peer and its rounds.

    Attributes:
        label: its name.
        peer: its PeerId; empty until it has joined.
        round: the last round that it began.
        reports: its last report of each round, the latest report last.
        mode, settings, choice, names: as in ``Joined``.
        sites: its latest table of all sites.
        ending: the ``SiteRow.state`` with which its log has ended; empty while it may run.
        stopped: the result of ``why_left`` for that end.
        ids: its PeerIds, numbered from 1; without a state directory, each start has another.
        known: the PeerIds of all sites that its log names.
        most_members: the highest number of live members in its rounds.
        merged_later: by round, the sites whose updates of that round it has merged in a later one.
        last_event: the time of its last event or statistics; 0 if that is unknown.
    """

    label: str
    peer: str = ""
    round: int = 0
    reports: dict[int, RoundReport] = field(default_factory=dict)
    mode: str = ""
    settings: Mapping[str, str] = field(default_factory=dict)
    choice: str = ""
    names: Mapping[str, str] = field(default_factory=dict)
    sites: SiteTable = field(default_factory=SiteTable)
    ids: dict[str, int] = field(default_factory=dict)
    known: set[str] = field(default_factory=set)
    most_members: int = 0
    ending: str = ""
    stopped: str = ""
    merged_later: dict[int, set[str]] = field(default_factory=dict)
    last_event: float = 0.0

    @property
    def is_sampled(self) -> bool:
        """Whether only some members are drawn to train in a round."""
        return self.settings.get("federate.sample", "0") not in ("0", "0.0", "1", "1.0")

    @property
    def trains_alone(self) -> bool:
        """Whether the user has switched the exchange off, as in a sweep's baselines."""
        return self.settings.get("bittorrent.enable") == "False"

    @property
    def last_report(self) -> RoundReport | None:
        """The report of the last finished round."""
        return next(reversed(self.reports.values()), None)

    @property
    def model_round(self) -> int:
        """The last round that it has finished or skipped; 0 if there is none."""
        return model_round(self.last_report) if self.last_report else 0

    @property
    def last_scored(self) -> RoundReport | None:
        """The latest report that has scores."""
        return next(filter(has_scores, reversed(self.reports.values())), None)

    def scored_in(self, round: int) -> RoundReport | None:
        """Return the report whose scores count for this peer in a round; None if it was no member.

        A slow peer stays a member in the rounds that it misses, and counts with its latest scores.
        """
        if round in self.reports and self.reports[round].closed_by != TAKEN:
            return self.reports[round]
        earlier = (self.reports[n] for n in range(round, 0, -1) if n in self.reports)
        last = next(earlier, None)
        if last is None or last.next_round <= round:
            return None
        return next(filter(has_scores, chain([last], earlier)), last)

    def curve(self, name: str) -> dict[int, float]:
        """Return a ``score`` by round, where it is known. Its own scores follow ``scored_in``.

        A training's loss counts only in its own round, and only if the peer has no test loss.
        """
        reports = sorted(self.reports.items())
        has_test_loss = self.last_scored is not None and self.last_scored.loss_before is not None
        if has_test_loss if name == "loss_before" else not name.endswith("_shared"):
            rounds = (
                n for first, each in reports for n in range(first, max(first + 1, each.next_round))
            )
            reports = [(n, scored) for n in rounds if (scored := self.scored_in(n))]
        if name == "loss_before" and has_test_loss:
            reports = [(round, each) for round, each in reports if each.loss_before is not None]
        values = {round: score(report, name) for round, report in reports}
        return {round: value for round, value in values.items() if value is not None}

    def was_alone(self, round: int) -> bool:
        """Whether it has merged no other peer's update, although it should have."""
        return account_of(self.reports[round]).is_alone and not self.trains_alone

    def has_caught_up(self, account: RoundAccount) -> bool:
        """Whether it was too late for a round, by its own report and by the round's account."""
        report = self.reports.get(account.round)
        return report is not None and report.late and self.peer not in account.counted

    @property
    def arrived(self) -> float | None:
        """The mean ``RoundReport.arrived`` of its rounds."""
        return mean(report.arrived for report in self.reports.values())

    def handle_event(self, event: PeerEvent) -> None:
        """Process an event."""
        if isinstance(event, Joined):
            self.peer, self.mode, self.settings = event.peer, event.mode, event.settings
            self.choice, self.names = event.choice, event.names
            self.ids.setdefault(event.peer, len(self.ids) + 1)
            self.ending = self.stopped = ""
            self.known.update(event.names)
        elif isinstance(event, SitesChanged):
            before = self.sites.rows if self.sites.peer == event.table.peer else ()
            rows = {row.peer: row for row in (*before, *event.table.rows)}
            self.sites = replace(event.table, rows=tuple(rows.values()))
            self.ids.setdefault(event.table.peer, len(self.ids) + 1)
            self.ending = self.stopped = ""
            self.known.update(rows)
            self.names = self.names or {row.peer: row.name for row in rows.values() if row.name}
        elif isinstance(event, Left):
            self.stopped = why_left(event)
            self.ending = "failed" if event.error else "stopped"
            if event.reason == "finished":  # and it has left early if a further round has begun
                reached = self.last_report.next_round if self.last_report else 0
                self.ending = "finished" if max(reached, self.sites.round) > self.round else "left"
        elif isinstance(event, RoundStarted):
            self.round = event.round
            self.most_members = max(self.most_members, event.members)
        elif isinstance(event, RoundFinished):
            owners = tuple(map(_shared, event.report.owners))
            self.known.update(own.owner for own in owners)
            self.most_members = max(self.most_members, event.report.members)
            self.reports.pop(event.report.round, None)  # so that a repeated round comes last
            report = replace(event.report, owners=owners, peer=event.report.peer or self.peer)
            self.reports[report.round] = report
            for site, round in account_of(report).late:
                self.merged_later.setdefault(round, set()).add(site)


@cache
def _shared(own: OwnerReport) -> OwnerReport:
    """Return the first equal object: most peers report the same, and long runs have millions."""
    return own


FAULTS = {
    "kill": "killed", "start": "started again", "freeze": "frozen", "partition": "cut off",
    "slow_link": "slow link", "lossy_link": "lossy link", "cpu_throttle": "throttled",
    "disk_full": "disk full", "clock_skew": "wrong clock", "battery_drain": "low battery",
}  # fmt: skip
"""How to describe a peer with a fault, in at most 11 characters for those that last."""


@dataclass(slots=True)
class Fault:
    """A fault with its peers and duration.

    Attributes:
        name: its name in the logs.
        what: the kind of fault, such as ``freeze``.
        ended: None while it lasts; equal to ``began`` if it is momentary.
        round: of a kill or a start, as in ``FleetEvent``.
    """

    name: str
    what: str
    peers: tuple[str, ...]
    began: float
    ended: float | None = None
    round: int = 0

    def __str__(self) -> str:
        """Describe a peer that has it."""
        return FAULTS.get(self.what, self.what.replace("_", " "))


PARTIAL_MODES = ("neighbour", "fragment")
"""The modes in which a peer fetches only from its neighbours, and so has a model of its own."""


def why_left(event: Left) -> str:
    """Return "finished", or the most exact reason for which a peer has stopped."""
    return f"its program raised {event.error}" if event.error else event.reason


def has_scores(report: RoundReport) -> bool:
    """Return whether the model was validated in this round."""
    return bool(report.scores("before") or report.scores("after"))


def score(report: RoundReport, name: str) -> float | None:
    """Return a score such as ``auc_before`` or ``auc_after``, or a shared metric: ``auc_shared``.

    Without ``evaluate``, the metric "loss" is ``loss_before``. A solo round has no merge, so it
    ends with the scores from before, unless its peer then took the others' model.
    """
    what, _, when = name.rpartition("_")
    if when == "after" and report.solo and not report.attested and not report.scores(when):
        when = "before"
    value = (report.shared_metrics if when == "shared" else report.scores(when)).get(what)
    if name == "loss_before" and value is None and report.loss_after is None:
        return report.metrics.get("loss")
    return value


def mean_score(scores: Iterable[tuple[float | None, int]]) -> float | None:
    """Return the mean of the known scores, weighted by their test samples if all were counted."""
    known = [(value, count) for value, count in scores if value is not None]
    if not known or not all(count for _, count in known):
        return mean(value for value, _ in known)
    return sum(value * count for value, count in known) / sum(count for _, count in known)


def mean_scores(reports: Sequence[RoundReport], when: str) -> dict[str, float]:
    """Return the ``mean_score`` of each result of ``evaluate``, "before" or "after" the merge."""
    names = dict.fromkeys(name for each in reports for name in each.scores(when))
    means = {
        name: mean_score((each.scores(when).get(name), each.test_samples) for each in reports)
        for name in names
    }
    return {name: value for name, value in means.items() if value is not None}


def average_kind(reports: Iterable[RoundReport]) -> str:
    """Return "lossy", "partial" or "exact" for the worst of some averages; "" if none is known."""
    known = [report for report in reports if report.is_exact is not None]
    if not known:
        return ""
    if not all(report.is_exact for report in known):
        return "lossy"
    return "partial" if any(account_of(each).is_partial for each in known) else "exact"


def count_models(reports: Iterable[RoundReport]) -> Counter[str]:
    """Count the holders of each model after a round, without peers that repeat it or skip on."""
    return Counter(each.model_hash for each in reports if each.next_round == each.round + 1)


def average_cell(reports: Sequence[RoundReport]) -> str:
    """Describe a round's average for a table: its ``average_kind``, or ``9% of bytes``."""
    if (kind := average_kind(reports)) != "lossy":
        return kind or "-"
    depth = mean(depth for report in reports for depth in report.depths) or 1.0
    return f"{byte_share(depth)} of bytes" if depth < 1 else "lossy"


def counted_cell(account: RoundAccount) -> str:
    """Return ``5 of 6`` for the updates that have counted in a round."""
    if not account.outcomes:
        return "none" if account.is_known else "unknown"
    return f"{len(account.counted)} of {account.expected}"


P = TypeVar("P", bound=PeerHistory)


class RunHistory(Generic[P]):
    """A run, from the events of its peers and of its fleet.

    Attributes:
        topology: a short name of the overlay, such as ``mesh of 3``.
        total_rounds: the planned number of rounds; 0 if it is not known.
        seats: the peers' devices, by label.
        peers: the peers, by label.
        faults: the faults that were injected, the oldest first.
        down: peers that a fault killed and that were not started again.
        declared_dead: for a PeerId, when any peer last declared it dead.
    """

    def __init__(
        self,
        name: str,
        topology: str,
        total_rounds: int,
        seats: Iterable[FleetPeer],
        create_peer: Callable[[str], P],
    ) -> None:
        self.name, self.topology, self.total_rounds = name, topology, total_rounds
        self.seats = {seat.label: seat for seat in seats}
        self.peers = {label: create_peer(label) for label in self.seats}
        self.faults: list[Fault] = []
        self.down: set[str] = set()
        self.declared_dead: dict[str, float] = {}

    def record_event(self, peer: P, event: PeerEvent, t: float) -> None:
        """Process an event that a peer has logged at the time ``t``."""
        peer.last_event = max(peer.last_event, t)
        peer.handle_event(event)
        if isinstance(event, MemberChanged) and event.change == "dead":
            self.declared_dead[event.member] = max(t, self.declared_dead.get(event.member, t))

    def is_lost(self, peer: P) -> bool:
        """Whether a peer's log has no end, and it was killed or declared dead since it last wrote.

        A peer that is only cut off goes on writing, and so its own log outweighs the others' word.
        """
        is_dead = peer.label in self.down or self.declared_dead.get(peer.peer, 0) > peer.last_event
        return is_dead and peer.ending in ("", "silent")

    def dead_in(self, round: int) -> set[str]:
        """Return the PeerIds of the lost peers that have not finished a round."""
        lost = filter(self.is_lost, self.peers.values())
        return {p.peer for p in lost if not p.last_report or p.last_report.next_round <= round}

    @property
    def trains_alone(self) -> bool:
        """Whether the exchange is switched off at all peers that have joined."""
        return {peer.trains_alone for peer in self.peers.values() if peer.peer} == {True}

    @property
    def lacks_logs(self) -> bool:
        """Whether the logs name sites whose own logs are not here, as at a real site."""
        peers = self.peers.values()
        if self.trains_alone or any(seat.device for seat in self.seats.values()):
            return False  # a fleet lists all its peers
        logged = set().union(*(peer.ids for peer in peers))
        unlogged = set().union(*(peer.known for peer in peers)) - logged
        return len(unlogged) > sum(not peer.ids for peer in peers)

    @property
    def num_members(self) -> int:
        """The number of peers that have taken part, with or without a log."""
        if not self.lacks_logs:
            return len(self.peers)
        return max(len(self.peers), *(peer.most_members for peer in self.peers.values()))

    @property
    def observer(self) -> P | None:
        """The peer whose table of sites is shown: the first that runs, else the last that ran."""
        peers = [peer for peer in self.peers.values() if peer.sites.rows]
        running = next((peer for peer in peers if not peer.ending), None)
        return running or max(peers, key=lambda peer: peer.sites.time, default=None)

    def site_table(self) -> SiteTable | None:
        """Return the observer's table, with the scores and endings from the sites' own logs."""
        if (observer := self.observer) is None:
            return None
        logs = {peer.sites.peer: peer for peer in self.peers.values()}

        def completed(row: SiteRow) -> SiteRow:
            if (peer := logs.get(row.peer)) is None:
                return row
            if peer.label in self.down:
                row = replace(row, state="killed")
            elif peer.ending and (peer is observer or peer.ending == "finished"):
                row = replace(row, state=peer.ending, since=None)
            scores = peer.last_scored.scores("after") if peer.last_scored else {}
            return replace(row, scores={**row.scores, **scores})

        return replace(observer.sites, rows=tuple(map(completed, observer.sites.rows)))

    @property
    def mode(self) -> str:
        """The swarm's ``federate.mode``; empty if no log names it."""
        return next((peer.mode for peer in self.peers.values() if peer.mode), "")

    @property
    def choice(self) -> str:
        """What ``federate.mode: auto`` has chosen, in a sentence; empty without it."""
        return next((peer.choice for peer in self.peers.values() if peer.choice), "")

    @property
    def has_groups(self) -> bool:
        """Whether the members average in groups; known once a round is finished."""
        reports = (peer.last_report for peer in self.peers.values())
        return any(report is not None and report.group is not None for report in reports)

    def handle_fault(self, event: FleetEvent) -> None:
        """Process an event of the fleet, which may begin or end a fault."""
        if not event.fault or not event.ok:
            return
        is_over = event.ends or event.what == "kill"
        lasting = [fault for fault in self.faults if fault.ended is None]
        same = [fault for fault in lasting if fault.name == event.fault]
        if event.what == "heal":
            same, is_over = [fault for fault in lasting if fault.what == "partition"], True
        if is_over:
            for fault in same:
                fault.ended = event.t
        if event.what in ("kill", "start"):
            self.faults.append(
                Fault(event.fault, event.what, event.peers, event.t, event.t, event.round)
            )
            change = self.down.update if event.what == "kill" else self.down.difference_update
            change(event.peers)
        elif not is_over and not same:
            self.faults.append(Fault(event.fault, event.what, event.peers, event.t))

    def ending_round(self, label: str) -> int:
        """Return the round in which a peer has ended.

        For a kill, that is the fleet's round, which the peer itself may not have reached.
        """
        if label not in self.down:
            return self.peers[label].round
        kills = [each for each in self.faults if each.what == "kill" and label in each.peers]
        round = kills[-1].round or self.peers[label].round
        return min(round, self.total_rounds or round)

    def active_faults(self, label: str) -> list[str]:
        """Describe a peer's current faults."""
        active = (each for each in self.faults if each.ended is None and label in each.peers)
        return list(dict.fromkeys(map(str, active)))

    def account(self, round: int) -> RoundAccount:
        """Combine the accounts of all peers that have finished a round."""
        lost = self.dead_in(round)
        accounts = []
        for peer in self.peers.values():
            if (report := peer.reports.get(round)) and report.next_round == round + 1:
                own = account_of(report).revised(peer.merged_later.get(round, ()), lost)
                if report.attested:  # its owners are not those of the model that the peer has taken
                    own = RoundAccount(round, is_known=False)
                accounts.append((report.model_hash, 1, own))
        # A peer with a model of its own expects no number of updates, and old logs lack the mode.
        account = combine(round, accounts, is_shared=any(each.expected for _, _, each in accounts))
        if not account.outcomes or (account.expected and account.group is None):
            return account
        # No report lists all members, so a site's own log must show that it has missed the round.
        away = {
            peer.peer: Outcome.AWAY
            for peer in self.peers.values()
            if next(iter(peer.reports), round) < round
            and (peer.peer in lost or peer.ending or peer.round > round)
            and not (round in peer.reports and peer.reports[round].owners)
        }
        outcomes = {**away, **account.outcomes}
        expected = max(account.expected, len(outcomes))
        group = account.group if self.lacks_logs else None
        return replace(account, outcomes=outcomes, expected=expected, group=group)

    def is_decided(self, round: int, unfinished: Set[str]) -> bool:
        """Whether a round's ``account`` stays the same, whatever these PeerIds go on to report."""
        merged = [each for each in self.reports_of(round) if each.owners]
        models = count_models(merged)
        lead = 2 * max(models.values(), default=0) - models.total()  # of the most common model
        has_majority = self.has_common_model and lead > len(unfinished)
        return has_majority and all(unfinished <= account_of(each).lacking for each in merged)

    def describe_lacking(self, account: RoundAccount, when: str = "") -> str:
        """Say how many updates have counted in a round, and whose have not; empty if all have."""
        lacking = sorted_names(map(self.name_of, account.lacking))
        without = describe_without(lacking, account.never_joined)
        return without and f"{len(account.counted)} of {account.expected} counted{when}{without}"

    def means(self, what: str) -> dict[int, float]:
        """Return the peers' mean of a ``score`` of their reports, by round, where it is known."""
        scores: defaultdict[int, list[tuple[float, int]]] = defaultdict(list)
        measured: set[int] = set()  # not the rounds that have only the scores of earlier ones
        for peer in self.peers.values():
            for number, value in peer.curve(what).items():
                if report := peer.scored_in(number):
                    scores[number].append((value, report.test_samples))
                    measured.add(report.round)
        found = {number: mean_score(scores[number]) for number in sorted(measured)}
        return {number: value for number, value in found.items() if value is not None}

    def scored_in(self, round: int) -> dict[str, RoundReport]:
        """Return by label the reports whose scores count in a round, as ``PeerHistory`` does."""
        reports = {label: each for label, p in self.peers.items() if (each := p.scored_in(round))}
        current = {label: each for label, each in reports.items() if each.round == round}
        return reports if any(map(has_scores, current.values())) else current

    def arrived_shares(self, round: int) -> list[float]:
        """Return ``RoundReport.arrived`` of each peer that has merged in a round.

        A late peer that has the others' average counts with their share. Its own is higher only
        because the missing update is its own.
        """
        accounts = ((each, account_of(each)) for each in self.reports_of(round))
        shares = [
            (each.model_hash, own.arrived, own.outcomes.get(each.peer) in MISSED)
            for each, own in accounts
            if own.arrived is not None
        ]
        usual = {model: share for model, share, is_late in shares if not is_late}
        return [min(s, usual.get(model, s)) if is_late else s for model, s, is_late in shares]

    def score_names(self) -> list[str]:
        """Return the names of the peers' latest scores, the accuracy first."""
        reports = [peer.last_scored for peer in self.peers.values() if peer.last_scored]
        names = (
            name for each in reports for when in ("after", "before") for name in each.scores(when)
        )
        return sorted(dict.fromkeys(names), key=lambda name: name != "accuracy")

    def shared_names(self) -> list[str]:
        """Return the names of the shared metrics that any round had."""
        reports = (report for peer in self.peers.values() for report in peer.reports.values())
        return list(dict.fromkeys(name for report in reports for name in report.shared_metrics))

    @property
    def last_report(self) -> RoundReport | None:
        """A report of the latest round that any peer has finished, if possible one with a merge."""
        reports = [peer.last_report for peer in self.peers.values() if peer.last_report]
        return max(reports, key=lambda each: (each.round, bool(each.owners)), default=None)

    def finishers(self) -> tuple[int, dict[str, RoundReport]]:
        """Return the latest round whose model any peer has, and its holders' reports by label."""
        last = max((peer.model_round for peer in self.peers.values()), default=0)
        holders = (peer for peer in self.peers.values() if peer.model_round == last)
        return last, {peer.label: peer.last_report for peer in holders if peer.last_report}

    def reports_of(self, round: int) -> list[RoundReport]:
        """Return the reports of the peers that have finished a round."""
        return [peer.reports[round] for peer in self.peers.values() if round in peer.reports]

    @property
    def has_common_model(self) -> bool:
        """Whether all peers should have the same model after a round."""
        return self.mode not in PARTIAL_MODES and not self.trains_alone

    def depths(self) -> dict[str, dict[int, float]]:
        """Return each owner's ``OwnerReport.depth`` by round; nothing if all were exact."""
        found: defaultdict[str, dict[int, float]] = defaultdict(dict)
        for peer in self.peers.values():
            for report in peer.reports.values():
                for own in (own for own in report.owners if own.merged):
                    found[own.owner][own.trained_round] = own.depth
        has_layers = any(depth < 1 for each in found.values() for depth in each.values())
        return found if has_layers else {}

    def name_of(self, peer: str) -> str:
        """Return the label of a PeerId, else its site's name, else its last characters."""
        for each in self.peers.values():
            if peer == each.peer or peer in each.ids:
                number = each.ids.get(peer, 1)
                return each.label if number == 1 else f"{each.label}#{number}"
        names = (each.names[peer] for each in self.peers.values() if peer in each.names)
        return next(names, None) or short_id(peer)

    def label_of(self, peer: str) -> str | None:
        """Return the label of a PeerId; None if the run has no such peer."""
        return next((each.label for each in self.peers.values() if each.peer == peer), None)

    def reports(self) -> list[tuple[int, dict[str, RoundReport]]]:
        """Return each round with the reports of the peers that finished it, by label."""
        numbers = sorted({number for peer in self.peers.values() for number in peer.reports})
        return [
            (n, {label: p.reports[n] for label, p in self.peers.items() if n in p.reports})
            for n in numbers
        ]
