"""The route of the mode ``swarm``: each peer fetches all updates, and merges what a seal names."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial

import msgspec

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.delivery_times import DeliveryTimes
from p2pfl_torrent.core.exchange.exchange_events import ExchangeEffect
from p2pfl_torrent.core.exchange.exchange_state import KEPT_ROUNDS, ExchangeState
from p2pfl_torrent.core.exchange.round_closing import RoundProgress
from p2pfl_torrent.core.exchange.route import OfferedFiles, Receipt
from p2pfl_torrent.core.membership.activity import short_id
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.everybody import EverybodyRoute
from p2pfl_torrent.core.routes.named_files import NamedFiles, chunks_of
from p2pfl_torrent.core.routes.naming import Naming
from p2pfl_torrent.core.seals.seal import Reason, SignedSeal, decode_seal
from p2pfl_torrent.core.seals.seal_machine import Ask, RoundFacts, SealMachine, Sign, Stage
from p2pfl_torrent.core.seals.succession import grace_seconds
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.messages import Availability, GetSeals, Have, Message, Seals
from p2pfl_torrent.core.transfer.transfer_effects import TransferEffect
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate


class SealedRoute(EverybodyRoute):
    """All peers merge the chunks that the round's seal names, and so have one model.

    After each event, ``advance`` gives the ``SealMachine`` the facts of the round, and carries out
    what it decides. ``Naming`` chooses the chunks for this peer's own seal, and ``NamedFiles``
    downloads those of the seal that it follows. The caller must carry out the job ``SignSeal``.
    """

    has_common_model = True
    has_seals = True

    def __init__(self, exchange: ExchangeState) -> None:
        super().__init__(exchange)
        grace = grace_seconds(exchange.round_terms.exchange_timeout)
        self.seals = SealMachine(self.local, grace)
        self._naming = Naming(exchange)
        self._none = Bitfield(exchange.num_chunks)
        self._files: NamedFiles | None = None  # of the seal that this peer follows
        self._verdict: str | None = None  # as ``close_decision`` would be without seals
        self._has_news = False  # whether a seal, an answer or a manifest has yet to be reviewed
        self._carried: frozenset[int] = frozenset()  # chunks, from the round before
        self._lost_head: SignedSeal | None = None  # from before this peer last caught up
        self._deliveries: DeliveryTimes | None = None
        if exchange.layout.compression.is_layered:
            self._deliveries = DeliveryTimes(exchange)
        self.handlers[ev.SpreadMeasured] = self._spread_measured
        self.handlers[ev.SealSigned] = self._seal_signed
        self.handlers[ev.SealsRestored] = self._seals_restored

    # --- after each event --------------------------------------------------------------------

    def advance(self, now: float) -> list[ExchangeEffect]:
        exchange = self.exchange
        if self._deliveries is not None:
            self._deliveries.measure(now)
        effects = super().advance(now)
        if exchange.clock is None or exchange.phase in ("closed", "missed"):
            return effects
        self._review_files(now)
        self._has_news |= exchange.may_close and exchange.phase == "exchanging"
        self._has_news |= now >= self.seals.next_wakeup()
        while self._review_verdict(now) or self._has_news:
            self._has_news = False
            effects += self._carry_out(self.seals.review(self._facts(), now))
            effects += self._follow(self.seals.followed, now)
            self._review_files(now)  # they may all be here
            effects += map(ev.LogDecision, self.seals.changes)
            self.seals.changes.clear()
        return effects

    def _review_files(self, now: float) -> None:
        if self._files is not None and (fault := self._files.find_fault(now)):
            self.seals.reject(self._files.signed, fault)
            self._has_news = True

    def _review_verdict(self, now: float) -> bool:
        """Decide whether this peer would stop collecting, and return whether that has changed."""
        exchange = self.exchange
        before = self._verdict
        if exchange.phase != "exchanging" or self._files is not None or exchange.is_held(now):
            self._verdict = None
        elif exchange.is_review_due(now):
            self._verdict = super().close_decision(now)
            assert exchange.clock is not None
            if self._verdict in ("complete", "settled") and not self._naming.is_own_delivered():
                self._verdict = "deadline" if exchange.clock.is_over(now) else None
        return self._verdict != before

    def _members(self) -> set[PeerId]:
        """Return the live members that take part in the round."""
        expected = self._expected(self.exchange.live)
        return {member for member, first in expected.items() if first <= self.exchange.round}

    def _members_ahead(self) -> set[PeerId]:
        """Return the members whose own signatures show that they are in a later round."""
        exchange = self.exchange
        round = exchange.round
        return exchange.latest_rounds.beyond(round).union(
            (known.manifest.owner for known in self.registry if known.manifest.round > round),
            (member for member, each in exchange.pace.activities.items() if each.round > round),
            (member for member, first in exchange.live.items() if first > round),
        )

    def _facts(self) -> RoundFacts:
        exchange = self.exchange
        round = exchange.round
        updates = filter(None, (self.registry.find(member, round) for member in exchange.live))
        reasons: dict[str | None, Reason] = {r: r for r in ("complete", "settled", "deadline")}
        members = self._members()
        return RoundFacts(
            members=members,
            live=exchange.live.keys(),
            ahead=self._members_ahead(),
            neighbours=exchange.downloader.holders & exchange.live.keys(),
            starts={known.manifest.owner: known.manifest.header.base_hash for known in updates},
            has_next_updates=len(self.registry.publishers(round + 1)) > 1,
            reason=reasons.get(self._verdict),
            name_updates=partial(self._naming.name_updates, len(members)),
            is_sound=partial(self._naming.is_sound, members=len(members)),
        )

    def _carry_out(self, step: Ask | Sign | None) -> list[ExchangeEffect]:
        exchange = self.exchange
        if isinstance(step, Ask):
            neighbours = sorted(exchange.downloader.holders & exchange.live.keys())
            return [ev.ToHolder(peer, GetSeals(step.number, exchange.round)) for peer in neighbours]
        return [] if step is None else [ev.SignSeal(step.seal)]

    def _follow(self, signed: SignedSeal | None, now: float) -> list[TransferEffect]:
        """Download the files that a seal names, or all of the round's if there is no seal."""
        if signed is (None if self._files is None else self._files.signed):
            return []
        self._files = None if signed is None else NamedFiles(self.exchange, signed, now)
        effects: list[TransferEffect] = []
        for known in self.registry:
            manifest = known.manifest
            if manifest.round == self.exchange.round:
                effects += self._want(known, self.chunks_to_fetch(manifest.owner, manifest.round))
        if self._files is not None:
            self._files.seek_manifests()
        self.exchange.may_close = True
        return effects + self.exchange.request_all(now)

    def _want(self, known: KnownUpdate, chunks: Bitfield) -> list[TransferEffect]:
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

    def next_wakeup(self, now: float) -> float:
        times = [super().next_wakeup(now), self.seals.next_wakeup()]
        if self._files is not None:
            times.append(self._files.gives_up_at())
        return min((time for time in times if time > now), default=math.inf)

    # --- members and rounds ------------------------------------------------------------------

    def members_changed(self, roster: ev.RosterUpdated) -> list[TransferEffect]:
        self._has_news = True
        return super().members_changed(roster)

    def holder_closed(self, holder: PeerId) -> None:
        self._has_news = True

    def round_opened(self, event: ev.RoundOpened, now: float) -> list[TransferEffect]:
        self._gone_ahead.clear()
        self._lost_head = self.seals.head if event.caught_up else None
        self.seals.begin_round(event.round, event.start, is_caught_up=event.caught_up)
        self.fetches_in_step = _has_cut_most(self.seals.head)
        self.exchange.picker.set_deadline_pressure(float(self.fetches_in_step))
        self._files = None
        self._verdict = None
        self._has_news = True
        earlier = [known for known in self.registry if known.manifest.round < event.round]
        return [effect for known in earlier for effect in self._want(known, self._none)]

    # --- manifests and chunks ----------------------------------------------------------------

    def chunks_to_fetch(self, owner: PeerId, round: int) -> Bitfield:
        if round < self.exchange.round:
            return self._none
        if self._files is None or round > self.exchange.round:
            return self._all
        return self._files.chunks(owner)

    def is_named(self, manifest: Manifest) -> bool:
        return self._files is not None and manifest.update in self._files

    def update_added(self, known: KnownUpdate, via: PeerId) -> list[TransferEffect]:
        self._has_news = True
        return super().update_added(known, via)

    def update_published(self, manifest: Manifest, now: float) -> None:
        self._has_news = True
        super().update_published(manifest, now)

    def announced(self, message: Have | Availability) -> list[TransferEffect]:
        self.exchange.may_close |= self._naming.awaits_delivery
        return []

    def _spread_measured(self, event: ev.SpreadMeasured, now: float) -> list[TransferEffect]:
        self.exchange.seen.probed_spread = event.seconds
        return []

    def choose_offer(self, now: float, is_jump: bool) -> OfferedFiles:
        assert self._deliveries is not None
        return OfferedFiles([self._deliveries.choose_depth(now, is_jump)])

    def review_downlink(self, now: float) -> int:
        return 0 if self._deliveries is None else self._deliveries.review_downlink(now)

    # --- seals -------------------------------------------------------------------------------

    def greet(self, fetcher: ev.FetcherOpened) -> list[TransferEffect]:
        seals = self.seals.seals_to_send(self.exchange.round - KEPT_ROUNDS)
        return [ev.ToFetcher(fetcher.peer, _message(seals))] if seals else []

    def take_request(
        self, fetcher: PeerId, message: Message, now: float
    ) -> Sequence[ExchangeEffect] | None:
        """Answer a query with the seals, after announcing what this peer has of their round."""
        if not isinstance(message, GetSeals):
            return None
        held = self.exchange.announcer.announce_round(fetcher, message.round)
        seals = self.seals.seals_to_send(message.round)
        return [*held, ev.ToFetcher(fetcher, _message(seals, message.number))]

    def take_seals(self, holder: PeerId, message: Seals, now: float) -> list[ExchangeEffect]:
        exchange = self.exchange
        effects: list[ExchangeEffect] = []
        for wire in message.seals:
            if wire not in self.seals.known:
                signed = decode_seal(wire, exchange.swarm, exchange.verify)
                for named in signed.seal.updates:
                    chunks_of(named, exchange.num_chunks)  # raises unless they fit the layout
                if exchange.may_own_updates(signed.decider) and self.seals.add(signed):
                    effects += self._send(signed, self._dependants() - {holder, signed.decider})
                    effects += self._follow_swarm(now)
        self.seals.answered(holder, message.answers)
        self._has_news = True
        return effects

    def _follow_swarm(self, now: float) -> list[ExchangeEffect]:
        """Fetch the updates of the swarm's round, and delete those that it has passed."""
        exchange = self.exchange
        sealed_round = self.seals.swarm_round()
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

    def _seal_signed(self, event: ev.SealSigned, now: float) -> list[TransferEffect]:
        self.seals.add(event.signed)
        self._has_news = True
        return self._send(event.signed, self.exchange.uploader.fetchers)

    def _seals_restored(self, event: ev.SealsRestored, now: float) -> list[TransferEffect]:
        for wire in filter(None, (event.head, event.own)):
            try:
                signed = decode_seal(wire, self.exchange.swarm, self.exchange.verify)
            except RemoteProtocolError:  # it is damaged, and the neighbours have it too
                continue
            self.seals.add(signed)
            if wire is event.head:
                self.seals.finish_round(signed)
        return []

    def _send(self, signed: SignedSeal, peers: Iterable[PeerId]) -> list[TransferEffect]:
        fetchers = sorted(self.exchange.uploader.fetchers.intersection(peers))
        return [ev.ToFetcher(peer, _message([signed])) for peer in fetchers]

    # --- closing a round ---------------------------------------------------------------------

    @property
    def is_decided(self) -> bool:
        return self.seals.stage in (Stage.FOLLOWING, Stage.BEHIND)

    def has_other_result(self) -> bool:
        return self.seals.has_other_result()

    def has_collected(self, now: float) -> bool:
        return self.is_decided

    def rounds_to_lag(self) -> int:
        return KEPT_ROUNDS

    def close_decision(self, now: float) -> str | None:
        if self.seals.stage is Stage.BEHIND:
            return "missed"
        if self._files is None:
            return "extend" if self._verdict == "extend" else None
        if not self._files.is_complete:
            is_gone = self.exchange.is_passed(self.exchange.round)
            return "missed" if is_gone or self._is_state_cheaper(self._files, now) else None
        if not self.progress().waiting_for:
            return "complete"
        return "deadline" if self._files.signed.seal.reason == "deadline" else "settled"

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

    def exchange_ended(self, now: float) -> None:
        if self._deliveries is not None:
            self._deliveries.finish_round(now)
        if self._files is not None:
            self._files.finish(now)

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
        awaited = self._members()
        awaited -= {p for p in awaited if self.registry.has_equivocated(p, exchange.round)}
        others = [
            known
            for known in self.registry
            if known.manifest.round == exchange.round and known.manifest.owner != self.local
        ]
        counted = set() if files is None else files.complete_owners()
        own = self.registry.find(self.local, exchange.round)
        lacking = awaited.union([] if own is None else [self.local]) - counted
        return replace(
            progress,
            waiting_for=tuple(sorted(lacking)),
            bytes_verified=0 if files is None else sum(known.bytes_wanted for known in others),
            bytes_announced=sum(known.manifest.header.payload_bytes for known in others),
        )

    def contributions(self) -> tuple[ev.Contribution, ...]:
        files = self._merged()
        return () if files is None else files.contributions()

    def complete_close(self, close: ev.CloseRound) -> tuple[list[TransferEffect], ev.CloseRound]:
        files = self._merged()
        if files is None:
            self.seals.reject_rivals()
            return [], close
        self.seals.finish_round(files.signed)
        return [], msgspec.structs.replace(close, seal=files.signed, overtime=files.overtime)

    def receipt(self, update: Manifest, close: ev.CloseRound | None) -> Receipt:
        """Read what has counted from the seals. If they leave a doubt, a chunk is not carried."""
        exchange = self.exchange
        everything = frozenset(range(exchange.num_chunks))
        keys = (self.local, *exchange.pace.former_keys.of(self.local, update.round))
        owners = set(map(short_id, keys))
        seals = [each.seal for each in self.seals.known.of_round(update.round)]
        if close is not None:
            seals = [] if close.seal is None else [close.seal.seal]
        elif not (seals := [each for each in seals if each.start == update.header.base_hash]):
            return self._receipt_by_later_seal(update)
        named = (each for seal in seals for each in seal.updates if each.owner in owners)
        counted = {chunk for each in named for chunk in chunks_of(each, exchange.num_chunks)}
        self._carried = everything - counted
        return Receipt(counted)

    def _receipt_by_later_seal(self, update: Manifest) -> Receipt:
        """Return the receipt of an update whose seal is unknown, or whose chain has lost."""
        everything = frozenset(range(self.exchange.num_chunks))
        head = self.seals.head
        local = short_id(self.local)
        if head is None or head.round < update.round:
            return Receipt(everything)
        counted_in = head.seal.last_rounds().get(local, 0)
        if counted_in >= update.round:
            return Receipt(everything)
        lost = {} if self._lost_head is None else self._lost_head.seal.last_rounds()
        if counted_in < lost.get(local, 0):
            return Receipt(frozenset(), keeps_weights=True)
        # What the update has carried may have counted in this chain a round earlier.
        return Receipt(self._carried if counted_in == update.round - 1 else frozenset())


def _has_cut_most(signed: SignedSeal | None) -> bool:
    """Whether a round has had only a part of most updates, so that most links are too slow.

    Rare chunks then count for nothing: every peer has to download the chunks that are named.
    """
    updates = () if signed is None else signed.seal.updates
    return 2 * sum(bool(each.chunks) for each in updates) > len(updates)


def _message(seals: Iterable[SignedSeal], answers: int = 0) -> Seals:
    return Seals(tuple(each.wire for each in seals), answers)
