"""A whole run: its peers, its rounds and its faults."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace

from p2pfl_torrent import wording
from p2pfl_torrent.core import user_events as events
from p2pfl_torrent.core.peer_statistics import PeerStatistics, SiteRow, SiteTable
from p2pfl_torrent.core.round_account import Outcome, RoundAccount
from p2pfl_torrent.core.round_report import RoundReport, account_of
from p2pfl_torrent.runlog.history.fleet import ENDED_EVENT, Fault, FleetEvent, FleetPeer
from p2pfl_torrent.runlog.history.peer_history import PARTIAL_MODES, PeerHistory
from p2pfl_torrent.runlog.history.round_history import RoundHistory

TRANSFERS = (events.ChunkReceived, events.ManifestSeen)
SILENCE = 60.0  # seconds; a running peer writes its statistics at least every five


class RunHistory:
    """A run, from the events of its peers and of its fleet. No event costs more as it grows.

    Args:
        peers: the peers' names or, with their devices and directories, their seats.

    Attributes:
        topology: a short name of the overlay, such as ``mesh of 3``.
        total_rounds: the planned number; while it is 0, it and the topology come from statistics.
        is_fleet: whether a launcher logs faults and the end of the run.
        peers: the peers, by label.
        renames_peers: whether a peer has its label only until its log names its site.
        score_names, shared_names: those of ``evaluate``, the accuracy first, and of shared metrics.
        shown_scores: the scores that members have shown in sums, by round and PeerId.
        declared_dead: for a PeerId, when any peer last declared it dead.
        fleet_events, faults: the oldest first.
        down: the labels of the peers that a fault killed and that were not started again.
        has_ended: whether the launcher has logged the end.
        simulated_time: a sentence if the run was on virtual time; else "".
        training, congestion: as in ``FleetFile``.
        has_wrong_clocks: whether the times in a log follow the fault ``clock_skew``.
        unreadable_lines: the number of lines in the logs that were skipped.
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
        self.name = name
        self.topology = topology
        self.total_rounds = total_rounds
        self.is_fleet = is_fleet
        self.peers: dict[str, PeerHistory] = {}
        self.renames_peers = False
        self.score_names: list[str] = []
        self.shared_names: list[str] = []
        self.shown_scores: defaultdict[tuple[int, str], dict[str, float]] = defaultdict(dict)
        self.declared_dead: dict[str, float] = {}
        self.fleet_events: list[FleetEvent] = []
        self.faults: list[Fault] = []
        self.down: set[str] = set()
        self.has_ended = False
        self.simulated_time = self.training = self.congestion = ""
        self.has_wrong_clocks = True
        self.unreadable_lines = 0
        self._names: dict[str, str] = {}  # of all PeerIds in the logs; empty if one has no name
        self._most_members = 0
        self._merged_later: defaultdict[int, set[str]] = defaultdict(set)  # by round of training
        self._rounds: dict[int, RoundHistory] = {}
        for each in peers:
            self.add_peer(FleetPeer(each, "", "") if isinstance(each, str) else each)

    # --- what changes it. Each of these returns the lines that a ``LiveRun`` shows ---------------

    def add_peer(self, seat: FleetPeer) -> PeerHistory:
        """Add a peer, and return it."""
        return self.peers.setdefault(seat.label, PeerHistory(seat.label, seat))

    def handle_event(self, label: str, event: events.PeerEvent, t: float = 0.0) -> list[str]:
        """Process an event that a peer has logged at the time ``t``."""
        peer = self.peers[label]
        if isinstance(event, TRANSFERS):  # most events are these
            peer.handle_event(event, t)
            return []
        if isinstance(event, events.RoundStarted) and 0 < self.total_rounds < event.round:
            return []  # a peer logs the start of another round after the last one
        peer.handle_event(event, t)
        if label in self.down:  # its log may be read later than the kill
            peer.phase = "killed"
        match event:
            case events.Joined():
                self._names.update(event.names)
                self._rename(peer)
            case events.SitesChanged():
                for row in event.table.rows:
                    self._names[row.peer] = row.name or self._names.get(row.peer, "")
                self._rename(peer)
            case events.RoundStarted():
                self._most_members = max(self._most_members, event.members)
            case events.RoundFinished():
                self._finish(event.report)
            case events.MemberChanged(change="dead"):
                self.declared_dead[event.member] = max(t, self.declared_dead.get(event.member, t))
            case events.ScoresShown():
                self.shown_scores[event.round, event.member].update(event.scores)
        return self._describe(peer, event)

    def handle_fleet_event(self, event: FleetEvent) -> list[str]:
        """Process an event of the fleet, which may begin or end a fault."""
        self.fleet_events.append(event)
        self.has_ended |= event.what == ENDED_EVENT
        if not event.fault or not event.ok:
            return []
        is_over = event.ends or event.what in ("kill", "heal")
        lasting = [fault for fault in self.faults if fault.ended is None]
        same = [fault for fault in lasting if fault.name == event.fault]
        if event.what == "heal":
            same = [fault for fault in lasting if fault.what == "partition"]
        for fault in same if is_over else ():
            fault.ended = event.t
        if event.what in ("kill", "start"):
            self.faults.append(
                Fault(event.fault, event.what, event.peers, event.t, event.t, event.round)
            )
            for label in self.peers.keys() & event.peers:
                (self.down.add if event.what == "kill" else self.down.discard)(label)
                self.peers[label].phase = "killed" if event.what == "kill" else "starting"
        elif not is_over and not same:
            self.faults.append(Fault(event.fault, event.what, event.peers, event.t))
        return []

    def update_statistics(self, label: str, snapshot: PeerStatistics) -> None:
        """Process a peer's statistics."""
        if not self.total_rounds:
            self.topology = snapshot.topology
            self.total_rounds = snapshot.total_rounds
        self.peers[label].update_statistics(snapshot)
        if label in self.down:
            self.peers[label].phase = "killed"

    def _describe(self, peer: PeerHistory, event: events.PeerEvent) -> list[str]:
        return []

    def _finish(self, report: RoundReport) -> None:
        for number in range(report.round, max(report.round + 1, report.next_round)):
            self._rounds.pop(number, None)
        self._most_members = max(self._most_members, report.members)
        for own in report.owners:
            self._names.setdefault(own.owner, "")
        if any(own.status == "late" for own in report.owners):
            for site, number in account_of(report).late:
                self._merged_later[number].add(site)
        names = dict.fromkeys(
            [*self.score_names, *report.scores("after"), *report.scores("before")]
        )
        self.score_names = sorted(names, key=lambda name: name != "accuracy")
        self.shared_names = list(dict.fromkeys([*self.shared_names, *report.shared_metrics]))

    def _rename(self, peer: PeerHistory) -> None:
        """Name a peer with a single key after its site, unless another has that label."""
        name = self._names.get(next(iter(peer.ids)), "") if len(peer.ids) == 1 else ""
        if self.renames_peers and name and name not in self.peers:
            peer.label = name
            self._rounds.clear()
            self.peers = {each.label: each for each in self.peers.values()}

    # --- the peers ---------------------------------------------------------------------------

    def name_of(self, peer: str) -> str:
        """Return the label of a PeerId, else its site's name, else its last characters."""
        for each in self.peers.values():
            if peer == each.peer or peer in each.ids:
                number = each.ids.get(peer, 1)
                return each.label if number == 1 else f"{each.label}#{number}"
        return self._names.get(peer) or wording.short_id(peer)

    def name_with_device(self, peer: str) -> str:
        """Return the name of a PeerId and, in a fleet, its device."""
        name = self.name_of(peer)
        device = self.peers[name].seat.device if name in self.peers else ""
        return f"{name} ({device})" if device else name

    @property
    def labels(self) -> dict[str, str]:
        """The label of each PeerId whose log is here."""
        return {key: peer.label for peer in self.peers.values() for key in (peer.peer, *peer.ids)}

    @property
    def has_names(self) -> bool:
        """Whether any site has a name."""
        return any(self._names.values())

    @property
    def lacks_logs(self) -> bool:
        """Whether the logs name sites whose own logs are not here, as at a real site."""
        peers = self.peers.values()
        if self.trains_alone or any(peer.seat.device for peer in peers):
            return False  # a fleet lists all its peers
        return len(self._names.keys() - self.labels) > sum(not peer.ids for peer in peers)

    @property
    def where_logged(self) -> str:
        """`` at north`` for a figure that covers only some sites; empty if it covers all."""
        return f" at {wording.named(list(self.peers))}" if self.lacks_logs else ""

    @property
    def num_members(self) -> int:
        """The number of peers that have taken part, with or without a log."""
        return max(len(self.peers), self._most_members if self.lacks_logs else 0)

    def is_lost(self, peer: PeerHistory) -> bool:
        """Whether a peer's log has no end, and it was killed or declared dead since it last wrote.

        A peer that is only cut off goes on writing, and so its own log outweighs the others' word.
        """
        is_dead = peer.label in self.down or self.declared_dead.get(peer.peer, 0) > peer.last_event
        return is_dead and peer.ending in ("", "silent")

    def dead_in(self, round: int) -> set[str]:
        """Return the PeerIds of the lost peers that have not finished a round."""
        lost = filter(self.is_lost, self.peers.values())
        return {p.peer for p in lost if not p.has_closed(round)}

    @property
    def killed(self) -> set[str]:
        """The labels of the peers that a fault has ever killed."""
        return {label for fault in self.faults if fault.what == "kill" for label in fault.peers}

    def active_faults(self, label: str) -> list[str]:
        """Describe a peer's current faults."""
        active = (each for each in self.faults if each.ended is None and label in each.peers)
        return list(dict.fromkeys(map(str, active)))

    def ending_round(self, label: str) -> int:
        """Return the round in which a peer has ended; for a kill, that is the fleet's round."""
        kills = [each for each in self.faults if each.what == "kill" and label in each.peers]
        round = (kills[-1].round if kills and label in self.down else 0) or self.peers[label].round
        return min(round, self.total_rounds or round)

    @property
    def observer(self) -> PeerHistory | None:
        """The peer whose table of sites is shown: the first that runs, else the last that ran."""
        peers = [peer for peer in self.peers.values() if peer.sites.rows]
        running = next((peer for peer in peers if not peer.has_ended), None)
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
            scored = None if peer.has_old_scores else peer.last_scored
            return replace(row, scores={**row.scores, **(scored.scores("after") if scored else {})})

        return replace(observer.sites, rows=tuple(map(completed, observer.sites.rows)))

    @property
    def timed_peers(self) -> list[PeerHistory]:
        """The peers whose logged times no fault has changed; if there are none, all."""
        skews = (each for each in self.faults if each.what == "clock_skew")
        wrong = {label for each in skews for label in each.peers if self.has_wrong_clocks}
        return [p for p in self.peers.values() if p.label not in wrong] or list(self.peers.values())

    @property
    def began(self) -> float:
        """The time of the first event."""
        return min(filter(None, (peer.first_event for peer in self.timed_peers)), default=0.0)

    @property
    def ended(self) -> float:
        """The time of the last event."""
        return max((peer.last_event for peer in self.timed_peers), default=0.0)

    # --- the settings ------------------------------------------------------------------------

    def setting(self, key: str) -> str:
        """Return the value that the first peer has set for a key; empty for the default."""
        values = (peer.joined.settings.get(key, "") for peer in self.peers.values())
        return next(filter(None, values), "")

    @property
    def mode(self) -> str:
        """The swarm's ``federate.mode``; empty if no log names it."""
        return next(filter(None, (peer.joined.mode for peer in self.peers.values())), "")

    @property
    def choice(self) -> str:
        """What ``federate.mode: auto`` has chosen, in a sentence; empty without it."""
        return next(filter(None, (peer.joined.choice for peer in self.peers.values())), "")

    @property
    def is_sampled(self) -> bool:
        """Whether only some members are drawn to train in a round."""
        return self.setting("federate.sample") not in ("", "0", "0.0", "1", "1.0")

    @property
    def trains_alone(self) -> bool:
        """Whether the user has switched the exchange off, as in a sweep's baselines."""
        return self.setting("bittorrent.enable") == "False"

    @property
    def has_common_model(self) -> bool:
        """Whether all peers should have the same model after a round."""
        return self.mode not in PARTIAL_MODES and not self.trains_alone

    @property
    def has_groups(self) -> bool:
        """Whether the members average in groups; known once a round is finished."""
        reports = (peer.last_report for peer in self.peers.values())
        return any(report is not None and report.group is not None for report in reports)

    # --- the rounds --------------------------------------------------------------------------

    @property
    def last_report(self) -> RoundReport | None:
        """A report of the latest round that any peer has finished, if possible one with a merge."""
        reports = [peer.last_report for peer in self.peers.values() if peer.last_report]
        return max(reports, key=lambda each: (each.round, bool(each.owners)), default=None)

    def round(self, number: int) -> RoundHistory:
        """Return a round, with the reports that are known so far."""
        if number not in self._rounds:
            peers = self.peers.values()
            reports = {peer.label: peer.reports[number] for peer in peers if number in peer.reports}
            held = {peer.label: peer.held[number] for peer in peers if number in peer.held}
            carried = {peer.label: peer.carried[number] for peer in peers if number in peer.carried}
            self._rounds[number] = RoundHistory(number, reports, held, carried)
        return self._rounds[number]

    def rounds(self) -> list[RoundHistory]:
        """Return the rounds that any peer has finished, in order."""
        numbers = set().union(*(peer.reports for peer in self.peers.values()))
        return [self.round(number) for number in sorted(numbers)]

    def final_round(self) -> RoundHistory:
        """Return the latest round of which any peer has the model, as the peers have left it.

        Unlike ``round``, it has the models, scores and times of peers that took the others' model
        at the end.
        """
        last = max((peer.model_round for peer in self.peers.values()), default=0)
        holders = [peer for peer in self.peers.values() if peer.model_round == last]
        reports = {peer.label: peer.last_report for peer in holders if peer.last_report}
        peers = self.peers.values()
        held = {peer.label: peer.held[last] for peer in peers if last in peer.held}
        taken = {peer.label: peer.final for peer in holders if peer.final}
        carried = {p.label: p.carried[last] for p in holders if last in p.carried and not p.final}
        return RoundHistory(last, reports, held | taken, carried)

    def means(self, name: str, when: str) -> dict[int, float]:
        """Return ``RoundHistory.mean`` by round, where it is known."""
        numbers = {number for peer in self.peers.values() for number in (*peer.reports, *peer.held)}
        means = {number: self.round(number).mean(name, when) for number in sorted(numbers)}
        return {number: value for number, value in means.items() if value is not None}

    def main_score(self) -> tuple[str, str]:
        """Return the name of the first score, or else of the training's loss, and its "before"."""
        return (self.score_names[0], "before") if self.score_names else ("loss", "training")

    def account(self, round: int) -> RoundAccount:
        """Return the account of a round, with what has turned out since."""
        lost = self.dead_in(round)
        account = self.round(round).merges.account.revised(self._merged_later[round], lost)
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

    def describe_lacking(self, account: RoundAccount, when: str = "") -> str:
        """Say how many updates have counted in a round, and whose have not; empty if all have."""
        lacking = wording.sorted_names(map(self.name_of, account.lacking))
        without = wording.describe_without(lacking, account.never_joined)
        return without and f"{len(account.counted)} of {account.expected} counted{when}{without}"

    def how_missed(self, peer: PeerHistory, account: RoundAccount) -> str:
        """Return the sentence for a peer that has caught up with a round; empty if it has not.

        A peer that has just come, or come back, was not too late unless the others waited for it.
        """
        report = peer.reports.get(account.round)
        if report is None or not report.late or report.peer in account.counted:
            return ""
        outcome = account.outcome(report.peer)
        is_new = account.round in peer.joining_rounds and (peer.was_restarted or account.round > 1)
        is_away = account.outcomes and outcome in (Outcome.AWAY, Outcome.EXCUSED)
        return (
            wording.ABSENT if is_away or (is_new and outcome != Outcome.TOO_LATE) else wording.LATE
        )
