"""The route of the mode ``swarm``: each peer fetches all updates, and merges what a seal names."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_events import Effects, ExchangeEffect
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.mode import Mode
from p2pfl_torrent.core.exchange.round_closing import Decision, RoundProgress
from p2pfl_torrent.core.exchange.route import OfferedFiles, RoundOutcome
from p2pfl_torrent.core.exchange.sealing import Sealing
from p2pfl_torrent.core.membership.activity import short_id
from p2pfl_torrent.core.model.chunk_values import ChunkSource
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.delivery_times import DeliveryTimes
from p2pfl_torrent.core.routes.everybody import EverybodyRoute
from p2pfl_torrent.core.routes.named_files import NamedFiles
from p2pfl_torrent.core.routes.naming import Naming
from p2pfl_torrent.core.seals.seal import NamedUpdate, Seal, SignedSeal
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.messages import Availability, Have
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate


class SwarmRoute(EverybodyRoute):
    """All peers merge the chunks that the round's seal names, and so have one model.

    ``Naming`` chooses the chunks for this peer's own seal, and ``NamedFiles`` downloads those of
    the seal that it follows.
    """

    mode = Mode(has_common_model=True, relays_later_rounds=True)
    sealing: Sealing

    def __init__(self, exchange: ExchangeState) -> None:
        super().__init__(exchange)
        self.sealing = Sealing(exchange, self)
        self._naming = Naming(exchange)
        self._none = Bitfield(exchange.num_chunks)
        self._files: NamedFiles | None = None  # of the seal that this peer follows
        self._deliveries: DeliveryTimes | None = None
        if exchange.layout.compression.is_layered:
            self._deliveries = DeliveryTimes(exchange)

    def advance(self, now: float) -> Effects:
        if self._deliveries is not None:
            self._deliveries.measure(now)
        return super().advance(now)

    def on_round_opened(self, event: ev.RoundOpened, now: float) -> Effects:
        self._gone_ahead.clear()
        self.exchange.fetches_in_step = _has_cut_most(self.sealing.seals.head)
        self.exchange.picker.set_deadline_pressure(float(self.exchange.fetches_in_step))
        self._files = None
        earlier = [known for known in self.registry if known.manifest.round < event.round]
        return [effect for known in earlier for effect in self._want(known, self._none)]

    # --- manifests and chunks ----------------------------------------------------------------

    def _want(self, known: KnownUpdate, chunks: Bitfield) -> Effects:
        downloader = self.exchange.downloader
        update = known.manifest.update
        is_needed = (chunks - known.held).count > 0
        if chunks == known.wanted and is_needed == self.exchange.picker.has_update(update):
            return []
        self.registry.set_wanted(known, chunks)
        effects = downloader.stop_update(update)
        if is_needed:
            downloader.resume_update(known, None, {})
        return effects

    def wanted_by(self, peer: PeerId, manifest: Manifest) -> Bitfield:
        if peer != self.local or manifest.round > self.exchange.round:
            return self._all
        if manifest.round < self.exchange.round:
            return self._none
        return self._all if self._files is None else self._files.chunks(manifest.owner)

    def intercept(self, event: ev.ExchangeEvent, now: float) -> None:
        match event:
            case ev.FromHolder(message=Have() | Availability()) | ev.AvailabilityGossip():
                if self._naming.awaits_delivery:
                    self.exchange.note_change()
            case ev.SpreadMeasured(seconds):
                self.exchange.seen.probed_spread = seconds

    def choose_offer(self, now: float, is_jump: bool) -> OfferedFiles:
        assert self._deliveries is not None
        return OfferedFiles([self._deliveries.choose_depth(now, is_jump)])

    def review_downlink(self, now: float) -> int:
        return 0 if self._deliveries is None else self._deliveries.review_downlink(now)

    # --- seals: the methods of ``SealedRoute`` -----------------------------------------------

    def round_members(self) -> set[PeerId]:
        expected = self._expected(self.exchange.live)
        return {member for member, first in expected.items() if first <= self.exchange.round}

    def own_verdict(self, now: float) -> Decision | None:
        assert self.exchange.clock is not None
        is_training = self.exchange.phase == "training"
        if is_training and not self.exchange.clock.is_over(now):
            return None
        verdict = super().verdict(now)
        if is_training:  # if it decided only afterwards, its seal could cross its successor's
            return None if verdict in (None, "extend") else "deadline"
        if verdict in ("complete", "settled") and not self._naming.is_own_delivered():
            return "deadline" if self.exchange.clock.is_over(now) else None
        return verdict

    def name_updates(self) -> Iterable[NamedUpdate]:
        return self._naming.name_updates(len(self.round_members()))

    def name_averages(self) -> Sequence[bytes]:
        return ()

    def arrived_averages(self) -> Mapping[int, ChunkSource]:
        return {}

    def is_sound(self, seal: Seal) -> bool:
        return not seal.averages and self._naming.is_sound(seal, len(self.round_members()))

    def follow(self, signed: SignedSeal | None, now: float) -> Effects:
        self._files = None if signed is None else NamedFiles(self.exchange, signed)
        effects: list[ExchangeEffect] = []
        for known in self.registry:
            manifest = known.manifest
            if manifest.round == self.exchange.round:
                effects += self._want(known, self.wanted_by(self.local, manifest))
        if self._files is not None:
            self._files.seek_manifests()
        return [*effects, *self.exchange.request_all(now)]

    def find_fault(self, now: float) -> str:
        return "" if self._files is None else self._files.find_fault()

    def lacks_files_since(self) -> float:
        return math.inf if self._files is None or self._files.is_complete else 0.0

    def counted_by(self, seal: Seal, update: Manifest) -> Iterable[int]:
        keys = (self.local, *self.exchange.pace.former_keys.of(self.local, update.round))
        owners = set(map(short_id, keys))
        named = (each for each in seal.updates if each.owner in owners)
        return (chunk for each in named for chunk in each.counted(self.exchange.num_chunks))

    def pass_on(self, signed: SignedSeal, via: PeerId, now: float) -> Effects:
        sent = self.sealing.send(signed, self._dependants() - {via, signed.decider})
        return [*sent, *self._follow_swarm(now)]

    def _follow_swarm(self, now: float) -> Effects:
        """Fetch the updates of the swarm's round, and delete those that it has passed."""
        exchange = self.exchange
        sealed_round = self.sealing.seals.swarm_round()
        if sealed_round <= max(exchange.sealed_round, exchange.round - 1):
            return []
        exchange.sealed_round = sealed_round
        passed = [
            known
            for known in self.registry
            if known.has_files and known.manifest.owner != self.local
            if exchange.is_passed(known.manifest.round)
            if known.manifest.round - exchange.round not in (0, 1)
        ]
        effects: list[ExchangeEffect] = []
        for known in passed:
            effects += self._want(known, self._none)
        if passed:
            effects.append(ev.DeleteFiles(tuple(known.manifest.update for known in passed)))
        return [*effects, *exchange.request_all(now)]

    # --- closing a round ---------------------------------------------------------------------

    def verdict(self, now: float) -> Decision | None:
        if self._files is None:
            return self.sealing.unsealed_decision()
        if not self._files.is_complete:
            is_gone = self.exchange.is_passed(self.exchange.round)
            return "missed" if is_gone or self._is_state_cheaper(self._files, now) else None
        # This peer's own update may be lacking although the round has not waited for it.
        is_complete = self.round_members().isdisjoint(self.progress().waiting_for)
        return self.sealing.sealed_decision(is_complete=is_complete)

    def _is_state_cheaper(self, files: NamedFiles, now: float) -> bool:
        """Whether this peer lacks more bytes than the round's result has, and others have that.

        If all links are slow, nobody would have the result if all peers waited for it.
        """
        exchange = self.exchange
        assert exchange.clock is not None
        has_gone_on = exchange.sealed_round > exchange.round
        if files.is_own or not (has_gone_on or exchange.clock.is_over(now)):
            return False
        is_smaller = files.bytes_missing > exchange.layout.spec.nbytes
        return is_smaller and (has_gone_on or files.are_at_most_neighbours())

    def on_exchange_ended(self, now: float) -> None:
        if self._deliveries is not None:
            self._deliveries.finish_round(now)

    def _merged(self) -> NamedFiles | None:
        """Return the files that the round closes with; None if it changes nothing."""
        return self._files if self._files is not None and self._files.is_complete else None

    def progress(self) -> RoundProgress:
        """Measure the downloads or, once they are over, how much of the updates counts."""
        progress = super().progress()
        exchange = self.exchange
        files = self._merged()
        if files is None and exchange.phase != "closed":
            return progress
        awaited = self.round_members()
        awaited -= {p for p in awaited if self.registry.has_equivocated(p, exchange.round)}
        others = [
            known
            for known in self.registry
            if known.manifest.round == exchange.round and known.manifest.owner != self.local
        ]
        counted = set() if files is None else files.complete_owners()
        restarted = exchange.pace.former_keys.successors(counted, exchange.round)
        counted |= restarted.intersection(self.registry.publishers(exchange.round))
        own = self.registry.find(self.local, exchange.round)
        lacking = awaited.union([] if own is None else [self.local]) - counted
        return replace(
            progress,
            waiting_for=tuple(sorted(lacking)),
            bytes_verified=0 if files is None else sum(known.bytes_wanted for known in others),
            bytes_announced=sum(known.manifest.header.payload_bytes for known in others),
        )

    def close(self) -> RoundOutcome:
        files = self._merged()
        return (
            RoundOutcome(()) if files is None else RoundOutcome(files.contributions(), files.signed)
        )


def _has_cut_most(signed: SignedSeal | None) -> bool:
    """Whether a round has had only a part of most updates, so that most links are too slow.

    Rare chunks then count for nothing: every peer has to download the chunks that are named.
    """
    updates = () if signed is None else signed.seal.updates
    return 2 * sum(bool(each.chunks) for each in updates) > len(updates)
