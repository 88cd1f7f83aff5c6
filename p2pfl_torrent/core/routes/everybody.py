"""The route of the mode ``independent``: each peer fetches all updates, and decides by itself."""

import math
from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_events import Effects, ExchangeEffect
from p2pfl_torrent.core.exchange.exchange_state import SMALL_UPDATE, ExchangeState
from p2pfl_torrent.core.exchange.mode import Mode
from p2pfl_torrent.core.exchange.round_closing import (
    Decision,
    RoundProgress,
    close_decision,
    is_awaited,
    measure_progress,
    select_contributions,
)
from p2pfl_torrent.core.exchange.route import RoundOutcome, Route
from p2pfl_torrent.core.membership.overlay_topology import (
    Neighbours,
    connected_neighbours,
    round_overlay,
)
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.slow_uplinks import SlowUplinks
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.messages import ManifestData
from p2pfl_torrent.core.transfer.stripes import Stripes
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate

MESHED_TOPOLOGIES = ("full", "mesh")  # topologies in which a peer's neighbours are also connected
# to each other, and so can exchange chunks


@dataclass(slots=True)
class _NewManifest:
    """A manifest to forward.

    Attributes:
        via: the peer that has sent it.
        waits_until: when it goes on, even if the chunks that were delivered with it are missing.
    """

    via: PeerId
    waits_until: float = -math.inf


class EverybodyRoute(Route):
    """Every peer fetches every update and averages them by their number of samples.

    That is FedAvg (McMahan et al., AISTATS 2017). Each peer averages what it has at its own
    deadline, so their models may differ. Other routes on which a peer averages updates itself
    override ``mode``, ``chunks_fetched_by``, ``partners`` or ``weight``.
    """

    mode = Mode()

    def __init__(self, exchange: ExchangeState) -> None:
        super().__init__(exchange)
        self._absences = exchange.pace.absences
        self._all = Bitfield.full(exchange.num_chunks)  # returned to callers, so never changed
        self._caught_up_round = 0  # the last round whose start weights came from other members
        self._awaited: PeerId | None = None  # one of the members that the round waits for
        self._last_live = exchange.live
        self._gone_ahead: set[PeerId] = set()  # were awaited until they sat out the next round
        has_deadline = self.mode.passes_updates_on and exchange.policy.picker.deadline_seconds
        # With layers, a slow owner offers fewer of them instead.
        self._has_stripes = bool(has_deadline) and not exchange.layout.compression.is_layered
        self._slow_uplinks = SlowUplinks(exchange)
        self._unforwarded: dict[UpdateId, _NewManifest] = {}
        self._overlay: Neighbours = {}
        self._overlay_key: object = None  # the round and the members that it was computed for

    def chunks_fetched_by(self, peer: PeerId, owner: PeerId, round: int) -> Bitfield:
        """The chunks of an owner's update that a peer fetches. Callers must not change them.

        The owner calls this too, so it may depend only on the terms, the members and the round.
        """
        return self._all

    def weight(self, owner: PeerId, round: int, num_samples: int) -> float:
        """The weight of an owner's update in this peer's average of the same round."""
        return float(num_samples)

    # --- manifests and chunks ----------------------------------------------------------------

    def wanted_by(self, peer: PeerId, manifest: Manifest) -> Bitfield:
        return self.chunks_fetched_by(peer, manifest.owner, manifest.round)

    def share_of(self, peer: PeerId, manifest: Manifest) -> Sequence[int]:
        """Return the files that a member's standing request asks for, in the order of sending."""
        chunks = self.wanted_by(peer, manifest)
        if self.exchange.policy.picker.selection == "random":  # the baseline must not follow ranks
            return list(chunks)
        return sorted(chunks, key=manifest.ranks.__getitem__, reverse=True)

    def advance(self, now: float) -> Effects:
        effects: list[ExchangeEffect] = []
        for update, new in list(self._unforwarded.items()):
            known = self.registry.get(update)
            if known is None or known.is_complete or now >= new.waits_until:
                del self._unforwarded[update]
                effects += [] if known is None else self._forward(known, new.via, now)
        if self._has_stripes:
            effects += self._slow_uplinks.advance(now)
        return effects

    def _forward(self, known: KnownUpdate, via: PeerId, now: float) -> Effects:
        """Forward a manifest, with its chunks if they are all here and a fetcher wants that."""
        exchange = self.exchange
        manifest = known.manifest
        effects: list[ExchangeEffect] = []
        for peer in exchange.announcer.choose_recipients(known, via, self._dependants()):
            delivery = None
            if known.held.complete:
                share = self.share_of(peer, manifest)
                delivery = exchange.uploader.deliver(peer, manifest, share, now)
            effects.append(ev.ToFetcher(peer, delivery or ManifestData(manifest.encode())))
        for chunk in known.held:
            exchange.announcer.add_chunk(manifest.update, chunk)
        return effects

    def on_delivery(self, known: KnownUpdate, files: Sequence[int]) -> Effects:
        new = self._unforwarded.get(known.manifest.update)
        is_small = known.manifest.header.payload_bytes <= SMALL_UPDATE
        if new is not None and is_small and files and self.exchange.has_time_for_all:
            new.waits_until = known.seen_at + self.exchange.policy.settling_time
        return []

    def on_published(self, known: KnownUpdate, now: float, *, is_new: bool) -> Effects:
        exchange = self.exchange
        # Super-seeding needs fetchers that pass chunks on to each other.
        is_meshed = (
            self.mode.passes_updates_on and exchange.terms.topology.type in MESHED_TOPOLOGIES
        )
        if is_new and is_meshed and not exchange.fetches_in_step:
            exchange.uploader.start_super_seeding(
                known.manifest, self._all, now, has_stripes=self._has_stripes
            )
        return exchange.send_manifest(known, self.share_of, now)

    def on_manifest(self, manifest: Manifest, via: PeerId, now: float) -> Effects:
        if manifest.update not in self.registry:
            return []
        if self._has_stripes and not self.exchange.fetches_in_step:
            self._choose_stripes(manifest)
        self._unforwarded[manifest.update] = _NewManifest(via)
        return self._stop_if_over(self.registry[manifest.update])

    def _dependants(self) -> Set[PeerId]:
        """Return the members that may get another owner's update only through this peer.

        There are none if everybody is connected with everybody.
        """
        exchange = self.exchange
        others = exchange.live.keys() - {self.local}
        is_full = exchange.terms.topology.type == "full" and others <= exchange.uploader.fetchers
        return set() if is_full else others

    def _choose_stripes(self, manifest: Manifest) -> None:
        """Divide an update among the owner's neighbours that can pass chunks on to each other.

        If their rosters differ, so do their stripes. That only makes the owner send chunks twice.
        """
        exchange = self.exchange
        roster = list(exchange.joined)
        if self._overlay_key != (exchange.round, roster):
            self._overlay_key = exchange.round, roster
            self._overlay = round_overlay(roster, exchange.terms, exchange.round)
        if self.local in self._overlay.get(manifest.owner, ()):
            fetchers = connected_neighbours(self._overlay, manifest.owner, self.local)
            exchange.picker.set_stripes(manifest.update, Stripes(self.local, tuple(fetchers)))

    def on_piece(self, holder: PeerId, completed: ev.StoreComplete | None, now: float) -> Effects:
        if completed is None:
            return []
        exchange = self.exchange
        is_whole = self.registry[completed.update].is_complete
        if is_whole:
            exchange.note_change()
        exchange.gossip.add_update(completed.update, now)
        if completed.update in self._unforwarded:
            return []  # neighbours would request what is about to be sent to them
        exchange.announcer.add_chunk(completed.update, completed.chunk)
        if is_whole and self._dependants():  # no further chunk is worth waiting for
            exchange.announcer.hurry_for_subscribers()
        return []

    # --- members and rounds ------------------------------------------------------------------

    def on_round_opened(self, event: ev.RoundOpened, now: float) -> Effects:
        self._gone_ahead.clear()
        if event.caught_up:
            self._caught_up_round = event.round
        return [effect for known in list(self.registry) for effect in self._stop_if_over(known)]

    def _stop_if_over(self, known: KnownUpdate) -> Effects:
        """Stop downloading an update that has counted, or can no longer count.

        Weights that were taken from another member may contain any update of an earlier round.
        """
        exchange = self.exchange
        manifest = known.manifest
        if known.merged_in is None and manifest.round < self._caught_up_round:
            self.registry.mark_merged(manifest.update, known.held, self._caught_up_round - 1)
        is_run_over = manifest.round <= exchange.round_terms.total < exchange.round
        if known.merged_in is None and not is_run_over:
            return []
        return exchange.downloader.stop_update(manifest.update)

    def on_members_changed(self, roster: ev.RosterUpdated) -> Effects:
        before, self._last_live = self._last_live, self.exchange.live
        if not self.exchange.round_terms.has_deadline:  # a member that returns may be ahead too
            before = {**self._absences.first_rounds(), **before}
        ahead = filter(self._is_ahead, before.keys() & roster.live.keys())
        self._gone_ahead.update(peer for peer in ahead if before[peer] <= self.exchange.round)
        return []

    # --- closing a round ---------------------------------------------------------------------

    def verdict(self, now: float) -> Decision | None:
        exchange, clock = self.exchange, self.exchange.clock
        assert clock is not None
        if self._is_waiting() and not clock.is_over(now) and now < exchange.give_up_at(now):
            return None
        if self._may_be_underway(now) and not clock.is_over(now):
            return None
        return close_decision(
            self.progress(),
            exchange.window(now),
            exchange.round_terms.min_completion_ratio,
            lambda: exchange.give_up_at(now) <= now,
        )

    def next_wakeup(self, now: float) -> float:
        times = [new.waits_until for new in self._unforwarded.values()]
        times += map(self._absences.reconnects_until, self._gone_ahead)
        return min((time for time in times if time > now), default=math.inf)

    def _may_be_underway(self, now: float) -> bool:
        """Whether the record of a member that is ahead may have overtaken its manifest."""
        exchange = self.exchange
        return any(
            not exchange.has_settled(now) or now < exchange.pace.absences.reconnects_until(member)
            for member in self._gone_ahead
            if not self._has_published(member)
        )

    def _is_waiting(self) -> bool:
        """Whether the round waits for any member. Checks first the one found by the last call."""
        if self._awaited is None or not self._is_awaited(self._awaited):
            self._awaited = next(filter(self._is_awaited, self.exchange.live), None)
        return self._awaited is not None

    def _is_awaited(self, member: PeerId) -> bool:
        exchange = self.exchange
        expected = self._expected([member] if member in exchange.live else [])
        return is_awaited(member, self.local, exchange.round, self.registry, expected)

    def _expected(self, members: Iterable[PeerId]) -> dict[PeerId, int]:
        """Return the live members whose updates are needed, each with its first such round."""
        round, live = self.exchange.round, self.exchange.live
        partners = self.partners(round)
        return {
            peer: round if self._is_ahead(peer) and self._has_published(peer) else live[peer]
            for peer in members
            if (peer in partners or peer == self.local) and not self.exchange.has_lost(peer)
        }

    def _is_ahead(self, member: PeerId) -> bool:
        """Whether a member sits out the next round, or is back for it, and may have an update."""
        exchange = self.exchange
        is_back = member in exchange.pace.absences and not exchange.round_terms.has_deadline
        last = exchange.round if is_back else exchange.round + 1
        return self.mode.passes_updates_on and exchange.live[member] > last

    def _has_published(self, member: PeerId) -> bool:
        return self.registry.find(member, self.exchange.round) is not None

    def progress(self) -> RoundProgress:
        exchange = self.exchange
        round, live = exchange.round, exchange.live
        return measure_progress(
            local=self.local,
            round=round,
            round_terms=exchange.round_terms,
            registry=self.registry,
            downloads=exchange.picker,
            live=live,
            expected=self._expected(live),
        )

    def has_delivered(self, member: PeerId) -> bool:
        known = self.registry.find(member, self.exchange.round)
        return known is not None and known.is_complete

    def close(self) -> RoundOutcome:
        exchange = self.exchange
        contributions = select_contributions(
            local=self.local,
            round=exchange.round,
            round_terms=exchange.round_terms,
            registry=self.registry,
            dead=exchange.dead,
            weight=lambda owner, samples: self.weight(owner, exchange.round, samples),
        )
        return RoundOutcome(contributions)
