"""Decides what one peer does in the exchange of a swarm's updates, without any I/O."""

import dataclasses
import random
from collections.abc import Mapping
from types import MappingProxyType

from msgspec.structs import replace

from p2pfl_torrent.core.errors import LocalProtocolError, RemoteProtocolError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.attendance import Absentees, Attendance, DataGaps
from p2pfl_torrent.core.exchange.exchange_events import Effects, ExchangeEffect, ExchangeEvent
from p2pfl_torrent.core.exchange.exchange_state import ExchangePolicy, ExchangeState
from p2pfl_torrent.core.exchange.inbox import Inbox
from p2pfl_torrent.core.exchange.round_clock import RoundClock
from p2pfl_torrent.core.exchange.round_closing import expired_updates, predicted_miss
from p2pfl_torrent.core.exchange.route import Route
from p2pfl_torrent.core.exchange.sampling import draw_members
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.peers import PeerId, Verify
from p2pfl_torrent.core.round_report import ClosedBy
from p2pfl_torrent.core.terms.genesis import Genesis, RoundTerms, TopologyTerms
from p2pfl_torrent.core.transfer import messages as m
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.pubsub_announcer import PubsubAnnouncer
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate
from p2pfl_torrent.core.transfer.uploader import Upload
from p2pfl_torrent.core.user_events import RoundClosed


class ExchangeMachine:
    """One peer's part in the exchange of updates, as a state machine.

    Pass every event to ``handle``, such as a received message or the start of a round, and carry
    out the effects that it returns, such as messages to send and blocks to store. The machine reads
    no clock: each call gets the time, and a ``Tick`` is due at ``next_wakeup``. The module
    ``exchange_events`` defines all events and effects.

    Every round goes through these phases::

        phase       event                                                   next phase
        ----------  ------------------------------------------------------  ----------
        any         RoundOpened                                             training
        training    UpdateReady or NoUpdate                                 exchanging
                    the same, when left behind                              missed
        exchanging  the files that the round's seal names are here          closed
                    without seals: all updates are complete, nothing that   closed
                    is missing can arrive any more, or the deadline passes
                    a quorum is more than one round ahead (left behind),    missed
                    another chain of seals has won, or only members in
                    the next round have a lost average
        missed      CloseMissedRound                                        closed

    On the way to ``closed`` the machine returns the effect ``CloseRound``: the caller averages the
    updates that it lists and opens the next round. On the way to ``missed`` it returns
    ``MissedRound``: the caller downloads the weights of a later round from other members, or sends
    ``CloseMissedRound`` if they have none. Chunks are uploaded and downloaded in every phase.

    The machine itself begins and ends phases. Its ``Inbox`` handles what other peers send, and its
    ``Route`` decides which chunks are fetched and announced, and what a round's result is made of.

    Args:
        topology: the full topology; the genesis may hold only its graph's hash.
        rounds: the genesis's terms of rounds, with the schedule that is configured now.

    Attributes:
        sealing: None without a common model.
        state: shared with the route. It also describes the attributes that are taken from it.
    """

    def __init__(
        self,
        *,
        local: PeerId,
        genesis: Genesis,
        route: type[Route],
        layout: Layout,
        policy: ExchangePolicy,
        verify: Verify,
        rng: random.Random,
        topology: TopologyTerms | None = None,
        rounds: RoundTerms | None = None,
    ) -> None:
        terms = genesis.terms
        rounds = route.mode.terms_in_force(rounds or terms.rounds)
        terms = replace(terms, topology=topology or terms.topology, rounds=rounds)
        deadline = rounds.exchange_timeout if rounds.is_set("exchange_timeout") else 0.0
        picker = dataclasses.replace(
            policy.picker, deadline_seconds=deadline, **route.picker_settings
        )
        policy = dataclasses.replace(policy, picker=picker)
        state = ExchangeState(
            local, route.mode, terms, layout, policy, rng, genesis.swarm_id, verify
        )
        self.state = state
        self.route = route(state)
        self.announcer = state.announcer = PubsubAnnouncer(
            state.registry, state.num_files, self._fetcher_view, state.group.is_for
        )
        self.mode = route.mode
        self.group = state.group
        self.sealing = self.route.sealing
        self.local, self.round_terms, self.layout = local, state.round_terms, layout
        self.registry, self.reputation = state.registry, state.reputation
        self.picker, self.downloader, self.uploader = state.picker, state.downloader, state.uploader
        self.downloader.set_awaiting_state(True)  # a peer that joins needs the model first
        self.inbox = Inbox(state, self.route)
        self._roster = ev.RosterUpdated(dict(state.live), frozenset())
        # A group has no configured size.
        self._attendance = Attendance(terms.rounds.client_num if self.group.number is None else 0)
        self._data_gaps = DataGaps()
        self.merges_missed_round = False  # instead of downloading the others' average
        self._handlers: ev.Handlers = {
            **self.inbox.handlers,
            ev.RosterUpdated: self._members_now,
            ev.ActivityChanged: self._activity_changed,
            ev.DownlinkChanged: self._downlink_changed,
            ev.RoundOpened: self._round_opened,
            ev.FilesDeleted: self._files_deleted,
            ev.Restarted: self._restarted,
            ev.Restored: self._restored,
            ev.UpdateReady: self._update_ready,
            ev.UpdateAhead: self._update_ahead,
            ev.NoUpdate: self._no_update,
            ev.CloseMissedRound: self._close_missed_round,
            ev.DiskSpaceChanged: self._disk_space_changed,
            ev.FetchingState: self._fetching_state,
            ev.Tick: self._tick,
        }
        if self.sealing is not None:
            self._handlers[ev.SealSigned] = self.sealing.seal_signed
            self._handlers[ev.SealsRestored] = self.sealing.seals_restored

    @property
    def round(self) -> int:
        return self.state.round

    @property
    def live(self) -> Mapping[PeerId, int]:
        return self.state.live

    def handle(self, event: ExchangeEvent, now: float) -> list[ExchangeEffect]:
        """Handle an event, and return the effects to carry out, in this order.

        Raises:
            LocalProtocolError: the current phase does not allow this event.
        """
        return self.take(event, now) + self.decide(now)

    def take(self, event: ExchangeEvent, now: float) -> list[ExchangeEffect]:
        """The first half of ``handle``. Messages that arrive together can share one ``decide``."""
        effects: list[ExchangeEffect] = []
        try:
            effects.extend(self._handlers.get(type(event), self.route.intercept)(event, now) or ())
        except RemoteProtocolError as error:
            effects.extend(self.inbox.ban_for_violation(error, getattr(event, "peer", None), now))
        for banned in [effect.peer for effect in effects if isinstance(effect, ev.Drop)]:
            effects.extend(self.inbox.stop_exchanging_with(banned, now))
        return effects

    def decide(self, now: float) -> list[ExchangeEffect]:
        """Request, announce and close whatever the events since the last call allow."""
        effects: list[ExchangeEffect] = [*self._follow_other_draws(now)]
        effects.extend(self.inbox.request_due(now))
        effects.extend(self._advance_clock(now))
        effects.extend(self.route.advance(now))
        if self.sealing is not None:
            effects.extend(self.sealing.advance(now))
        effects.extend(self.announcer.announce(now))
        effects.extend(self._check_close(now))
        return effects

    # --- members and rounds ------------------------------------------------------------------

    def _members_now(self, event: ev.RosterUpdated, now: float) -> Effects:
        state = self.state
        self._roster, state.joined = event, MappingProxyType(dict(event.live))
        self._data_gaps.update(state.joined, state.round)
        if state.draw is not None:
            if not self.round_terms.has_deadline:
                state.draw = state.draw.with_returned(state.terms, event.live)
            event = replace(event, live=state.draw.awaited_from(event.live))
        state.live = MappingProxyType(dict(event.live))
        self.group.set_members(state.live)
        state.dead = event.dead
        state.former = event.former
        state.members.update(event.live, state.pace.absences.first_rounds())  # also restored ones
        drawn = None if state.draw is None else state.draw.drawn
        state.pace.set_members(self._roster, state.live, drawn, now)
        gone = map(self.group.own, (event.dead, event.left, event.revoked))
        self._attendance.update(self.group.members, state.round, *gone)
        effects = self.route.on_members_changed(event)
        if self.sealing is not None:
            self.sealing.members_changed(now)
        state.note_change()
        state.settling_since = now
        return [*effects, *self.inbox.retry_parked(now)]

    def _follow_other_draws(self, now: float) -> Effects:
        """Count runners-up that have published as drawn, so that all choose the same committees."""
        draw = self.state.draw
        if draw is None or self.round_terms.has_deadline:
            return []
        drawn = draw.drawn | draw.runners_up.intersection(self.registry.publishers(draw.round))
        if drawn == draw.drawn:
            return []
        self.state.draw = dataclasses.replace(draw, drawn=drawn)
        return self._members_now(self._roster, now)

    def _activity_changed(self, event: ev.ActivityChanged, now: float) -> Effects:
        state, member = self.state, event.member
        was_ahead = state.has_skipped_ahead(member)
        had_lost = state.lost_files.pop(member, frozenset())
        state.pace.set_activity(member, event.activity, now)
        if event.activity is not None and event.activity.lost:
            state.lost_files[member] = event.activity.lost
        lost = state.lost_files.get(member, frozenset())
        if lost == had_lost and state.has_skipped_ahead(member) == was_ahead:
            return []
        if lost - had_lost:
            self.announcer.reannounce_all()  # others may need what that member had
        return self._members_now(self._roster, now)

    def _downlink_changed(self, event: ev.DownlinkChanged, now: float) -> Effects:
        self.state.seen.downlinks[event.member] = event.rate
        return []

    def _round_opened(self, event: ev.RoundOpened, now: float) -> Effects:
        """Begin a round, and stop downloading updates that have expired or were merged."""
        state = self.state
        state.round = event.round
        state.start = event.start
        state.phase = "training"
        state.opened_at = now
        state.is_caught_up = event.caught_up
        self.merges_missed_round = False
        state.clock = RoundClock(
            self.round_terms,
            state.round,
            now,
            state.terms.least_updates(),
            is_secure=state.terms.secure_sums is not None,
        )
        state.pace.begin_round(state.round, now, is_caught_up=event.caught_up)
        self.announcer.start_round(now)
        self.picker.start_round(state.round)
        self._data_gaps.note_round(state.round)
        effects: list[ExchangeEffect] = []
        for update in event.removed:
            known = self.registry.get(update)
            if known is not None and (known.arrived_late or not event.caught_up):
                self.inbox.missed_updates.add_unmerged(known)
            effects.extend(self.downloader.remove_update(update))
            self.registry.remove(update)
            state.restored_blocks.pop(update, None)
        members = {*state.joined, *state.pace.expected_back}
        state.draw = draw_members(state.terms, state.round, members)
        if state.draw is not None:
            effects.extend(self._members_now(self._roster, now))
        if self.sealing is not None:
            self.sealing.begin_round(event)
        state.named = frozenset()
        effects.extend(self.route.on_round_opened(event, now))
        self.registry.remove_headers_before(state.oldest_round())
        # After the last round, chunks are of use only if this peer's loop goes on.
        self.downloader.set_awaiting_state(state.round > self.round_terms.total)
        self.downloader.prefetch_manifests(True)
        self.downloader.drop_manifests_before(state.oldest_round())
        for owner in self.registry.publishers(state.round):
            state.clock.add_publisher(owner)
        return [*effects, *state.request_all(now)]

    def _files_deleted(self, event: ev.FilesDeleted, now: float) -> Effects:
        self.announcer.remove_chunks(event.updates)
        for update in event.updates:
            self.registry.remove_files(update)
        return []

    def _restarted(self, event: ev.Restarted, now: float) -> Effects:
        self.state.restart_round = event.next_round
        return []

    def _restored(self, event: ev.Restored, now: float) -> Effects:
        """Register an update that was stored before a restart, and resume its download."""
        manifest = event.manifest
        if (effects := self.route.intercept(event, now)) is not None:
            return effects
        if self.registry.record_header(manifest.signed) is not None:
            return []  # its owner signed two updates for that round
        wanted = self.route.wanted_by(self.local, manifest)
        known = self.registry.add(manifest, event.held, wanted)
        if event.merged_in is not None:
            self.registry.restore_merged({manifest.update: event.merged_in})
        elif not wanted.count:  # the members are not known yet, so neither is what to fetch
            self.state.restored_blocks[manifest.update] = event.blocks
        elif not known.is_complete:
            ages = self.registry.rounds_since_merged(manifest.owner, manifest.round)
            self.downloader.resume_update(known, ages, event.blocks)
        return []

    def _update_ready(self, event: ev.UpdateReady, now: float) -> list[ExchangeEffect]:
        """Publish this peer's own update, and begin the exchange unless it is over already."""
        state, manifest = self.state, event.manifest
        if state.phase != "training" or state.clock is None or manifest.round != state.round:
            raise LocalProtocolError(
                f"UpdateReady for round {manifest.round} in round {self.round}, phase {state.phase}"
            )
        missed = state.clock.is_over(now) or self.inbox.is_left_behind()
        effects: list[ExchangeEffect] = []
        is_new = manifest.update not in self.registry  # else it was published before a restart
        if is_new:
            self.inbox.record_header(manifest.signed, now)
            wanted = self.route.wanted_by(self.local, manifest)
            self.registry.add(manifest, Bitfield.full(state.num_files), wanted)
            effects.append(ev.StoreManifest(manifest))
        known = self.registry[manifest.update]
        known.seen_at = now
        known.arrived_late = missed
        state.clock.add_publisher(self.local)
        effects.extend(self.route.on_published(known, now, is_new=is_new))
        state.gossip.add_manifest(manifest, now)
        return effects + self._begin_exchange(now, missed=missed)

    def _update_ahead(self, event: ev.UpdateAhead, now: float) -> list[ExchangeEffect]:
        manifest = event.manifest
        files = Bitfield.full(self.state.num_files)
        self.registry.record_header(manifest.signed)
        known = self.registry.add(manifest, files, Bitfield(len(files)))
        return [ev.StoreManifest(manifest), *self.route.on_published(known, now, is_new=False)]

    def is_too_late(self, now: float) -> bool:
        """Whether an update that this peer publishes now would miss the current round."""
        assert self.state.clock is not None
        is_over = self.state.clock.is_over(now) or self.inbox.is_left_behind()
        return is_over or self._is_decided or self.has_collected(now)

    def has_collected(self, now: float) -> bool:
        """Whether the members that average for others have stopped waiting for updates."""
        return now >= self.route.progress().collects_until

    @property
    def _is_decided(self) -> bool:
        return self.sealing is not None and self.sealing.is_decided

    def _no_update(self, event: ev.NoUpdate, now: float) -> list[ExchangeEffect]:
        state = self.state
        if state.phase != "training" or state.clock is None:
            raise LocalProtocolError(f"NoUpdate in round {state.round}, phase {state.phase}")
        missed = state.clock.is_over(now) or self.inbox.is_left_behind()
        return self._begin_exchange(now, missed=missed)

    def _begin_exchange(self, now: float, *, missed: bool) -> list[ExchangeEffect]:
        self.state.note_change()
        self.state.settling_since = now
        merges_late = self.route.on_training_ended(now)
        if self.inbox.is_left_behind() or (missed and not merges_late):
            return self._miss_round(now)
        self.merges_missed_round = missed
        self.state.phase = "exchanging"
        self.downloader.set_awaiting_state(False)
        return [*self.state.request_all(now)]

    def _miss_round(self, now: float) -> list[ExchangeEffect]:
        state = self.state
        state.phase = "missed"
        self.route.on_exchange_ended(now)
        if self.sealing is None:
            return [ev.MissedRound(state.round)]
        missed = ev.MissedRound(state.round, self.sealing.seals.winner)
        self.downloader.set_awaiting_state(True)  # a slow link is needed for the state
        return [*state.request_all(now), missed]

    def _fetching_state(self, event: ev.FetchingState, now: float) -> Effects:
        is_missed = self.sealing is not None and self.state.phase == "missed"
        is_joining = not self.state.round
        is_expected = event.is_fetching or is_missed or is_joining or self.inbox.is_left_behind()
        self.downloader.set_awaiting_state(is_expected)
        return self.state.request_all(now)

    def _disk_space_changed(self, event: ev.DiskSpaceChanged, now: float) -> Effects:
        self.state.is_disk_full = not event.has_space
        self.downloader.set_paused(not event.has_space)
        if event.has_space:  # fetchers were refused chunks that could not be written
            self.announcer.reannounce_all()
        return self.state.request_all(now)

    # --- time --------------------------------------------------------------------------------

    def _tick(self, event: ev.Tick, now: float) -> Effects:
        pressure = 1.0 if self.state.fetches_in_step else self._predicted_miss(now)
        self.picker.set_deadline_pressure(pressure)
        if event.late:  # 0 if the tick was not caused by a timer
            self.announcer.timer_was_late(event.late)
        expired = self.downloader.expire(now)
        requests = self.state.request_all(now)
        gossip = self.state.gossip.take_due(
            now, self.registry, self.state.streams_work, self._is_everywhere
        )
        return expired + requests + gossip

    def _advance_clock(self, now: float) -> list[ExchangeEffect]:
        """Set the round's deadline if it is time, or put it off while members work."""
        state, pace = self.state, self.state.pace
        if state.clock is None or state.phase in ("missed", "closed"):
            return []
        is_alone = state.phase == "exchanging" and len(state.live) == 1
        pace.advance(
            now,
            self._has_delivered,
            has_published=state.phase != "training",
            can_follow=self.sealing is not None,
            has_only_own_update=is_alone and not self.has_others_update(state.round),
        )
        members = state.training(self.group.members.keys())
        change = state.clock.advance(members, now, pace.reasons, pace.late_owners)
        return [] if change is None else [ev.ReportEvent(change)]

    def has_others_update(self, round: int) -> bool:
        """Whether any chunk of another member's update of a round is here."""
        return any(
            known.manifest.round == round and known.manifest.owner != self.local
            for known in self.registry
            if known.held.count
        )

    def _has_delivered(self, member: PeerId) -> bool:
        """Whether the round can do without a member that is away."""
        state = self.state
        # A minority may be cut off itself, with updates that the others still need.
        is_majority = (
            len(state.live) > len(state.pace.expected_back) and not state.has_too_few_members
        )
        needs_nothing = is_majority or member in state.pace.absences.finished_apart
        return self.inbox.is_left_behind() or (needs_nothing and self.route.has_delivered(member))

    def _predicted_miss(self, now: float) -> float:
        """Share of the missing bytes that will not arrive by the deadline."""
        state = self.state
        if state.clock is None or state.clock.deadline is None:
            return 0.0
        window = state.window(now)
        if window.can_carry(self.picker.bytes_missing):
            return 0.0
        return predicted_miss(self.route.progress(), window)

    def _fetcher_view(self, peer: PeerId, known: KnownUpdate) -> tuple[Bitfield | None, Bitfield]:
        """Return the chunks of an update that a peer has announced, and those that it wants."""
        announced = self.downloader.announced_by(peer, known.manifest.update)
        return announced, self.route.wanted_by(peer, known.manifest)

    def _is_everywhere(self, known: KnownUpdate) -> bool:
        """Whether all member fetchers have announced every chunk of an update that they want."""
        for peer in (self.uploader.fetchers & self.state.live.keys()) - {known.manifest.owner}:
            announced, wanted = self._fetcher_view(peer, known)
            if not wanted.count:
                continue
            if announced is None:
                return False
            if not (announced.complete or all(chunk in announced for chunk in wanted)):
                return False
        return True

    def next_wakeup(self, now: float) -> float:
        """When to send the next ``Tick``, at the latest."""
        state = self.state
        soonest = min(
            now + 60.0,
            self.downloader.next_wakeup(now),
            self.uploader.next_wakeup(),
            self.announcer.next_wakeup(),
            state.gossip.next_wakeup(),
            self.route.next_wakeup(now),
            state.pace.next_wakeup(now),
        )
        if self.sealing is not None:
            soonest = min(soonest, self.sealing.next_wakeup(now))
        # A deadline that passed during training needs no timer: the round is missed in any case.
        if state.clock is not None and not state.clock.is_over(now):
            soonest = min(soonest, state.clock.next_wakeup())
        if state.phase == "exchanging":
            settled_at = state.settling_since + state.settling_time(now)
            for time in (settled_at, state.give_up_at(now)):
                if now < time < soonest:
                    soonest = time
        return soonest

    # --- closing a round ---------------------------------------------------------------------

    def _check_close(self, now: float) -> list[ExchangeEffect]:
        """Extend the round's deadline, or end the round, if it is time.

        This runs after every event. While the round waits for a member's update, it ends before the
        deadline only if no missing chunk can arrive in time.
        """
        state = self.state
        clock = state.clock
        if clock is None or state.phase != "exchanging":
            return []
        if not self._is_decided and (state.is_held(now) or not state.is_review_due(now)):
            return []
        state.note_verdict()
        if self.inbox.is_left_behind():
            return self._miss_round(now)
        decision = self.route.verdict(now)
        if decision is None:
            return []
        if decision == "missed":
            return self._miss_round(now)
        if decision == "extend":
            return [ev.ReportEvent(clock.extend(now))]
        return self._close_round(decision, now)

    def _close_round(self, closed_by: ClosedBy, now: float) -> list[ExchangeEffect]:
        state = self.state
        assert state.clock is not None
        if state.phase == "exchanging":
            self.route.on_exchange_ended(now)
        state.phase = "closed"
        progress = self.route.progress()
        outcome = self.route.close()
        contributions = outcome.contributions
        present = {each.manifest.owner for each in contributions if each.status != "late"}
        for contribution in contributions:
            self.registry.mark_merged(
                contribution.manifest.update, contribution.chunks, state.round
            )
        missing = tuple(sorted(set(progress.waiting_for) - present))
        missed = self.inbox.missed_updates
        for known in expired_updates(self.registry, state.round, self.round_terms.max_staleness):
            missed.add_unmerged(known)
        dropped = missed.close_round(state.round, missing, state.live, state.dead, contributions)
        completeness = progress.completeness
        has_others = any(each.manifest.owner != self.local for each in contributions)
        if not (has_others or outcome.is_connected):
            completeness = 0.0  # not 1, although nothing was announced: this peer was cut off
            closed_by = "alone" if len(state.live) == 1 else closed_by
        overtime = 0.0
        if self.sealing is not None:
            overtime = self.sealing.finish_round(outcome.seal)
            contributions = state.pace.former_keys.with_joint_status(contributions, self.registry)
        close = ev.CloseRound(
            round=state.round,
            closed_by=closed_by,
            members=len(state.live),
            contributions=contributions,
            missing=missing,
            dropped=tuple(dropped),
            completeness=completeness,
            extended=state.clock.extended,
            below_min_completion=completeness < self.round_terms.min_completion_ratio,
            viable=progress.viable,
            absentees=self._find_absentees(present, missing),
            averages=outcome.averages,
            unconfirmed=outcome.unconfirmed,
            overtime=overtime,
            seal=outcome.seal,
        )
        closed = ev.ReportEvent(RoundClosed(state.round, closed_by, completeness))
        choices = map(ev.ReportEvent, state.choices.take())
        return [*outcome.reports, *choices, closed, close]

    def _find_absentees(self, present: set[PeerId], missing: tuple[PeerId, ...]) -> Absentees:
        state = self.state
        former_keys = state.pace.former_keys
        listed = {*present, *missing}
        former_keys.note_publishers(self.registry.publishers(state.round), state.round)
        other_keys = former_keys.same_sites(listed, round=None)
        if state.draw is not None:
            drawn = state.draw.drawn - other_keys
            found = Absentees(tuple(sorted(drawn - listed)), expected=len(drawn | present))
        elif self.sealing is not None:
            found = self._attendance.close_round(listed, other_keys)
        else:
            return Absentees()
        claimants = former_keys.successors(present, state.round) - listed
        publishers = set(self.registry.publishers(state.round))
        repeated = claimants.intersection(publishers)
        excused = self._data_gaps.close_round(
            state.round,
            {*found.absent, *missing},
            publishers,
            unawaited=self._unawaited_by_decider(),
            awaits_absent=state.pace.patience_seconds > 0 and state.terms.secure_sums is None,
        )
        return dataclasses.replace(
            found,
            absent=tuple(sorted(set(found.absent) - repeated - excused)),
            repeated=tuple(sorted(repeated)),
            excused=tuple(sorted(excused)),
        )

    def _unawaited_by_decider(self) -> set[PeerId]:
        """Return the members that had no update to give, if the round's seal lacks them."""
        signed = None if self.sealing is None else self.sealing.followed
        # With a deadline, a decider waits for nobody that seems dead, and seals while it trains.
        if signed is None or self.round_terms.has_deadline:
            return set()
        unawaited = {PeerId(signed.seal.decider)}
        if signed.seal.reason == "complete":
            unawaited |= self.state.live.keys() - self.state.pace.owing()
        return unawaited

    def _close_missed_round(self, event: ev.CloseMissedRound, now: float) -> list[ExchangeEffect]:
        state = self.state
        if state.phase != "missed":
            raise LocalProtocolError(f"CloseMissedRound in round {self.round}, phase {state.phase}")
        return self._close_round("deadline", now)

    def next_upload(self, peer: PeerId, now: float) -> Upload | m.Reject | None:
        """The next answer to send to a fetcher; None if it has to wait."""
        upload = self.uploader.next_upload(peer, now)
        if upload is not None:
            self.announcer.record_upload(peer, now)
        return upload
