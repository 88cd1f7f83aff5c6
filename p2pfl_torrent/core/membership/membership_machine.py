"""Which peers are members of the swarm, and whether they are alive: one peer's view, without I/O.

This is a SWIM-style membership protocol. Every peer monitors its neighbours only. The status of
another peer changes like this:

    unknown --> joining --> live --> suspected --> dead
                             ^           |          |
                             +-----------+----------+

    unknown   --> joining    its first record was received
    joining   --> live       its record says that it is ACTIVE
    live      --> suspected  a member could not reach it, and published a suspicion
    suspected --> live       it refuted the suspicion by a record with a higher incarnation
    suspected --> dead       two members suspect it, and it did not refute in ``confirm_grace``
    joining   --> dead       likewise
    dead      --> live       it came back, with a record with a higher incarnation
    live      --> joining    its record says that its program is stuck
    any       --> left       its record says that it has LEFT

One witness is enough if no other member is left that could confirm the suspicion. If anything is
received from a peer after enough members suspected it, it is not declared dead but probed, so that
it learns of the suspicions and refutes them. In a closed swarm, a peer whose access ends counts as
dead.

Methods return effects, which the caller carries out in order. None of them blocks.
"""

import random
from collections.abc import Iterable, Sequence

from p2pfl_torrent.core.errors import LocalProtocolError
from p2pfl_torrent.core.membership.activity import Activity, Task, read_activity
from p2pfl_torrent.core.membership.admission import Admission
from p2pfl_torrent.core.membership.contacts import Contacts
from p2pfl_torrent.core.membership.failure_detector import (
    PING_INTERVAL,
    FailureDetector,
    FailureDetectorPolicy,
)
from p2pfl_torrent.core.membership.failure_votes import FailureVotes, SuspicionState
from p2pfl_torrent.core.membership.member_table import MemberDelta, MemberTable
from p2pfl_torrent.core.membership.membership_effects import (
    ActivityChanged,
    DownlinkChanged,
    DuplicateIdentity,
    GossipStatements,
    Member,
    MembershipEffect,
    ReportMemberChange,
    RosterChanged,
)
from p2pfl_torrent.core.membership.own_record import OwnRecord
from p2pfl_torrent.core.membership.roster import Roster
from p2pfl_torrent.core.membership.statements import (
    ACTIVE,
    JOINING,
    LEFT,
    Farewell,
    has_result,
    read_downlink,
    read_farewell,
    read_no_path,
    spread_entry,
)
from p2pfl_torrent.core.membership.suspicions import Suspicions
from p2pfl_torrent.core.membership.sync_scheduler import PeerAddress, SyncScheduler
from p2pfl_torrent.core.peers import PeerId, Sign, Verify
from p2pfl_torrent.core.user_events import MemberChanged


class Membership:
    """The membership state machine of one peer in one swarm. The peer starts as JOINING.

    Attributes:
        local: this peer.
        policy: timeouts and intervals of the failure detector.
        member_table: the newest statements about all members.
        result: the last round and the hash of its model, once this peer has finished the run.
        farewell: why this peer leaves, if it has no result.
        left_at_start: members that began a round and left, while this peer was ready and about to
            begin; each with that round.
        missing_paths: for each member that cannot reach one that it needs, that member.
        away_at: when the others last took this peer for dead, as far as it can tell.
        joined_before: the ``joined_round`` that the others knew of this peer before its restart; 0
            if they did not know it.
        keeps_position: whether its ``joined_round`` stays after an outage, because the others
            keep their round open for it. That may be the round before its own.
        is_calm: whether the run was under way at the last tick, and nothing had happened lately.
        has_news: whether a statement has changed, or an edge was lost, since the last tick.
        next_tick: when ``tick`` is due. While the peer is calm, news make it due at once.
    """

    def __init__(
        self,
        *,
        local: PeerId,
        addrs: Sequence[str],
        swarm: bytes,
        seed: int,
        sign: Sign,
        verify: Verify,
        rng: random.Random,
        now: float,
        policy: FailureDetectorPolicy | None = None,
        entry_points: Sequence[PeerAddress] = (),
        former_members: Sequence[PeerAddress] = (),
        admission: Admission | None = None,
        name: str = "",
    ) -> None:
        """Start without any other member.

        Args:
            entry_points: bootstrap nodes with their addresses.
            former_members: members known from before a restart, with their addresses.
            admission: decides which peers may be members, in a swarm that is not open.
            name: of this peer's site, which its record announces.
        """
        self.local = local
        self.policy = policy or FailureDetectorPolicy()
        self.result: tuple[int, bytes] | None = None
        self.farewell: Farewell | None = None
        self.away_at = float("-inf")
        self.joined_before = 0
        self.keeps_position = False
        self.left_at_start: dict[PeerId, int] = {}
        self.missing_paths: dict[PeerId, PeerId] = {}
        self.member_table = MemberTable(
            swarm, verify, admission.verify_member if admission else None
        )
        self._own = OwnRecord(local, addrs, name, self.member_table, sign, admission)
        self._activities: dict[PeerId, Activity | None] = {}  # as they were last reported
        self._downlinks: dict[PeerId, int] = {}  # likewise
        self._admission = admission
        self._failure_detector = FailureDetector(self.policy)
        self._votes = FailureVotes(local, self.member_table, self._is_allowed)
        self._round = 0
        self._roster = Roster(self.member_table, self._votes, seed)
        self._effects: list[MembershipEffect] = []  # the parts below add to it, too
        others = [at for at in entry_points if at[0] != local]
        former = [at for at in former_members if at[0] != local]
        self._sync_scheduler = SyncScheduler(self.policy, others, rng, now, former)
        self._contacts = Contacts(
            local,
            self.member_table,
            self._roster,
            self._votes,
            self._failure_detector,
            self._sync_scheduler,
            self._effects,
        )
        self._suspicions = Suspicions(
            self._own,
            self.member_table,
            self._votes,
            self._failure_detector,
            self._contacts,
            self._effects,
            self._update_status,
        )
        self._cleared_at: dict[PeerId, float] = {}  # when a new record last ended a suspicion
        self.is_calm = False
        self.next_tick = now + self.policy.tick
        self._last_tick = now
        self._unrest_at = now
        self.has_news = False
        self._must_refute = False
        # The last times at which this peer was disconnected from most members, at which they must
        # have declared it dead, and at which it refuted a suspicion.
        self._disconnected_at = float("-inf")
        self._presumed_dead_at = float("-inf")
        self._refuted_at = float("-inf")
        self._publish_record()
        self._effects.clear()  # there is no other peer yet

    # --- queries -------------------------------------------------------------------------------

    def roster(self) -> tuple[Member, ...]:
        """The live and suspected members in join order, with this peer if it is ready."""
        return self._roster.members()

    def dead(self) -> frozenset[PeerId]:
        """Members that were declared dead."""
        return self._roster.with_status("dead")

    def dead_but_sending(self, since: float) -> frozenset[PeerId]:
        """Dead members from which bytes have arrived after the verdict, and after ``since``.

        On a slow link, their refutation can wait behind chunks for minutes.
        """
        return frozenset(
            peer
            for peer in self.dead().intersection(self._suspicions.declared_dead_at)
            if self._failure_detector.seen_since(
                peer, max(since, self._suspicions.declared_dead_at[peer])
            )
        )

    def unsteady(self, since: float) -> frozenset[PeerId]:
        """Members that have refuted a suspicion after ``since``, whether they are live now or not.

        Across a full link, members are suspected and return again and again.
        """
        return frozenset(peer for peer, time in self._cleared_at.items() if time > since)

    def left(self) -> frozenset[PeerId]:
        """Members that have left."""
        return self._roster.with_status("left")

    def left_for_good(self) -> frozenset[PeerId]:
        """Members that have left before the end of the run, and do not mean to return."""
        return frozenset(peer for peer, each in self._farewells().items() if each and each.is_final)

    def finished(self) -> frozenset[PeerId]:
        """Members that have left with the final model."""
        records = filter(None, map(self.member_table.get, self.left()))
        return frozenset(PeerId(record.peer) for record in records if has_result(record.addrs))

    def _farewells(self) -> dict[PeerId, Farewell | None]:
        records = filter(None, map(self.member_table.get, self.left()))
        return {PeerId(record.peer): read_farewell(record.addrs) for record in records}

    def revoked(self) -> frozenset[PeerId]:
        """Members whose access was revoked or has ended. They are among the dead, too."""
        return frozenset(peer for peer in self.dead() if not self._is_allowed(peer))

    def away(self) -> frozenset[PeerId]:
        """Other peers that are not live, but may be again: they are dead, stopped or joining."""
        stopped = {peer for peer, each in self._farewells().items() if each and not each.is_final}
        found = (stopped | self.dead() | self.joining()) - {self.local}
        return frozenset(filter(self._is_allowed, found))

    def former(self) -> frozenset[PeerId]:
        """Admitted peers that have been members, and have left, are stuck or are starting again."""
        peers = filter(self._is_allowed, self.left() | self._roster.with_status("joining"))
        records = filter(None, map(self.member_table.get, peers))
        return frozenset(PeerId(record.peer) for record in records if record.joined_round)

    def _is_allowed(self, peer: PeerId) -> bool:
        return self._admission is None or self._admission.is_allowed(peer)

    @property
    def health_multiplier(self) -> float:
        """This peer's local health multiplier: 1 if it keeps up, more if it is slow."""
        return self._failure_detector.health.multiplier

    def allowed_silence(self, peer: PeerId) -> float:
        """The seconds for which a neighbour may be silent before it is probed."""
        return self._failure_detector.silence_before_probe(peer)

    def silence(self, peer: PeerId, now: float) -> float:
        """The seconds since the last byte from a peer; 0 if none has ever arrived."""
        last_seen = self._failure_detector.last_seen(peer)
        return 0.0 if last_seen is None else now - last_seen

    def silent_neighbours(self, now: float) -> list[PeerId]:
        """The neighbours whose connections may have stopped working."""
        return list(filter(self._votes.is_present, self._failure_detector.silent_peers(now)))

    def joining(self) -> frozenset[PeerId]:
        """Peers that have joined but are not ready yet."""
        return self._roster.with_status("joining") - self.stuck()

    def stuck(self) -> frozenset[PeerId]:
        """Peers that have left the roster because their programs are stuck."""
        found = ((peer, self._activities.get(peer)) for peer in self._roster.with_status("joining"))
        return frozenset(peer for peer, each in found if each and each.task is Task.STUCK)

    def addrs(self, peer: PeerId) -> tuple[str, ...]:
        """The addresses at which a peer can be dialled; empty if they are unknown."""
        return self.member_table.addrs(peer)

    def record(self) -> bytes:
        """This peer's own signed record, for a Hello message; ``receive_statements`` reads it."""
        return self.member_table.record_bytes(self.local)

    def statements(self) -> bytes:
        """All statements, for a peer that joins."""
        return self.member_table.delta_for(b"")

    # --- actions of this peer ------------------------------------------------------------------

    def set_resumable(self, round: int) -> list[MembershipEffect]:
        """Announce after a restart that this peer has the weights to start ``round``.

        To be called before any other peer is known, so the record is sent to none directly.
        """
        self._publish_record(joined_round=round)
        return self._take_effects()

    def set_ready(self, joined_round: int) -> list[MembershipEffect]:
        """Become an active member, or take part again after catching up.

        Args:
            joined_round: the first round in which the other members wait for this peer.
        """
        if joined_round < 1:
            raise LocalProtocolError(f"members join in round 1 or later, not in {joined_round}")
        is_known = self._own.status == ACTIVE and self._own.joined_round == joined_round
        if self._round or not is_known:  # all members are ready again when the first round begins
            self._publish_record(status=ACTIVE, joined_round=joined_round)
            self._contacts.send_to_random(self.record())
        for peer in filter(self._votes.lacks_own_vote, sorted(self.dead())):
            self._contacts.probe(peer)
        return self._take_effects()

    def set_activity(self, activity: Activity | None) -> list[MembershipEffect]:
        """Announce what this peer does. If it is stuck, it is no member until ``set_ready``."""
        if self._own.status != LEFT:
            self._own.activity = activity
            is_stuck = activity is not None and activity.task is Task.STUCK
            self._publish_record(status=JOINING if is_stuck else None)
            self._contacts.send_to_random(self.record())
        return self._take_effects()

    def set_downlink(self, rate: int) -> list[MembershipEffect]:
        """Announce a slow downlink in bytes per second, if it is new; 0 withdraws that."""
        if rate != self._own.downlink and self._own.status != LEFT:
            self._own.downlink = rate
            self._publish_record()
        return self._take_effects()

    def set_classes(self, entry: str) -> list[MembershipEffect]:
        """Announce an entry that begins with ``CLASSES``, if it is new."""
        if entry != self._own.classes and self._own.status != LEFT:
            self._own.classes = entry
            self._publish_record()
        return self._take_effects()

    def set_no_path(self, member: PeerId | None) -> list[MembershipEffect]:
        """Announce a member that this peer needs and cannot reach, or none, if that is new."""
        if member != self._own.no_path and self._own.status != LEFT:
            self._own.no_path = member
            self._publish_record()
            self._contacts.send_to_random(self.record())
        return self._take_effects()

    def set_spread(self, seconds: float) -> list[MembershipEffect]:
        """Announce a ``spread_entry``."""
        if self._own.status != LEFT:
            self._own.spread = spread_entry(seconds)
            self._publish_record()
        return self._take_effects()

    def moved(self, addrs: Sequence[str]) -> list[MembershipEffect]:
        """Announce this peer's addresses if they have changed, also to the entry points."""
        if tuple(addrs) != self._own.addrs and self._own.status != LEFT:
            self._own.addrs = tuple(addrs)
            self._publish_record()
            self._contacts.send_to_random(self.record())
            self._contacts.send_to_entry_points(self.record())
        return self._take_effects()

    def leave(self) -> list[MembershipEffect]:
        """Announce that this peer leaves, and with which ``result`` or ``farewell``.

        Afterwards it suspects no other member, and does not refute suspicions.
        """
        if self._own.status != LEFT:
            self._own.leave(self.result, self.farewell, self._round)
            self._publish_record()
            self._contacts.send_to_random(self.record())
        return self._take_effects()

    def round_changed(self, round: int) -> None:
        """Set the round in which this peer is; 0 before the first."""
        self._round = round

    def watch(self, neighbours: Iterable[PeerId], now: float) -> None:
        """Monitor these neighbours for failure, and no other peer."""
        others = (peer for peer in neighbours if peer != self.local)
        self._failure_detector.watch(others, now)

    # --- events --------------------------------------------------------------------------------

    def mark_seen(self, peer: PeerId, now: float, round_trip: float | None = None) -> None:
        """Record that bytes were received from a peer. It is cheap enough to call for each read.

        Args:
            round_trip: the measured round trip in seconds, if the bytes are the answer to a ping.
        """
        if peer in self.member_table:
            self._failure_detector.mark_seen(peer, now, round_trip)

    def admission_changed(self, peer: PeerId) -> list[MembershipEffect]:
        """Handle a peer's admission or the end of its access.

        If it is this peer, publish a record with its new credential.
        """
        if peer == self.local:
            self._publish_record()
        elif peer in self.member_table:
            self._update_status(peer)
            self._roster.is_changed |= not self._is_allowed(peer)  # it may have been away
        return self._take_effects()

    def edge_lost(self, peer: PeerId) -> list[MembershipEffect]:
        """Handle a connection to a neighbour that broke or could not be opened."""
        if self._own.status != LEFT and self._votes.is_present(peer):
            must_probe = self._failure_detector.edge_lost(peer)
            if must_probe:
                self.has_news = True
                self._contacts.probe(peer)
        return self._take_effects()

    def expect_circuit(self, peer: PeerId, now: float) -> None:
        """Give a silent neighbour the time to connect through a relay before it is declared dead.

        The connection to a silent relay is closed, which makes a running probe fail early.
        """
        self._suspicions.expect_circuit(peer, now)

    def request_finished(self, *, in_time: bool) -> None:
        """Record that the request of a ``ProbeMember`` or ``SyncWith`` effect ended.

        Args:
            in_time: False if it timed out; True if it was answered or refused.
        """
        self._failure_detector.health.request_finished(in_time)

    def probe_finished(self, peer: PeerId, ok: bool, now: float) -> list[MembershipEffect]:
        """Handle the result of a ``ProbeMember`` effect."""
        self._failure_detector.end_probe(peer, now)
        if ok:
            self.mark_seen(peer, now)
        elif self._own.status == ACTIVE and self._suspicions.should_suspect(peer, now):
            self._suspicions.suspect(peer, now)
        return self._take_effects()

    def receive_statements(self, data: bytes, sender: PeerId, now: float) -> list[MembershipEffect]:
        """Merge a batch of statements, received by whatever protocol.

        Raises:
            RemoteProtocolError: a statement is malformed, badly signed or of another swarm. Then
                none is merged.
        """
        delta = self.member_table.merge(data)
        if delta:
            self._apply_delta(delta, sender, now)
        return self._take_effects()

    def tick(self, now: float) -> list[MembershipEffect]:
        """Do what is due at this time; to be called at ``next_tick``, or more often."""
        gap = self.policy.tick + max(0.0, now - self.next_tick)  # as if the last tick were recent
        if gap > self.policy.pause_threshold:
            self._exclude_pause(now - self._last_tick, now)
        self._failure_detector.health.record_tick(gap, self.policy.tick)
        self._last_tick = now
        self._plan_next_tick(now)
        if self._own.status == LEFT:
            return self._take_effects()
        if not self.is_calm:
            self._detect_failures(now)
        if self._sync_scheduler.due(
            now,
            started=self._round > 0,
            members=len(self.member_table),
            health_multiplier=self.health_multiplier,
        ):
            self._contacts.sync_with_random(started=self._round > 0, is_calm=self.is_calm)
        return self._take_effects()

    def _plan_next_tick(self, now: float) -> None:
        detector = self._failure_detector
        silence_begins = detector.silence_begins()
        is_amiss = self._must_refute or bool(self._votes.suspicions or self.dead())
        if is_amiss or self.has_news or silence_begins <= now or detector.health.is_late:
            self._unrest_at = now
        self.has_news = False
        self.is_calm = self._round > 0 and now >= self._unrest_at + self.policy.calm_after
        self.next_tick = now + min(PING_INTERVAL, detector.scaled_timeout(self.policy.tick))
        if self.is_calm:  # it wakes with the pings, and often enough to notice a pause
            next_pings = now + PING_INTERVAL - now % PING_INTERVAL
            self.next_tick = min(next_pings, silence_begins)

    def _exclude_pause(self, gap: float, now: float) -> None:
        """Exclude a gap between two ticks, in which this process was paused."""
        self._failure_detector.process_paused(gap, now)
        self._votes.process_paused(gap)
        if gap >= self.policy.suspect_after:
            self._disconnected_at = now
        if gap >= self.policy.presumed_dead_after:
            self._presumed_dead_at = self.away_at = now
        self._sync_scheduler.sync_now(now)

    def _detect_failures(self, now: float) -> None:
        for peer in list(self._failure_detector.peers_to_probe(now)):
            if self._votes.is_present(peer):
                self._contacts.probe(peer)
        for subject in sorted(self._votes.suspicions):
            self._suspicions.advance(subject, self._votes.suspicions[subject], now)
        if self._votes.lost_majority():
            self._disconnected_at = now
        if self._votes.declared_majority_dead():
            self._presumed_dead_at = self.away_at = now
        if self._must_refute:
            self._refute(now)

    # --- this peer's record --------------------------------------------------------------------

    def _publish_record(
        self, *, status: int | None = None, joined_round: int | None = None
    ) -> None:
        """Replace this peer's record by one with a higher incarnation and the given changes."""
        if status is not None:
            self._own.status = status
        if joined_round is not None:
            self._own.joined_round = joined_round
        self._own.publish()
        self._must_refute = False
        self._effects.append(GossipStatements(self.record()))
        self._update_status(self.local)

    def _replace_foreign_record(self, now: float) -> None:
        """Replace a record of this peer that this process did not sign."""
        foreign = self.member_table.get(self.local)
        assert foreign is not None
        had_duplicate = self._own.has_duplicate
        self._own.count_foreign(foreign)
        self._publish_record()
        self.joined_before = foreign.joined_round
        if not self._own.has_duplicate:
            # If there is a second process, it soon sends another such record.
            self._sync_scheduler.sync_now(now)
        elif not had_duplicate:
            self._effects.append(DuplicateIdentity(foreign.multiaddrs))

    def _refute(self, now: float) -> None:
        """Refute a suspicion of this peer.

        If it was declared dead while it was disconnected, it rejoins at the end of the roster. It
        has kept its training, so the others wait for it in its current round.
        """
        interval = self._failure_detector.scaled_timeout(self.policy.refute_interval)
        if now < self._refuted_at + interval:
            return
        recent = now - self.policy.max_timeout
        was_declared_dead = self._votes.is_confirmed(self.local) or self._presumed_dead_at >= recent
        moves_to_end = (
            self._own.status == ACTIVE and was_declared_dead and self._disconnected_at >= recent
        )
        joined_round = self._own.joined_round
        if moves_to_end:
            self.away_at = now
            joined_round = joined_round if self.keeps_position else max(joined_round, self._round)
        self._publish_record(joined_round=joined_round)
        self._refuted_at = now
        self._contacts.send_to_random(self.record())

    # --- statements by others ------------------------------------------------------------------

    def _apply_delta(self, delta: MemberDelta, sender: PeerId, now: float) -> None:
        """Handle the records and suspicions that were new in a batch from ``sender``."""
        for peer, is_new_peer in delta.records.items():
            if peer == self.local:
                self._replace_foreign_record(now)
            else:
                self._on_new_record(peer, is_new_peer, now)
        if self._own.status == LEFT:
            return
        suspected = [PeerId(suspicion.subject) for suspicion in delta.suspicions]
        # A new record of the same incarnation does not refute the suspicions of the old one.
        suspected += [peer for peer in delta.records if self.member_table.is_suspected(peer)]
        for subject in dict.fromkeys(suspected):
            self._on_suspicion(subject, sender, now)
        if self._must_refute:
            self._refute(now)

    def _on_new_record(self, peer: PeerId, is_new_peer: bool, now: float) -> None:
        """Handle another peer's new record, which refutes earlier suspicions."""
        self.left_at_start.pop(peer, None)
        if self._own.status == ACTIVE and not self._round and not is_new_peer:
            record = self.member_table.get(peer)
            if record and record.status == LEFT and (last := read_activity(record.addrs[1:])):
                self.left_at_start[peer] = last.round
        if self._roster.status_of(peer) in {"suspected", "dead"}:
            self._cleared_at[peer] = now
        refuted = self._votes.record_replaced(peer)
        unseen = (
            refuted is not None
            and refuted.is_ours
            and not self._failure_detector.seen_since(peer, refuted.opened_at)
        )
        self._failure_detector.record_replaced(peer, now, unseen=unseen)
        if is_new_peer and self._votes.is_confirmed(peer):
            # It was declared dead before this peer joined, and had its time to refute.
            self._votes.declare_dead(peer)
        self._update_status(peer)

    def _on_suspicion(self, subject: PeerId, sender: PeerId, now: float) -> None:
        """Handle a suspicion by another member: refute it, or help to confirm it."""
        if subject == self.local:
            # _replace_foreign_record may have refuted it already.
            if self.member_table.is_suspected(subject):
                self._must_refute = True
                self._contacts.sync(sender)
        elif self._votes.is_present(subject):
            state = self._votes.suspicions.setdefault(subject, SuspicionState(opened_at=now))
            if self._suspicions.should_probe(subject, state):
                self._contacts.probe(subject)
        self._update_status(subject)

    # --- status --------------------------------------------------------------------------------

    def _update_status(self, peer: PeerId) -> None:
        """Update the status of a peer and report a change to the user."""
        self.has_news = True
        record = self.member_table.get(peer)
        activity = None if record is None else read_activity(record.addrs)
        if activity != self._activities.get(peer):
            self._activities[peer] = activity
            self._effects.append(ActivityChanged(peer, activity))
        self.missing_paths.pop(peer, None)
        if record is not None and record.status != LEFT and (other := read_no_path(record.addrs)):
            self.missing_paths[peer] = PeerId(other)
        downlink = 0 if record is None else read_downlink(record.addrs)
        if downlink != self._downlinks.get(peer, 0):
            self._downlinks[peer] = downlink
            self._effects.append(DownlinkChanged(peer, downlink))
        for change in self._roster.update(peer):
            witnesses = self.member_table.witnesses(peer) if change in {"suspected", "dead"} else ()
            is_revoked = change == "dead" and peer in self.revoked()
            event = MemberChanged(peer, change, witnesses, is_revoked)
            self._effects.append(ReportMemberChange(event))

    def _take_effects(self) -> list[MembershipEffect]:
        """Return the effects since the last call, with a RosterChanged if the roster is another."""
        if self._roster.take_change():
            self._effects.append(RosterChanged())
        effects = self._effects.copy()
        self._effects.clear()
        return effects
