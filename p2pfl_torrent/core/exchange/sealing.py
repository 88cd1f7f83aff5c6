"""Connects the ``SealMachine`` with the exchange: its messages, its facts and its downloads."""

import math
from collections.abc import Iterable, Mapping, Sequence, Set
from typing import Protocol

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_events import ExchangeEffect
from p2pfl_torrent.core.exchange.exchange_state import KEPT_ROUNDS, ExchangeState
from p2pfl_torrent.core.exchange.round_closing import Decision
from p2pfl_torrent.core.exchange.waiting import MAX_BLOCK_SECONDS
from p2pfl_torrent.core.model.chunk_values import ChunkSource
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.seals.receipts import Receipts
from p2pfl_torrent.core.seals.seal import NamedUpdate, Reason, Seal, SignedSeal, decode_seal
from p2pfl_torrent.core.seals.seal_machine import Ask, RoundFacts, SealMachine, Sign, Stage
from p2pfl_torrent.core.seals.succession import grace_seconds
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.messages import GetSeals, Seals
from p2pfl_torrent.core.transfer.transfer_effects import TransferEffect

STALL_SECONDS = 10.0  # without a piece or an open request, after which the files count as lost


class SealedRoute(Protocol):
    """The steps of sealing that depend on whether a seal names updates or averages."""

    def round_members(self) -> Set[PeerId]:
        """Return the live members that take part in the round."""

    def own_verdict(self, now: float) -> Decision | None:
        """Return how this peer would end the round by itself, as ``Route.verdict``."""

    def name_updates(self) -> Iterable[NamedUpdate]:
        """Return the updates for this peer's own seal."""

    def name_averages(self) -> Sequence[bytes]:
        """Return the averages for it, as ``make_seal`` takes them."""

    def arrived_averages(self) -> Mapping[int, ChunkSource]:
        """Return the averages that are here, and that the seal will probably name."""

    def is_sound(self, seal: Seal) -> bool:
        """Whether a seal meets the demands of the mode and of the aggregator."""

    def follow(self, signed: SignedSeal | None, now: float) -> Sequence[ExchangeEffect]:
        """Download the files that a seal names; without a seal, go back to collecting."""

    def find_fault(self, now: float) -> str:
        """Return why the files of the followed seal are invalid; empty if they are not."""

    def lacks_files_since(self) -> float:
        """Return since when named files should have been arriving; infinite if all are here."""

    def counted_by(self, seal: Seal, update: Manifest) -> Iterable[int]:
        """Return the chunks of this site's update that a seal counts, also under a former key."""

    def pass_on(self, signed: SignedSeal, via: PeerId, now: float) -> Sequence[ExchangeEffect]:
        """Pass on another member's new seal."""


class Sealing:
    """Gives the ``SealMachine`` the facts of the round, and carries out what it decides.

    The route calls ``advance`` after each event. The caller must carry out the job ``SignSeal``.

    Attributes:
        followed: the seal whose files the route downloads.
        has_news: whether a seal, a member or a manifest has yet to be reviewed.
    """

    def __init__(self, exchange: ExchangeState, route: SealedRoute) -> None:
        grace = grace_seconds(exchange.round_terms.exchange_timeout)
        self.seals = SealMachine(exchange.local, grace)
        self.receipts = Receipts(self.seals, exchange.num_chunks, route.counted_by)
        self.followed: SignedSeal | None = None
        self.has_news = False
        self._exchange = exchange
        self._route = route
        self._verdict: Decision | None = None
        self._followed_at = 0.0
        self._members_changed_at = 0.0

    @property
    def is_decided(self) -> bool:
        """Whether a seal has ended the round, so that this peer waits for no member."""
        return self.seals.stage in (Stage.FOLLOWING, Stage.BEHIND)

    def find_winner(self) -> SignedSeal | None:
        """As ``SealMachine.find_winner``."""
        return self.seals.find_winner(self._facts)

    def arrived_averages(self) -> Mapping[int, ChunkSource]:
        """As ``SealedRoute.arrived_averages``."""
        return self._route.arrived_averages()

    def begin_round(self, event: ev.RoundOpened) -> None:
        """Begin a round."""
        self.seals.begin_round(event.round, event.start, event.seal)
        self.followed = None
        self._verdict = None
        self.has_news = True

    def members_changed(self, now: float) -> None:
        """Record a new roster. After a death, other members need time to announce their copies."""
        self._members_changed_at = now
        self.has_news = True

    # --- after each event --------------------------------------------------------------------

    def advance(self, now: float) -> list[ExchangeEffect]:
        """Review the round, and return the queries, downloads and jobs that follow."""
        exchange = self._exchange
        if exchange.clock is None or exchange.phase in ("closed", "missed"):
            return []
        effects: list[ExchangeEffect] = []
        self._review_files(now)
        self.has_news |= exchange.may_close and exchange.phase == "exchanging"
        self.has_news |= now >= self.seals.next_wakeup()
        self._review_verdict(now)
        while self.has_news:
            self.has_news = False
            if self._verdict is None and self.seals.is_idle:
                break
            effects += self._carry_out(self.seals.review(self._facts(), now))
            effects += self._follow(self.seals.followed, now)
            self._review_files(now)  # they may all be here
            self._review_verdict(now)
        effects += map(ev.LogDecision, self.seals.changes)
        self.seals.changes.clear()
        return effects

    def next_wakeup(self, now: float) -> float:
        """Return when to call ``advance`` at the latest."""
        times = self.seals.next_wakeup(), self._gives_up_at()
        return min((time for time in times if time > now), default=math.inf)

    def _review_files(self, now: float) -> None:
        if self.followed is None:
            return
        fault = self._route.find_fault(now)
        if fault or now >= self._gives_up_at():
            self.seals.reject(self.followed, fault or "no member sends the named files")
            self.has_news = True

    def _gives_up_at(self) -> float:
        """Return when the named files count as lost, unless a further piece arrives."""
        exchange = self._exchange
        if self.followed is None or exchange.downloader.is_idle or exchange.pace.awaits_absent:
            return math.inf
        if (since := self._route.lacks_files_since()) == math.inf:
            return math.inf
        since = max(since, self._followed_at, self._members_changed_at, exchange.piece_arrived_at)
        is_requested = not exchange.picker.owing_holders().isdisjoint(exchange.live)
        return since + (MAX_BLOCK_SECONDS if is_requested else STALL_SECONDS)

    def _review_verdict(self, now: float) -> None:
        """Decide whether this peer would stop collecting. A change of that is news."""
        exchange = self._exchange
        before = self._verdict
        if self.followed is not None or exchange.is_held(now):
            self._verdict = None
        elif exchange.is_review_due(now):
            self._verdict = self._route.own_verdict(now)
        self.has_news |= self._verdict != before

    @property
    def _reason(self) -> Reason | None:
        """Why this peer would seal the round now; None if it would not."""
        return None if self._verdict in ("extend", "missed") else self._verdict

    def _facts(self) -> RoundFacts:
        exchange = self._exchange
        registry = exchange.registry
        route = self._route
        updates = filter(None, (registry.find(member, exchange.round) for member in exchange.live))
        return RoundFacts(
            members=route.round_members(),
            live=exchange.live.keys(),
            departed=self._departed_members(),
            neighbours=self._neighbours(),
            starts={known.manifest.owner: known.manifest.header.base_hash for known in updates},
            has_next_updates=len(registry.publishers(exchange.round + 1)) > 1,
            reason=self._reason,
            name_updates=route.name_updates,
            name_averages=route.name_averages,
            is_sound=route.is_sound,
        )

    def _neighbours(self) -> Set[PeerId]:
        return self._exchange.downloader.holders & self._exchange.live.keys()

    def _departed_members(self) -> set[PeerId]:
        """Return the members whose own signatures show a later round, or another start."""
        exchange = self._exchange
        round = exchange.round
        headers = (known.manifest.header for known in exchange.registry)
        known = exchange.latest_rounds.beyond(round).union(
            (
                PeerId(header.owner)
                for header in headers
                if header.round >= round
                and (header.round, header.base_hash) != (round, exchange.start)
            ),
            (member for member, each in exchange.pace.activities.items() if each.round > round),
            (member for member, first in exchange.live.items() if first > round),
        )
        # Of other groups, only a few signatures arrive here. So two stand for all members.
        outside = exchange.live.keys() - exchange.group.members.keys()
        return known | outside if len(outside & known) > 1 else known

    def _carry_out(self, step: Ask | Sign | None) -> list[ExchangeEffect]:
        if isinstance(step, Ask):
            query = GetSeals(step.number, self._exchange.round)
            return [ev.ToHolder(peer, query) for peer in sorted(self._neighbours())]
        return [] if step is None else [ev.SignSeal(step.seal)]

    def _follow(self, signed: SignedSeal | None, now: float) -> Sequence[ExchangeEffect]:
        if signed is self.followed:
            return []
        self.followed = signed
        self._followed_at = now
        self._exchange.named = frozenset() if signed is None else _named_manifests(signed.seal)
        self._exchange.note_change()
        return self._route.follow(signed, now)

    # --- messages ----------------------------------------------------------------------------

    def greet(self, fetcher: PeerId) -> list[TransferEffect]:
        """Return the latest seals for a fetcher that has connected."""
        return self._send_from(self._exchange.round - KEPT_ROUNDS, fetcher)

    def answer(self, fetcher: PeerId, query: GetSeals) -> list[TransferEffect]:
        """Answer a query with the seals, after announcing what this peer has of their round."""
        held = self._exchange.announcer.announce_round(fetcher, query.round)
        seals = self._send_from(query.round, fetcher)
        return [*held, *seals, ev.ToFetcher(fetcher, Seals(answers=query.number))]

    def _send_from(self, round: int, fetcher: PeerId) -> list[TransferEffect]:
        seals = self.seals.seals_to_send(round)
        return [ev.ToFetcher(fetcher, Seals(each.wire)) for each in seals]

    def send(self, signed: SignedSeal, peers: Iterable[PeerId]) -> list[TransferEffect]:
        """Send a seal to those of these peers that are connected."""
        fetchers = sorted(self._exchange.uploader.fetchers.intersection(peers))
        return [ev.ToFetcher(peer, Seals(signed.wire)) for peer in fetchers]

    def take(self, holder: PeerId, message: Seals, now: float) -> Sequence[ExchangeEffect]:
        """Handle a holder's seal, or the end of its answer; RemoteProtocolError if invalid."""
        exchange = self._exchange
        self.seals.answered(holder, message.answers)
        self.has_news |= message.answers > 0
        if not message.seal or message.seal in self.seals.known:
            return []
        signed = decode_seal(message.seal, exchange.swarm, exchange.verify)
        signed.seal.check_layout(exchange.num_chunks)
        self.has_news = True
        if exchange.may_own_updates(signed.decider) and self.seals.add(signed):
            return self._route.pass_on(signed, holder, now)
        return []

    def seal_signed(self, event: ev.SealSigned, now: float) -> list[TransferEffect]:
        """Send this peer's own seal, now that it is stored."""
        self.seals.add(event.signed)
        self.has_news = True
        return self.send(event.signed, self._exchange.uploader.fetchers)

    def seals_restored(self, event: ev.SealsRestored, now: float) -> list[TransferEffect]:
        """Add the seals that were stored before a restart."""
        for wire in filter(None, (event.head, event.own)):
            try:
                signed = decode_seal(wire, self._exchange.swarm, self._exchange.verify)
            except RemoteProtocolError:  # it is damaged, and the neighbours have it too
                continue
            self.seals.add(signed)
            if wire is event.head:
                self.seals.finish_round(signed)
        return []

    # --- closing a round ---------------------------------------------------------------------

    def unsealed_decision(self) -> Decision | None:
        """Return ``Route.verdict`` of a round in which this peer follows no seal."""
        if self.seals.stage is Stage.BEHIND:
            return "missed"
        return None if self._reason else self._verdict

    def sealed_decision(self, *, is_complete: bool) -> Reason:
        """Return it once the named files are here; ``is_complete`` if they lack no member."""
        assert self.followed is not None
        if is_complete:
            return "complete"
        return "deadline" if self.followed.seal.reason == "deadline" else "settled"

    def finish_round(self, merged: SignedSeal | None) -> float:
        """Record the seal that the round closes with, and return ``CloseRound.overtime``.

        Args:
            merged: None if this peer has missed the round, and has found no later state.
        """
        if merged is None:
            self.seals.reject_rivals()
            return 0.0
        self.seals.finish_round(merged)
        clock = self._exchange.clock
        if clock is None or clock.deadline is None:
            return 0.0
        return max(0.0, self._exchange.piece_arrived_at - max(self._followed_at, clock.deadline))


def _named_manifests(seal: Seal) -> set[bytes]:
    return {*seal.manifests, *(each.update for each in seal.updates)}
