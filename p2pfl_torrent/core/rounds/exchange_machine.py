"""Decides what one peer does in the exchange of a swarm's updates, without any I/O."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, ClassVar, Literal

from p2pfl_torrent.core.errors import LocalProtocolError, RemoteProtocolError
from p2pfl_torrent.core.genesis import Genesis, RoundTerms, TopologyTerms
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.peers import PeerId, Verify
from p2pfl_torrent.core.rounds import exchange_events as ev
from p2pfl_torrent.core.rounds.attendance import Absentees, Attendance
from p2pfl_torrent.core.rounds.exchange_events import ExchangeEffect, ExchangeEvent
from p2pfl_torrent.core.rounds.exchange_modes import ModeTerms, make_mode
from p2pfl_torrent.core.rounds.round_clock import DeadlineChange, LatestRounds, RoundClock
from p2pfl_torrent.core.rounds.round_closing import (
    DeadlineWindow,
    MissedUpdates,
    RoundProgress,
    close_decision,
    expired_updates,
    is_awaited,
    measure_progress,
    predicted_miss,
    select_contributions,
)
from p2pfl_torrent.core.transfer.announcer import Announcer
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.downloader import Downloader
from p2pfl_torrent.core.transfer.gossip_scheduler import GossipScheduler
from p2pfl_torrent.core.transfer.manifest import (
    Manifest,
    SignedHeader,
    UpdateId,
    claimed_update,
    decode_manifest,
    decode_manifest_gossip,
)
from p2pfl_torrent.core.transfer.messages import (
    REJECT_MISSING,
    Availability,
    GetManifest,
    Have,
    ManifestData,
    Message,
    NoManifest,
    Piece,
    Pong,
    Reject,
    decode_availability_gossip,
)
from p2pfl_torrent.core.transfer.picker import Picker, PickerPolicy
from p2pfl_torrent.core.transfer.reputation import (
    EQUIVOCATION,
    FALSE_HAVE,
    PROTOCOL_VIOLATION,
    Reputation,
)
from p2pfl_torrent.core.transfer.transfer_effects import (
    Drop,
    ReportEvent,
    StoreBlocks,
    StoreComplete,
    StoreManifest,
    ToHolder,
    TransferEffect,
)
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate, UpdateRegistry
from p2pfl_torrent.core.transfer.upload_queue import UploadPolicy, UploadQueue
from p2pfl_torrent.core.transfer.uploader import Upload, Uploader
from p2pfl_torrent.core.user_events import DeadlineSet, ManifestSeen, PeerDropped, RoundClosed

MAX_PARKED_MANIFESTS = 64  # manifests of owners that are not known as members yet, because a
# manifest can arrive before its owner's member record
MESHED_TOPOLOGIES = ("full", "mesh")  # topologies in which a peer's neighbours are also connected
# to each other, and so can exchange chunks
RATE_HEADROOM = 2.0  # a link that was measured while shared may be this many times faster alone

Phase = Literal["training", "exchanging", "closed", "missed"]
DecodeManifest = Callable[..., Manifest]


@dataclass(frozen=True, slots=True)
class ExchangePolicy:
    """Local settings of the exchange machine.

    Attributes:
        gossip_interval: shortest time in seconds between two gossips of manifests or chunks; see
            ``GossipScheduler``.
        settling_time: if no missing chunk becomes available for this many seconds, those that only
            dead peers had are given up. Long enough for an announcement to pass some peers.
        uplink: bytes per second that this peer can send; 0 if that is unknown.
    """

    picker: PickerPolicy = field(default_factory=PickerPolicy)
    uploads: UploadPolicy = field(default_factory=UploadPolicy)
    gossip_interval: float = 5.0
    settling_time: float = 0.5
    uplink: int = 0


@dataclass(frozen=True, slots=True)
class _MemberDownloads:
    """The picker's progress, without chunks that only non-members have announced.

    A round does not wait for those: a non-member could announce chunks and never send them.
    """

    picker: Picker
    live: Mapping[PeerId, int]

    def bytes_verified(self, update: UpdateId) -> int:
        return self.picker.bytes_verified(update)

    def missing_available(self, update: UpdateId) -> bool:
        return self.picker.missing_available(update, among=self.live)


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
                    the same, after the deadline or when left behind        missed
        exchanging  all updates are complete, nothing that is missing can   closed
                    be downloaded any more, or the deadline passes
                    a quorum is more than one round ahead (left behind)     missed
        missed      CloseMissedRound                                        closed

    On the way to ``closed`` the machine returns the effect ``CloseRound``: the caller averages the
    updates that it lists and opens the next round. On the way to ``missed`` it returns
    ``MissedRound``: the caller downloads the weights of a later round from other members, or sends
    ``CloseMissedRound`` if they have none. Chunks are uploaded and downloaded in every phase.

    The machine passes each event to the objects below, and connects them. By itself it decides
    which manifests to accept, and when a phase ends. The rules for closing a round are functions in
    ``round_closing``.

    Args:
        topology: the topology of the genesis, with the graph of which that may contain only a hash.
        rounds: those of the genesis, with the schedule that is configured now.

    Attributes:
        round: number of the current round; 0 before the first.
        registry: the known updates, which of their chunks are here, and when they were merged.
        mode: which chunks to fetch, whose updates to wait for, and how much they weigh.
        downloader: requests manifests and blocks from holders, and verifies what arrives.
        picker: chooses which block to request from which holder.
        uploader: answers the requests of fetchers, in a fair order.
        announcer: announces new manifests and chunks to fetchers.
        reputation: bans peers that violate the protocol.
        clock: sets the deadline of the current round; None before the first.
        live: the live members, each with the round from which it takes part.
        dead: the members that were declared dead, or whose access was revoked.
        group_number: of this peer's group; None if the swarm has no groups.
    """

    decode_manifest: ClassVar[DecodeManifest] = staticmethod(decode_manifest)
    group_number: int | None = None

    def __init__(
        self,
        *,
        local: PeerId,
        genesis: Genesis,
        layout: Layout,
        policy: ExchangePolicy,
        verify: Verify,
        rng: random.Random,
        topology: TopologyTerms | None = None,
        rounds: RoundTerms | None = None,
    ) -> None:
        self.local = local
        self.terms = rounds or genesis.terms.rounds
        self.total = self.terms.total
        self.layout = layout
        self.round = 0
        self.phase: Phase = "training"
        self.registry = UpdateRegistry(len(layout.chunks), self.terms.critical_share)
        agreed = genesis.terms
        mode = ModeTerms(
            agreed.mode,
            agreed.fragment_share,
            agreed.seed,
            topology or agreed.topology,
            len(layout.chunks),
        )
        self.mode = make_mode(mode, local, (local,))
        self.picker = Picker(layout=layout, policy=policy.picker, rng=rng)
        self.reputation = Reputation()
        uploads = UploadQueue(
            policy.uploads, rng, self.picker.bytes_received, self.registry.owner_of
        )
        self.uploader = Uploader(self.registry, uploads, layout.block_size)
        self.downloader = Downloader(
            self.registry, self.picker, self.reputation, layout.block_size, len(layout.chunks)
        )
        self.announcer = Announcer(
            self.registry, len(layout.chunks), self._fetcher_view, self._is_for
        )
        self.clock: RoundClock | None = None
        self.live: Mapping[PeerId, int] = MappingProxyType({local: 1})
        self.dead: frozenset[PeerId] = frozenset()
        self._members: set[PeerId] = {local}  # current and former: the updates of those remain
        self._swarm_id = genesis.swarm_id
        self._largest_chunk = max(layout.file_bounds(chunk.index)[1] for chunk in layout.chunks)
        self._policy = policy
        self._verify = verify
        self._parked: dict[bytes, PeerId] = {}  # encoded manifest -> the peer that sent it
        self._restored_blocks: dict[UpdateId, Mapping[int, Bitfield]] = {}
        self._missed_updates = MissedUpdates()
        self._attendance = Attendance(self.terms.client_num)
        self._latest_rounds = LatestRounds()
        self._gossip = GossipScheduler(policy.gossip_interval)
        self._was_left_behind = False  # the others finished this round before its deadline here
        self._leaves_out_late = False  # to get the same average as those that closed the round
        self._restart_round = 0  # the first round that was not finished before a restart
        self._caught_up_round = 0  # the last round whose start weights came from other members
        self._may_close = True  # something has changed since `_check_close` last looked
        self._awaited: PeerId | None = None  # one of the members that the round waits for
        self._settling_since = 0.0  # when a missing chunk may last have become available
        self._handlers: dict[type[Any], Callable[[Any, float], Sequence[ExchangeEffect]]] = {
            ev.HolderOpened: self._holder_opened,
            ev.HolderClosed: self._holder_closed,
            ev.FetcherOpened: self._fetcher_opened,
            ev.FetcherClosed: self._fetcher_closed,
            ev.FromHolder: self._from_holder,
            ev.FromFetcher: self._from_fetcher,
            ev.ManifestGossip: self._manifest_gossip,
            ev.AvailabilityGossip: self._availability_gossip,
            ev.RosterUpdated: self._members_now,
            ev.RoundOpened: self._round_opened,
            ev.Restarted: self._restarted,
            ev.Restored: self._restored,
            ev.UpdateReady: self._update_ready,
            ev.NoUpdate: self._no_update,
            ev.CloseMissedRound: self._close_missed_round,
            ev.DiskSpaceChanged: self._disk_space_changed,
            ev.FetchingState: self._fetching_state,
            ev.Tick: self._tick,
        }

    def handle(self, event: ExchangeEvent, now: float) -> list[ExchangeEffect]:
        """Handle an event, and return the effects to carry out, in this order.

        Raises:
            LocalProtocolError: the current phase does not allow this event.
        """
        effects: list[ExchangeEffect] = []
        try:
            effects.extend(self._handlers[type(event)](event, now))
        except RemoteProtocolError as error:
            effects.extend(self.ban_for_violation(error, getattr(event, "peer", None), now))
        for banned in [effect.peer for effect in effects if isinstance(effect, Drop)]:
            effects.extend(self._stop_exchanging_with(banned, now))
        effects.extend(self._advance(now))
        effects.extend(self.announcer.announce(now))
        effects.extend(self._check_close(now))
        return effects

    def _advance(self, now: float) -> list[ExchangeEffect]:
        """Do what a subclass has to do after each event."""
        return []

    # --- edges -------------------------------------------------------------------------------

    def _holder_opened(self, event: ev.HolderOpened, now: float) -> list[TransferEffect]:
        self.downloader.add_holder(event.peer)
        return []

    def _holder_closed(self, event: ev.HolderClosed, now: float) -> list[TransferEffect]:
        if not self.downloader.has_holder(event.peer):
            return []
        self.downloader.remove_holder(event.peer)
        self._restart_settling(event.peer, now)
        return self._request_all(now)

    def _restart_settling(self, peer: PeerId, now: float) -> None:
        """Wait again for chunks to become available, after a member announced some or disconnected.

        Non-members do not count, because they could delay the round forever.
        """
        if peer in self.live:
            self._settling_since = now

    def _is_due(self, update: UpdateId) -> bool:
        """Whether an update is known to belong to the current round or an earlier one."""
        known = self.registry.get(update)
        return known is not None and known.manifest.round <= self.round

    def _stop_exchanging_with(self, peer: PeerId, now: float) -> list[TransferEffect]:
        """Ignore a banned peer from now on, whatever is still on its streams."""
        self.uploader.remove_fetcher(peer)
        self.announcer.remove_fetcher(peer)
        return self._holder_closed(ev.HolderClosed(peer), now)

    def _request_all(self, now: float) -> list[TransferEffect]:
        return self.downloader.request_all(now, self.round + 1)

    def _fetcher_opened(self, event: ev.FetcherOpened, now: float) -> list[TransferEffect]:
        self.uploader.add_fetcher(event.peer)
        # The fetcher may be a round behind, and needs to know which of its updates were merged.
        return self.announcer.add_fetcher(event.peer, self._oldest_round() - 1)

    def _fetcher_closed(self, event: ev.FetcherClosed, now: float) -> list[TransferEffect]:
        self.uploader.remove_fetcher(event.peer)
        self.announcer.remove_fetcher(event.peer)
        return []

    def _oldest_round(self) -> int:
        """The oldest round whose updates a peer that is behind may still merge."""
        return max(1, (self.round or self._restart_round) - max(1, self.terms.max_staleness))

    def ban_for_violation(
        self, error: RemoteProtocolError, fallback: PeerId | None, now: float
    ) -> list[TransferEffect]:
        """Ban a peer that violated the protocol, for longer each time.

        Args:
            fallback: the peer to ban if ``error`` does not name one.
        """
        peer = PeerId(error.peer) if error.peer else fallback
        if peer is None:
            return []  # gossip that a peer only forwarded; pubsub checks who signed it
        return self.reputation.report_violation(peer, PROTOCOL_VIOLATION, error.reason, now)

    # --- messages ----------------------------------------------------------------------------

    def _from_fetcher(self, event: ev.FromFetcher, now: float) -> Sequence[ExchangeEffect]:
        peer, message = event.peer, event.message
        if peer not in self.uploader.fetchers:
            return []
        self.announcer.mark_active(peer, now)
        if isinstance(message, GetManifest) and not message.is_known:
            known = self.registry.get(UpdateId(message.update))
            if known is not None:
                self.announcer.manifest_requested(known.manifest.owner, peer)
        return self.uploader.handle_message(peer, message, now)

    def _from_holder(self, event: ev.FromHolder, now: float) -> list[TransferEffect]:
        peer, message = event.peer, event.message
        if not self.downloader.has_holder(peer):
            return []
        if isinstance(message, Piece):
            return self._piece(peer, message, now)
        if isinstance(message, (Have, Availability)):
            return self._announcement(peer, message, now)
        return self._answer(peer, message, now)

    def _piece(self, peer: PeerId, piece: Piece, now: float) -> list[TransferEffect]:
        effects, completed = self.downloader.handle_piece(peer, piece, now)
        # Pieces of the next round's updates arrive all the time. They do not delay this round.
        stored = (effect.update for effect in effects if isinstance(effect, StoreBlocks))
        if any(map(self._is_due, stored)):
            self._settling_since = now
        if completed:
            for effect in list(effects):
                if isinstance(effect, StoreComplete):
                    self.registry.add_chunk(effect.update, effect.chunk)
                    self._chunk_arrived(self.registry[effect.update], effect.chunk, now)
        kinds = {type(effect) for effect in effects}
        if Drop in kinds:
            return effects
        # Only this holder can be sent more requests, unless one to another holder was cancelled.
        if ToHolder in kinds:
            return effects + self._request_all(now)
        return effects + self.downloader.request_blocks(peer, now)

    def _chunk_arrived(self, known: KnownUpdate, chunk: int, now: float) -> None:
        self._may_close |= known.is_complete
        self._gossip.add_update(known.manifest.update, now)
        self.announcer.add_chunk(known.manifest.update, chunk)

    def _announcement(
        self, peer: PeerId, message: Have | Availability, now: float
    ) -> list[TransferEffect]:
        self.downloader.handle_announcement(peer, message, self._oldest_round())
        if isinstance(message, Have):
            is_due = self._is_due(UpdateId(message.update))
        else:
            is_due = any(item.round <= self.round for item in message.updates)
        if is_due:
            self._restart_settling(peer, now)
        effects: list[TransferEffect] = []
        if isinstance(message, Availability) and self._caught_up_round:
            for item in message.updates:
                effects.extend(self._skip_if_merged(UpdateId(item.update)))
        effects.extend(self.downloader.request_manifests(now, self.round + 1))
        return effects + self.downloader.request_blocks(peer, now)

    def _skip_if_merged(self, update: UpdateId) -> list[TransferEffect]:
        """Do not merge an update that the weights taken from other members already contain.

        Those members list what they contain, except members of older versions. So it also counts
        if some member merged the update before the round in which this peer took its weights.
        """
        known = self.registry.get(update)
        if known is None or known.merged_in is not None:
            return []
        merged_in = self.registry.contained_since(known)
        if merged_in is None and known.manifest.round < self._caught_up_round:
            merged_in = self.downloader.merged_by_peer(update, self._caught_up_round, self._members)
        if merged_in is None:
            return []
        self.registry.mark_merged(update, known.held, merged_in)
        self._may_close = True
        # Neighbours that took the same weights may have no other peer to learn this from.
        self.announcer.add_chunks_for(self.live, update)
        return self.downloader.stop_update(update)

    def _skip_if_in_time(self, known: KnownUpdate, last_round: int) -> list[TransferEffect]:
        """Do not merge an update that arrived in time in a round up to ``last_round``.

        The weights taken from other members contain it. About updates that were late here, or of
        rounds in which this peer had no part, ask the holders whether they merged them.
        """
        update, round = known.manifest.update, known.manifest.round
        if known.merged_in is not None or round >= self.round:
            return []
        if (known.arrived_late or round > last_round) and round >= self._oldest_round():
            return self.downloader.query_merged(update)
        if not known.arrived_late:
            self.registry.mark_merged(update, known.held, self.round - 1)
            self.announcer.add_chunks_for(self.live, update)
        return []

    def _answer(self, peer: PeerId, message: Message, now: float) -> list[TransferEffect]:
        if isinstance(message, Reject):
            self.picker.handle_reject(peer, message.number, now, message.reason)
            if message.reason == REJECT_MISSING:
                why = "announced chunks that it did not have"
                effects = self.reputation.report_violation(peer, FALSE_HAVE, why, now)
                return effects or self._request_all(now)
        elif isinstance(message, ManifestData):
            return self._manifest(message.manifest, peer, now)
        elif isinstance(message, NoManifest):
            self.downloader.handle_no_manifest(peer, UpdateId(message.update))
        elif not isinstance(message, Pong):
            raise RemoteProtocolError(f"{type(message).__name__} on a stream for answers", peer)
        return self._request_all(now)

    # --- manifests ---------------------------------------------------------------------------

    def _manifest_gossip(self, event: ev.ManifestGossip, now: float) -> list[TransferEffect]:
        if self.reputation.banned_for(event.via, now):
            return []  # other peers forward the manifest, too
        try:
            signed = decode_manifest_gossip(
                event.data,
                swarm=self._swarm_id,
                verify=self._verify,
                max_num_samples=self.terms.max_num_samples,
            )
        except RemoteProtocolError as error:
            return self.ban_for_violation(error, event.via, now)
        if signed is None:
            return self._manifest(event.data, event.via, now)
        if self._is_current(signed) and signed.owner in self._members:
            effects = self._record_header(signed, now)
            if not self.registry.has_equivocated(signed.owner, signed.round):
                self.downloader.add_header(signed.update, signed.round)
            return effects + self._request_all(now)
        self._record_other_round(signed)
        return []

    def _availability_gossip(
        self, event: ev.AvailabilityGossip, now: float
    ) -> list[TransferEffect]:
        return self._announcement(event.peer, decode_availability_gossip(event.data), now)

    def _is_current(self, signed: SignedHeader) -> bool:
        return self._oldest_round() <= signed.round <= self.round + 1

    def _record_other_round(self, signed: SignedHeader) -> None:
        """Record how far an owner is whose update is too old or too new to be downloaded."""
        if signed.round < self._oldest_round():
            self._missed_updates.add_expired(signed.owner, signed.round)
        elif signed.round > self.round and signed.owner in self._members:
            self._latest_rounds.record(signed.owner, signed.round)
            self._may_close = True
            if self._is_left_behind():
                self.downloader.set_awaiting_state(True)
                self.downloader.prefetch_manifests(False)

    def _manifest(self, data: bytes, via: PeerId, now: float) -> list[TransferEffect]:
        """Check a whole manifest that a peer sent, and start to download its update."""
        claimed = claimed_update(data)
        if claimed is not None and claimed in self.registry:  # from another neighbour, or by gossip
            self.announcer.duplicate_manifest(self.registry[claimed].manifest.owner, via)
            return []
        try:
            manifest = type(self).decode_manifest(
                data,
                layout=self.layout,
                swarm=self._swarm_id,
                verify=self._verify,
                max_num_samples=self.terms.max_num_samples,
            )
        except RemoteProtocolError as error:
            return self.ban_for_violation(error, via, now)
        if not self._is_current(manifest.signed):
            self._record_other_round(manifest.signed)
            self.downloader.defer_manifest(manifest.update, manifest.round, self._oldest_round())
            return []
        if manifest.owner not in self._members and manifest.owner not in self.dead:
            if len(self._parked) < MAX_PARKED_MANIFESTS:
                self._parked[data] = via
            return []
        return self._add_manifest(manifest, via, now)

    def _record_header(self, signed: SignedHeader, now: float) -> list[TransferEffect]:
        """Record a verified header. An owner that signed two for one round is excluded from it."""
        self._may_close = True
        proof = self.registry.record_header(signed)
        if self.clock is not None and signed.round == self.clock.round:
            self.clock.add_publisher(signed.owner)
        if proof is None:
            return []
        effects = self.downloader.stop_update(proof.first)
        reason = f"signed two manifests for round {proof.round}; its update is left out"
        ban_effects = self.reputation.report_violation(proof.owner, EQUIVOCATION, reason, now)
        return [*effects, *(ban_effects or [ReportEvent(PeerDropped(proof.owner, reason, 0.0))])]

    def _add_manifest(self, manifest: Manifest, via: PeerId, now: float) -> list[TransferEffect]:
        first = self.registry.find(manifest.owner, manifest.round)
        effects = self._record_header(manifest.signed, now)
        if self.registry.has_equivocated(manifest.owner, manifest.round):
            self.downloader.drop_manifest(manifest.update)
            if (
                effects and first is not None
            ):  # just discovered: others may know only one of the two
                effects.extend(self.announcer.send_to_all(first.manifest, manifest))
            return effects
        wanted = self.mode.chunks_to_fetch(manifest.owner, manifest.round)
        known = self.registry.add(manifest, wanted=wanted)
        known.arrived_late = self._is_over(manifest.round, now)
        effects.append(StoreManifest(manifest))
        self.downloader.add_manifest(
            known, self.registry.rounds_since_merged(manifest.owner, manifest.round)
        )
        header = manifest.header
        seen = ManifestSeen(
            manifest.owner, manifest.round, via, header.num_samples, header.payload_bytes
        )
        effects.append(ReportEvent(seen))
        if manifest.round <= self.round:
            self._settling_since = now
        effects.extend(self._skip_if_merged(manifest.update))
        return effects + self._forward_manifest(known, via) + self._request_all(now)

    def _is_for(self, peer: PeerId, manifest: Manifest) -> bool:
        """Whether a peer has any use for a manifest."""
        return True

    def _forward_manifest(self, known: KnownUpdate, via: PeerId) -> list[TransferEffect]:
        others = self.live.keys() - {self.local}
        # If everybody is connected with everybody, the owner sends its manifest to all itself.
        is_sent_by_owner = (
            self.mode.terms.topology.type == "full" and others <= self.uploader.fetchers
        )
        recipients = () if is_sent_by_owner else others
        return self.announcer.forward_manifest(known, via, recipients)

    def _is_over(self, round: int, now: float) -> bool:
        """Whether it is too late for an update to count as in time in its round."""
        if self.clock is None or round != self.round:
            return round < self.round
        return self.phase in ("missed", "closed") or self.clock.is_over(now)

    # --- members -----------------------------------------------------------------------------

    def _members_now(self, event: ev.RosterUpdated, now: float) -> list[TransferEffect]:
        self.live = MappingProxyType(dict(event.live))
        self.dead = event.dead
        self._record_attendance(event)
        effects = self._update_wanted_chunks()
        newcomers = event.live.keys() - self._members
        self._members.update(newcomers)
        if newcomers and self._caught_up_round:  # now their word on what they merged counts
            for known in list(self.registry):
                effects.extend(self._skip_if_merged(known.manifest.update))
        self._may_close = True
        self._settling_since = now
        parked, self._parked = self._parked, {}
        for data, via in parked.items():
            effects.extend(self._manifest(data, via, now))
        return effects

    def _record_attendance(self, roster: ev.RosterUpdated) -> None:
        self._attendance.update(
            roster.live, self.round, dead=roster.dead, left=roster.left, revoked=roster.revoked
        )

    def _update_wanted_chunks(self) -> list[TransferEffect]:
        """Choose again which chunks to fetch, because the round or the members have changed.

        This ends with the training: once a peer has published its update, members that come or go
        change nothing for the round. It also ends after the last round, when members leave one by
        one.
        """
        if self.mode.fetches_all or self.phase != "training" or self.round > self.total:
            return []
        self.mode = self.mode.with_members(self.live)
        self.announcer.reannounce_all()  # others may want chunks now that they did not want before
        effects: list[TransferEffect] = []
        for known in self.registry:
            update, owner, round = known.manifest.update, known.manifest.owner, known.manifest.round
            is_open = round >= self.round or update in self._restored_blocks
            if known.merged_in is not None or not is_open:
                continue
            wanted = self.mode.chunks_to_fetch(owner, round)
            if wanted == known.wanted:
                continue
            self.registry.set_wanted(known, wanted)
            effects.extend(self.downloader.stop_update(update))
            if not known.is_complete:
                blocks = self._restored_blocks.get(update, {})
                ages = self.registry.rounds_since_merged(owner, round)
                self.downloader.resume_update(known, ages, blocks)
        return effects

    @property
    def group(self) -> Mapping[PeerId, int]:
        """The part of ``live`` whose manifests reach this peer: all, unless a swarm has groups."""
        return self.live

    @property
    def has_too_few_members(self) -> bool:
        """Whether there are too few live members for an exchange."""
        return len(self.live) < self.terms.min_members

    def _is_left_behind(self) -> bool:
        """Whether a quorum of the others is more than one round ahead.

        They have finished this round without this peer, which has to take over their weights.
        """
        if self.clock is None or self._latest_rounds.furthest <= self.round + 1:
            return False
        has_passed, quorum = self._latest_rounds.has_passed, self.clock.quorum
        return any(
            has_passed(self.round, set(members) - {self.local}, quorum(len(members)))
            for members in self._observed_members()
        )

    def _observed_members(self) -> Iterable[Collection[PeerId]]:
        """Sets of members of which a quorum can leave this peer behind."""
        return (self.live,)

    # --- rounds ------------------------------------------------------------------------------

    def _round_opened(self, event: ev.RoundOpened, now: float) -> list[TransferEffect]:
        """Begin a round, and stop downloading updates that have expired or were merged."""
        # A peer that was left behind did not see the end of its last round, and so does not know
        # which updates arrived in time for it.
        last_round = self.round - 1 if self._was_left_behind else self.round
        self.round, self._was_left_behind = event.round, False
        self.phase, self._leaves_out_late = "training", False
        self.clock = RoundClock(self.terms, self.round, now)
        self.announcer.start_round(now)
        self.picker.start_round(self.round)
        if event.caught_up:
            self._caught_up_round = self.round
            self.registry.add_contained(dict.fromkeys(event.contained, self.round - 1))
        effects: list[TransferEffect] = []
        for update in event.removed:
            known = self.registry.get(update)
            if known is not None and (known.arrived_late or not event.caught_up):
                self._missed_updates.add_removed(known)
            effects.extend(self.downloader.remove_update(update))
            self.registry.remove(update)
            self._restored_blocks.pop(update, None)
        for known in list(self.registry):
            effects.extend(self._skip_if_merged(known.manifest.update))
            if event.caught_up:
                effects.extend(self._skip_if_in_time(known, last_round))
            if known.merged_in is not None or self.round > self.total:
                effects.extend(self.downloader.stop_update(known.manifest.update))
        effects.extend(self._update_wanted_chunks())
        self.registry.remove_headers_before(self._oldest_round())
        self.downloader.set_awaiting_state(self.round > self.total)  # then no chunk is of use
        self.downloader.prefetch_manifests(True)
        self.downloader.drop_manifests_before(self._oldest_round())
        for owner in self.registry.publishers(self.round):
            self.clock.add_publisher(owner)
        return effects + self._request_all(now)

    def contained_updates(self) -> tuple[bytes, ...]:
        """The short ids of the recent updates in the round's start weights."""
        return self.registry.contained(range(self.round - self.terms.max_staleness, self.round))

    def _restarted(self, event: ev.Restarted, now: float) -> list[TransferEffect]:
        self._restart_round = event.next_round
        self.registry.add_contained(event.merged)
        return []

    def _restored(self, event: ev.Restored, now: float) -> list[TransferEffect]:
        """Register an update that was stored before a restart, and resume its download."""
        manifest = event.manifest
        if self.registry.record_header(manifest.signed) is not None:
            return []  # its owner signed two updates for that round
        wanted = self.mode.chunks_to_fetch(manifest.owner, manifest.round)
        known = self.registry.add(manifest, event.held, wanted)
        if event.merged_in is not None:
            self.registry.restore_merged({manifest.update: event.merged_in})
        elif not wanted.count:  # the members are not known yet, so neither is what to fetch
            self._restored_blocks[manifest.update] = event.blocks
        elif not known.is_complete:
            ages = self.registry.rounds_since_merged(manifest.owner, manifest.round)
            self.downloader.resume_update(known, ages, event.blocks)
        return []

    def _update_ready(self, event: ev.UpdateReady, now: float) -> list[ExchangeEffect]:
        """Publish this peer's own update, and begin the exchange unless it is over already."""
        manifest = event.manifest
        if self.phase != "training" or self.clock is None or manifest.round != self.round:
            raise LocalProtocolError(
                f"UpdateReady for round {manifest.round} in round {self.round}, phase {self.phase}"
            )
        missed = self.clock.is_over(now) or self._is_left_behind()
        effects: list[ExchangeEffect] = []
        if manifest.update not in self.registry:  # else it was published before a restart
            # Members that did not wait for this peer may have closed the round before its
            # deadline. They merge this update in the next round, and so must this peer.
            self._leaves_out_late = not missed and self._have_others_closed()
            self._record_header(manifest.signed, now)
            wanted = self.mode.chunks_to_fetch(self.local, manifest.round)
            self.registry.add(manifest, Bitfield.full(len(self.layout.chunks)), wanted)
            chunks = self.mode.fetched_by_all(self.local, manifest.round)
            if chunks.count and self.mode.terms.topology.type in MESHED_TOPOLOGIES:
                self.uploader.start_super_seeding(manifest, chunks, now)
            effects.append(StoreManifest(manifest))
        known = self.registry[manifest.update]
        known.arrived_late = missed or self._leaves_out_late
        self._may_close = True
        self.clock.add_publisher(self.local)
        effects.extend(self.announcer.announce_update(known, with_manifest=True))
        self._gossip.add_manifest(manifest, now)
        self._settling_since = now
        return effects + self._begin_exchange(now, missed=missed)

    def _have_others_closed(self) -> bool:
        """Whether most neighbours already have the round's common model."""
        return self.mode.has_common_model and self.downloader.have_most_closed(
            self.round, self.live
        )

    def _no_update(self, event: ev.NoUpdate, now: float) -> list[ExchangeEffect]:
        if self.phase != "training" or self.clock is None:
            raise LocalProtocolError(f"NoUpdate in round {self.round}, phase {self.phase}")
        self._may_close = True
        self._settling_since = now
        missed = self.clock.is_over(now) or self._is_left_behind()
        return self._begin_exchange(now, missed=missed)

    def _begin_exchange(self, now: float, *, missed: bool) -> list[ExchangeEffect]:
        if missed:
            return [self._miss_round(now)]
        self.phase = "exchanging"
        self.downloader.set_awaiting_state(False)
        return [*self._request_all(now)]

    def _miss_round(self, now: float) -> ev.MissedRound:
        assert self.clock is not None
        self.phase = "missed"
        # Before its deadline, a round is missed only because the others have gone on.
        self._was_left_behind = not self.clock.is_over(now)
        return ev.MissedRound(self.round)

    def _fetching_state(self, event: ev.FetchingState, now: float) -> list[TransferEffect]:
        self.downloader.set_awaiting_state(event.is_fetching or self._is_left_behind())
        return self._request_all(now)

    def _disk_space_changed(self, event: ev.DiskSpaceChanged, now: float) -> list[TransferEffect]:
        self.downloader.set_paused(not event.has_space)
        if event.has_space:  # fetchers were refused chunks that could not be written
            self.announcer.reannounce_all()
        return self._request_all(now)

    # --- time --------------------------------------------------------------------------------

    def _tick(self, event: ev.Tick, now: float) -> list[TransferEffect]:
        self.picker.set_deadline_pressure(self._predicted_miss(now))
        if event.late:  # 0 if the tick was not caused by a timer
            self.announcer.timer_was_late(event.late)
        expired = self.downloader.expire(now)
        requests = self._request_all(now)
        gossip = self._gossip.take_due(now, self.registry, self._streams_work, self._is_everywhere)
        return expired + requests + gossip

    def _streams_work(self, since: float) -> bool:
        """Whether the streams have reached all neighbours since a time, so gossip is not needed."""
        return self.announcer.all_active_since(since, self.live.keys())

    def _predicted_miss(self, now: float) -> float:
        """Share of the missing bytes that will not arrive by the deadline."""
        if self.clock is None or self.clock.deadline is None:
            return 0.0
        window = self._window(now)
        if window.can_carry(self.picker.bytes_missing):
            return 0.0
        return predicted_miss(self.progress(), window)

    def _is_everywhere(self, known: KnownUpdate) -> bool:
        """Whether all member fetchers have announced every chunk of an update that they want."""
        for peer in (self.uploader.fetchers & self.live.keys()) - {known.manifest.owner}:
            announced, wanted = self._fetcher_view(peer, known)
            if not wanted.count:
                continue
            if announced is None:
                return False
            if not (announced.complete or all(chunk in announced for chunk in wanted)):
                return False
        return True

    def _fetcher_view(self, peer: PeerId, known: KnownUpdate) -> tuple[Bitfield | None, Bitfield]:
        """The chunks of an update that a peer has announced, and those that it wants."""
        manifest = known.manifest
        wanted = self.mode.chunks_fetched_by(peer, manifest.owner, manifest.round)
        return self.downloader.announced_by(peer, manifest.update), wanted

    def next_wakeup(self, now: float) -> float:
        """When to send the next ``Tick``, at the latest."""
        soonest = min(
            now + 60.0,
            self.downloader.next_wakeup(now),
            self.uploader.next_wakeup(),
            self.announcer.next_wakeup(),
            self._gossip.next_wakeup(),
        )
        # A deadline that passed during training needs no timer: the round is missed in any case.
        if self.clock is not None and not self.clock.is_over(now):
            soonest = min(soonest, self.clock.next_wakeup())
        if self.phase == "exchanging":
            for time in (self._settling_since + self._settling_time(now), self._give_up_at(now)):
                if now < time < soonest:
                    soonest = time
        return soonest

    # --- closing a round ---------------------------------------------------------------------

    def _check_close(self, now: float) -> list[ExchangeEffect]:
        """Set or extend the round's deadline, or end the round, if it is time.

        This runs after every event, and ``close_decision`` needs the state of all updates. So that
        is called only if the decision may have changed: after an event that set ``_may_close``, if
        no chunk has become available for a while, or after the deadline. While the round waits for
        a member's update, it ends before the deadline only if no missing chunk can arrive in time.
        """
        clock = self.clock
        if clock is None or self.phase in ("missed", "closed"):
            return []
        effects: list[ExchangeEffect] = []
        change = clock.advance(self.group.keys(), now)
        if change is not None:
            effects.append(self._report_deadline(change, now))
        if self.phase != "exchanging":
            return effects
        if not (self._may_close or self._has_settled(now) or clock.is_over(now)):
            return effects
        self._may_close = False
        if self._is_left_behind():
            return [*effects, self._miss_round(now)]
        decision = self._close_decision(clock, now)
        if decision is None:
            return effects
        if decision == "extend":
            return [*effects, self._report_deadline(clock.extend(now), now)]
        return [*effects, *self._close_round(decision)]

    def _close_decision(self, clock: RoundClock, now: float) -> str | None:
        """As ``close_decision``."""
        if self._is_waiting() and not clock.is_over(now) and now < self._give_up_at(now):
            return None
        return close_decision(
            self.progress(),
            self._window(now),
            self.terms.min_completion_ratio,
            lambda: self._give_up_at(now) <= now,
        )

    def _is_waiting(self) -> bool:
        """Whether the round waits for any member. Checks first the one found by the last call."""
        if self._awaited is None or not self._is_awaited(self._awaited):
            self._awaited = next(filter(self._is_awaited, self.live), None)
        return self._awaited is not None

    def _is_awaited(self, member: PeerId) -> bool:
        is_expected = self.mode.waits_for(member, self.round)
        return is_expected and is_awaited(member, self.local, self.round, self.registry, self.live)

    def _has_settled(self, now: float) -> bool:
        """Whether no missing chunk has become available for long enough."""
        quiet = now - self._settling_since
        return quiet >= self._policy.settling_time and quiet >= self._settling_time(now)

    def _settling_time(self, now: float) -> float:
        """Seconds in which two peers can pass on the announcement of a chunk."""
        return max(self._policy.settling_time, 2 * self.announcer.max_delay(now))

    def _window(self, now: float) -> DeadlineWindow:
        assert self.clock is not None
        deadline = self.clock.deadline
        return DeadlineWindow(
            seconds_left=None if deadline is None else deadline - now,
            extension=0.0 if self.clock.extended else self.clock.extension(),
            rate=self.picker.measured_rate(),
            settled=self._has_settled(now),
        )

    def _give_up_at(self, now: float) -> float:
        """When no missing chunk can arrive by the deadline any more, even from faster holders.

        The exact time needs a look at all missing chunks. Long before it, this returns an earlier
        time at which to call again.
        """
        if self.clock is None or self.clock.deadline is None:
            return math.inf
        rate = RATE_HEADROOM * self.picker.total_rate()
        if not rate:
            return math.inf
        check_again = self.clock.deadline - self._largest_chunk / rate
        if now < check_again:
            return check_again
        return self.clock.deadline - self.picker.min_unrequested_bytes() / rate

    def progress(self) -> RoundProgress:
        """The progress of the current round."""
        return measure_progress(
            local=self.local,
            round=self.round,
            terms=self.terms,
            registry=self.registry,
            downloads=_MemberDownloads(self.picker, self.live),
            expected=self.mode.awaited(self.live, self.round),
        )

    def _report_deadline(self, change: DeadlineChange, now: float) -> ReportEvent:
        return ReportEvent(DeadlineSet(self.round, change.deadline - now, change.why))

    def _contributions(self) -> tuple[ev.Contribution, ...]:
        return select_contributions(
            local=self.local,
            round=self.round,
            terms=self.terms,
            registry=self.registry,
            dead=self.dead,
            weight=lambda owner, samples: self.mode.weight(owner, self.round, samples),
            without_late=self._leaves_out_late,
        )

    def _was_cut_off(self, contributions: Sequence[ev.Contribution]) -> bool:
        """Whether the round's result has nothing of any other member."""
        return all(each.manifest.owner == self.local for each in contributions)

    def _close_round(self, closed_by: str) -> list[ExchangeEffect]:
        assert self.clock is not None
        self.phase = "closed"
        progress, contributions = self.progress(), self._contributions()
        present = {each.manifest.owner for each in contributions if each.status != "late"}
        behind = self.uploader.fetchers - present  # they may take this round's weights from others
        effects: list[ExchangeEffect] = []
        for contribution in contributions:
            update = contribution.manifest.update
            self.registry.mark_merged(update, contribution.chunks, self.round)
            if contribution.status == "late":  # a peer that catches up must not merge it again
                effects.extend(
                    self.announcer.announce_update(self.registry[update], with_manifest=False)
                )
            elif self.terms.max_staleness:
                self.announcer.add_chunks_for(behind, update)
        expired = expired_updates(self.registry, self.round, self.terms.max_staleness)
        for known in expired:
            known.reported_dropped = True
        dropped = {(known.manifest.owner, known.manifest.round) for known in expired}
        missing = tuple(member for member in progress.waiting_for if member not in present)
        dropped.update(
            self._missed_updates.close_round(
                self.round, missing, self.live.keys(), self.dead, contributions
            )
        )
        completeness = progress.completeness
        if self._was_cut_off(contributions):
            completeness = 0.0  # not 1, although nothing was announced: this peer was cut off
            closed_by = "alone" if len(self.live) == 1 else closed_by
        absentees = Absentees()
        if self.mode.has_common_model:
            absentees = self._attendance.close_round({*present, *missing})
        close = ev.CloseRound(
            round=self.round,
            closed_by=closed_by,
            members=len(self.live),
            contributions=contributions,
            missing=missing,
            dropped=tuple(sorted(dropped)),
            completeness=completeness,
            extended=self.clock.extended,
            below_min_completion=completeness < self.terms.min_completion_ratio,
            viable=progress.viable,
            absentees=absentees,
        )
        return [*effects, ReportEvent(RoundClosed(self.round, closed_by, completeness)), close]

    def _close_missed_round(self, event: ev.CloseMissedRound, now: float) -> list[ExchangeEffect]:
        if self.phase != "missed":
            raise LocalProtocolError(f"CloseMissedRound in round {self.round}, phase {self.phase}")
        # After the last round, the others never merge late updates. Without them, too, this peer
        # gets the same final model.
        self._leaves_out_late = self.round == self.total
        return self._close_round("deadline")

    # --- uploading ---------------------------------------------------------------------------

    def next_upload(self, peer: PeerId, now: float) -> Upload | Reject | None:
        """The next answer to send to a fetcher; None if it has to wait."""
        return self.uploader.next_upload(peer, now)
