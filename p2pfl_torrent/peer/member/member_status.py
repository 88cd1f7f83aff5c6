"""Tells the user what happens in a member's swarm: events, the table of sites, and statistics."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import astuple

import trio

from p2pfl_torrent.config.auto_mode import describe_choice
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.lifecycle.own_activity import DISMISSED, FAILING, STUCK
from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.record.record import Record
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.core.user_events import (
    Joined,
    MemberChanged,
    PeerEvent,
    RoundStarted,
    ScoresShown,
    WaitingForMembers,
    WarningIssued,
)
from p2pfl_torrent.peer.network.swarm_connection import SwarmConnection
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.refusals import Refusals
from p2pfl_torrent.peer.outputs.departures import (
    FINISHED_BY_OTHERS,
    Departures,
    describe_finished_run,
)
from p2pfl_torrent.peer.outputs.site_tracker import SiteTracker
from p2pfl_torrent.peer.outputs.snapshot import changed_settings, take_statistics
from p2pfl_torrent.peer.outputs.user_warnings import warn_user


class MemberStatus:
    """Follows a member and the other sites, for displays and warnings. It decides nothing.

    Attributes:
        sites: makes the table of sites.
    """

    def __init__(
        self,
        local: LocalPeer,
        genesis: Genesis,
        life: Lifecycle,
        connection: SwarmConnection,
        record: Record,
        refusals: Refusals,
    ) -> None:
        self._local = local
        self._feed = local.feed
        self._genesis = genesis
        self._life = life
        self._connection = connection
        self._refusals = refusals
        self.has_lost_member = False  # whether any has been out of reach since this peer joined
        self._departures = Departures(life, lists_sites=bool(local.config.swarm.sites))
        self._has_reported_joining = False
        self._has_joined = False
        self._is_exchanging = False
        self.sites = SiteTracker(
            local.config,
            self._feed.names,
            life,
            connection.exchange.machine,
            record,
            self._phase,
            self._feed.emit,
        )

    def emit(self, event: PeerEvent) -> None:
        """Pass an event of the ``Lifecycle`` to the user."""
        overlaps = self._genesis.terms.overlap
        if isinstance(event, RoundStarted) and self._is_exchanging and not overlaps:
            self._feed.postpone(event)  # until the program has the last round's result
            return
        is_urgent = isinstance(event, WarningIssued) and event.topic in (STUCK, FAILING, DISMISSED)
        self._feed.emit(self._refusals.with_absent(event), is_urgent=is_urgent)
        if isinstance(event, ScoresShown):
            self.sites.add_scores(event.member, event.scores)
        elif isinstance(event, WaitingForMembers):
            self.sites.gather(event.wanted)

    def report_joined(self, round: int) -> None:
        """Emit the event ``Joined``, unless that has been done."""
        if self._has_reported_joining:
            return
        self._has_reported_joining = True
        config = self._local.config
        joined = Joined(
            self._genesis.swarm_id.hex(),
            self._local.id,
            min(round, self._life.total),
            len(self._connection.neighbourhood.members) + 1,
            self._genesis.terms.mode,
            changed_settings(config),
            describe_choice(config),
            self._feed.names.by_id,
            self._local.admission.invited_until,
        )
        self._feed.emit(joined)

    def begin(self) -> None:
        """Record that this peer has joined, and that its program begins to train."""
        self._has_joined = True
        for member in self._life.membership.left_at_start:
            self.note_member_change(MemberChanged(member, "left"))
        self.sites.begin()

    @contextmanager
    def exchanging(self) -> Iterator[None]:
        """Mark the program's wait for a round. Only then a lack of members deserves a warning."""
        self._is_exchanging = True
        try:
            self._warn_of_departures()
            yield
        finally:
            self._is_exchanging = False

    def seconds_for(self, rounds: int) -> float | None:
        """As ``SiteTracker.seconds_for``."""
        return self.sites.seconds_for(rounds)

    def review(self) -> None:
        """Emit the changes in the table of sites. Call this every few seconds."""
        self.sites.review()

    def warn_of_finished_run(self, *, had_result: bool) -> None:
        """Warn, in the program's thread, that the run has no rounds left to train.

        Args:
            had_result: whether this site had finished the run before it was started.
        """
        text = FINISHED_BY_OTHERS
        if had_result:
            text = describe_finished_run(self._local.config, self._life.total, self._feed.advice)
        warn_user(self._feed.names.in_text(text))

    def note_activity(self) -> None:
        """Follow a change of a member's activity."""
        # With secure sums, all publish together, so only activities show who has trained last.
        if self._life.sums is not None:
            self.sites.follow_activity()

    def note_member_change(self, event: MemberChanged) -> None:
        """Follow a member's arrival or departure."""
        if self._has_joined:
            self.has_lost_member |= event.change != "joined"
            self._departures.note(event)
            self._warn_of_departures()

    def _warn_of_departures(self) -> None:
        for warning in self._departures.warnings(is_exchanging=self._is_exchanging):
            self._feed.emit(warning, is_urgent=True)

    def is_deserted(self) -> bool:
        """Whether too few members remain, and all the others have left on purpose."""
        return self._departures.are_final()

    def statistics(self, round: int) -> PeerStatistics:
        """Return a snapshot of this peer's state, while its program is in a round."""
        return take_statistics(
            self._connection.exchange,
            swarm_id=self._genesis.swarm_id,
            round=round,
            total_rounds=self._life.total,
            phase=self._phase(),
            topology=self._genesis.terms.topology.type,
            members=tuple(self._connection.neighbourhood.members),
            now=trio.current_time(),
            traffic=self._local.host.traffic,
            parallel=self._connection.parallel,
            sites=self.sites.table(),
            relayed=astuple(self._local.traversal.circuits.bytes),
            unreachable=self._connection.connectivity.unreachable,
        )

    def _phase(self) -> str:
        """The first round begins for the network while this peer still waits for the members."""
        phase = self._life.phase
        return "joining" if phase == "training" and not self._has_joined else phase
