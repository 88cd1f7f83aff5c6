"""Collects the facts for the table of all sites, and reports the table's changes."""

import math
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace

from p2pfl_torrent.config import PeerConfig, SiteNames
from p2pfl_torrent.core.adaptation.time_rules import SPREAD_SHARE
from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.exchange.short_rounds import other_trainers
from p2pfl_torrent.core.exchange.waiting import ABSENT, Goal, planning_seconds
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.membership.site_table import SiteFacts, site_rows, work_left
from p2pfl_torrent.core.membership.statements import read_name
from p2pfl_torrent.core.peer_statistics import SiteRow, SiteTable
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.record.record import Record
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.run_length import is_unlimited
from p2pfl_torrent.core.user_events import PeerEvent, SitesChanged
from p2pfl_torrent.peer.outputs.participation import RoundCounts
from p2pfl_torrent.wording import mean

RECENT_ROUNDS = 9  # from which the time left is estimated
MAX_SCORES = 8  # of one site; their names come from that site, and no table is wider
MAX_FOLLOWED = 10  # activities for each member that are reported between two reviews


class TableLog:
    """Keeps the latest table, and emits the rows that have changed.

    Attributes:
        names: as in ``SiteFacts``.
    """

    def __init__(self, config: PeerConfig, emit: Callable[[PeerEvent], None]) -> None:
        names = SiteNames(config).by_id
        listed = (*names, *config.security.allow)
        self.names = {PeerId(peer): names.get(peer, "") for peer in listed}
        self.table = SiteTable(config.swarm.name)
        self._emit = emit
        self._emitted: set[SiteRow] = set()

    def update(self, facts: SiteFacts, seconds_left: float | None = None) -> None:
        """Make the table anew."""
        now = round(time.time(), 3)
        rows = site_rows(facts, self.table.rows, now)
        self.table = SiteTable(self.table.name, facts.local, now, facts.round, seconds_left, rows)

    def emit_changes(self) -> None:
        """Emit the rows that differ from those of the last call, if any do."""
        if changed := tuple(row for row in self.table.rows if row not in self._emitted):
            self._emitted = set(self.table.rows)
            self._emit(SitesChanged(replace(self.table, rows=changed)))


class SiteTracker:
    """Makes the table of a peer that is in a swarm.

    Args:
        phase: returns ``PeerStatistics.phase``.

    Attributes:
        counts: of the rounds in which the members have counted.
    """

    def __init__(
        self,
        config: PeerConfig,
        names: SiteNames,
        life: Lifecycle,
        machine: ExchangeMachine,
        record: Record,
        phase: Callable[[], str],
        emit: Callable[[PeerEvent], None],
    ) -> None:
        self._exact_seconds = 0.0
        self._names = names
        self._life = life
        self._state = machine.state
        self._route = machine.route
        self._phase = phase
        self._overlaps = config.federate.overlap
        self._log = TableLog(config, emit)
        self.counts = RoundCounts(
            record,
            is_shared=self._state.mode.has_common_model,
            has_groups=bool(config.topology.group_size),
        )
        self._scores: dict[PeerId, dict[str, float]] = {}
        self._durations: deque[float] = deque(maxlen=RECENT_ROUNDS)
        self._round_began = 0.0
        self._first_round = 1  # since then; a peer that catches up ends several rounds at once
        self._has_left = False
        self._members_wanted = 0
        self._followed = 0  # activities since the last review

    def table(self) -> SiteTable:
        """Return the current table; after this peer has left, its last one."""
        life = self._life
        if life.is_networked and not self._has_left:
            elapsed = life.runtime.now() - self._round_began
            seconds = self.seconds_for(life.total + 1 - life.round, elapsed)
            self._log.update(self._facts(), seconds)
        return self._log.table

    def seconds_for(self, rounds_left: int, elapsed: float = 0.0) -> float | None:
        """Return ``work_left`` for the recent rounds. Any thread may call this."""
        if is_unlimited(self._life.total):
            return None
        return work_left(tuple(self._durations), rounds_left, elapsed, self._exact_seconds)

    def report(self) -> None:
        """Emit what has changed since the last call."""
        self.table()
        self._log.emit_changes()

    def review(self) -> None:
        """As ``report``. Call this every few seconds."""
        self._followed = 0
        self.report()

    def follow_activity(self) -> None:
        """As ``report``, but with a limit, so that no member's announcements can fill the log."""
        self._followed += 1
        if self._followed <= MAX_FOLLOWED * len(self._state.live):
            self.report()

    def gather(self, wanted: int) -> None:
        """Record that this peer waits until the swarm has a number of members."""
        self._members_wanted = wanted
        self.report()

    def begin(self) -> None:
        """Record that the program begins to train."""
        self._round_began = self._life.runtime.now()
        self._first_round = self._life.round
        self.report()

    def leave(self) -> None:
        """Emit the last changes. Without connections, this peer would take the others for lost."""
        self.report()
        self._has_left = True

    def add_scores(self, site: PeerId, scores: Mapping[str, float]) -> None:
        """Record a site's latest scores."""
        merged = {**self._scores.get(site, {}), **scores}
        finite = [(name, value) for name, value in merged.items() if math.isfinite(value)]
        self._scores[site] = dict(finite[:MAX_SCORES])

    def end_round(self, report: RoundReport) -> None:
        """Record a round's duration. Call this before the next round begins."""
        self.table()  # so that no site seems to have trained since the round before
        now = self._life.runtime.now()
        seconds = (now - self._round_began) / max(1, report.next_round - self._first_round)
        self._first_round = report.next_round
        self._round_began = now
        self._durations.append(seconds)
        if not report.solo:
            self._exact_seconds = self._extra_for_exact_round(report, seconds)

    def _extra_for_exact_round(self, report: RoundReport, seconds: float) -> float:
        """Estimate by how much a round in layers would have been longer with exact values."""
        state = self._state
        depth = mean(report.depths) or 1.0
        if depth >= 1:
            return 0.0
        if uplinks := [rate for member in state.live if (rate := state.seen.uplinks.get(member))]:
            # Each member sends its update, and all together send as many bytes of averages.
            per_byte = max(1 / min(uplinks), 2 * (len(uplinks) - 1) / sum(uplinks))
            exact = state.layout.spec.nbytes * per_byte
        else:
            updates = filter(None, (state.registry.find(m, report.round) for m in report.counted))
            published_at = max((update.seen_at for update in updates), default=-math.inf)
            exact = min(report.exchange_seconds, self._life.closed_at - published_at) / depth
        is_possible = exact < SPREAD_SHARE * planning_seconds(state.round_terms, seconds)
        return max(0.0, exact * (1 - depth)) if is_possible else 0.0

    def _facts(self) -> SiteFacts:
        life = self._life
        state = self._state
        states = self._states_outside_roster()
        states[state.local] = self._own_state()
        usual = {member: each.usual_seconds for member, each in life.pace.last_activities.items()}
        usual[state.local] = math.ceil(life.activity.usual_seconds)
        sites = {*self._log.names, *states, *state.live}
        table = life.membership.member_table
        self._names.announce({record.peer: read_name(record.addrs) for record in table})
        named = {site: name for site in sorted(sites) if (name := self._names.by_id.get(site))}
        blocking = self._blocking()
        unsettled: set[PeerId] = set()
        if not self._state.mode.has_common_model or state.group.number is not None:
            # No single entry lists all that have counted, so a member's own signature decides.
            unsettled = {state.local, *state.live, *blocking, *life.membership.finished()}
        return SiteFacts(
            local=state.local,
            names=self._log.names | named,
            states=states,
            round=state.round,
            live=state.live,
            activities=life.pace.activities,
            partners=self._partners(),
            published=state.registry.publishers(state.round),
            blocking=blocking,
            is_waiting=life.activity.is_in_call,
            has_groups=state.group.number is not None,
            may_run_ahead=self._overlaps or not self._state.mode.has_common_model,
            usual_seconds=usual,
            counts=self.counts.count(sites, unsettled),
            scores=self._scores,
            claimants=life.pace.former_keys.claimants(),
        )

    def _partners(self) -> set[PeerId]:
        state = self._state
        if self._life.activity.is_in_sum:  # manifests do not show who has yet to come to a sum
            return state.live.keys() & state.pace.activities.keys() - {state.local}
        return other_trainers(state, self._route) if 0 < state.round <= self._life.total else set()

    def _own_state(self) -> str:
        if self._state.is_disk_full:
            return "full"
        if self._phase() == "seeding":
            return "serving"
        if self._life.activity.is_in_call:
            return "exchanging"
        return "joining" if self._phase() == "joining" else "training"

    def _states_outside_roster(self) -> dict[PeerId, str]:
        membership = self._life.membership
        absent = membership.dead() | membership.left() | membership.stuck()
        states = {member: self._life.wait_reports.cause_of(member) for member in absent}
        for state, members in (  # a later line overrides an earlier one
            ("left", membership.left() - membership.away()),
            ("finished", membership.finished()),
            ("revoked", membership.revoked()),
            ("joining", membership.joining()),
            ("downloading", membership.joining() & self._life.runtime.downloaders()),
        ):
            states.update(dict.fromkeys(members, state))
        return states

    def _blocking(self) -> set[PeerId]:
        life = self._life
        if life.round > life.total:
            return set()
        waits = life.pace.waits(Goal.CLOSE, life.runtime.now())
        blocking = {wait.member for wait in waits if wait.reason in ABSENT}
        if self._phase() == "joining" and len(self._state.live) < self._members_wanted:
            membership = life.membership
            expected = self._log.names.keys() - membership.left_for_good() - membership.revoked()
            joining = membership.joining()
            offline = expected - self._state.live.keys() - joining
            # Sites that are online may only be waiting for the others, like this one.
            blocking = (blocking | offline) - joining or set(joining)
        blocking -= {self._state.local}
        return blocking | life.wait_reports.full_members() | life.wait_reports.stalled_members()
