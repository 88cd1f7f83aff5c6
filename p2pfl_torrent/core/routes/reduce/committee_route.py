"""The route of the mode ``reduce``: a committee averages each chunk for all members."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence, Set
from types import MappingProxyType
from typing import ClassVar

from msgspec.structs import replace

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.chunk_sources import importance_factor
from p2pfl_torrent.core.exchange.depths import Offer
from p2pfl_torrent.core.exchange.exchange_events import ExchangeEffect
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.round_clock import RoundClock
from p2pfl_torrent.core.exchange.round_closing import RoundProgress, should_extend
from p2pfl_torrent.core.exchange.route import Receipt, Route
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.committees import (
    SLOW,
    Committees,
    choose_committees,
    rate_candidates,
)
from p2pfl_torrent.core.routes.reduce.duties import Duties, is_linear, is_mean
from p2pfl_torrent.core.routes.reduce.offers import Offers
from p2pfl_torrent.core.routes.reduce.receipts import (
    chunks_in_totals,
    confirmed_chunks,
    counted_depths,
    punctual_members,
)
from p2pfl_torrent.core.routes.reduce.round_result import RoundResult
from p2pfl_torrent.core.routes.reduce.round_state import GRACE_PERIODS_AFTER_COLLECTING, RoundState
from p2pfl_torrent.core.routes.reduce.uplinks import Uplinks
from p2pfl_torrent.core.transfer.average_manifest import decode_update_or_average
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Level, Manifest, UpdateId
from p2pfl_torrent.core.transfer.messages import (
    MAX_HAVE,
    Availability,
    GetSums,
    Have,
    Message,
    Sums,
    Uplink,
    UplinkReport,
)
from p2pfl_torrent.core.transfer.transfer_effects import TransferEffect
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate

MAX_MANIFESTS = 256  # of averages by one member in a round; a correct one needs a few dozen
MAX_SIGNATURES = 2  # by one member in a round, times the chunks; a correct member signs each once
MAX_SUMS = 4  # chunks summed for one member in a round, times the chunks; it checks each about once
REQUEST_SECONDS = 4.0  # as in ``PickerPolicy``. Each holder is slow, since many share its uplink
MAX_SPARE_SECONDS = 10.0  # for which only a lead is asked for a file that its owner has too
NUM_FOLLOWERS = 6  # members to which a peer announces what it got from others
PASS_ON_AFTER = 4.0  # seconds after the latest update, and between two announcements


def followers(local: PeerId, members: Iterable[PeerId], count: int) -> list[PeerId]:
    """Return the ``count`` members after ``local`` in the order of their ids, wrapping around.

    If all announced everything to all, that would grow with the square of their number.
    """
    others = (peer for peer in members if peer != local)
    return sorted(others, key=lambda peer: (peer < local, peer))[:count]


class CommitteeRoute(Route):
    """A peer fetches averages, and of updates only what it averages itself.

    So it sends and receives about two models, however many take part. All-reduce does the same
    (reduce-scatter, then all-gather).

    Events mark the chunks that they may affect. After each event, ``advance`` reviews these: it
    asks ``Duties`` what to do for them, and ``RoundState`` which average to take. From both follows
    what to download. This goes on while the peer still trains, so that others need not wait for it.

    The caller must also carry out the jobs ``AverageChunks`` and ``SumChunks``.

    Attributes:
        state: what this peer knows of the current round.
        levels: ``state``, then with groups the state of the totals. The last gives the result.
    """

    has_committees = True
    needs_direct_links = True
    # In order, so that some averages can spread while others are still collected.
    picker_settings = MappingProxyType(
        {"in_order": True, "random_first": 0, "request_seconds": REQUEST_SECONDS}
    )
    decode_manifest = staticmethod(decode_update_or_average)
    grace_periods: ClassVar[int] = GRACE_PERIODS_AFTER_COLLECTING

    def __init__(self, exchange: ExchangeState) -> None:
        super().__init__(exchange)
        self._is_linear = is_linear(exchange.terms, exchange.layout)
        self._uplinks = Uplinks(self.local, exchange.policy.uplink)
        self._revoked: frozenset[PeerId] = frozenset()
        self._neighbours: Set[PeerId] = {self.local}
        self._followers: list[PeerId] = []
        self._to_pass_on: list[tuple[Iterable[PeerId], Manifest, tuple[int, ...]]] = []
        self._pass_on_at, self._pass_on_since = math.inf, -math.inf
        self._restored_round = 0  # the latest of which manifests were stored before a restart
        self._offers = Offers(exchange)
        self._num_summed: Counter[PeerId] = Counter()
        self._signed: defaultdict[tuple[int, PeerId, Level], list[int]] = defaultdict(list)
        self._begin_round()
        self.handlers[ev.ChunksAveraged] = self._chunks_averaged
        self.handlers[ev.UplinkMeasured] = self._uplink_measured
        self.handlers[ev.ChunksSummed] = lambda event, now: [ev.ToFetcher(event.peer, event.sums)]

    @staticmethod
    def updates_per_round(neighbours: int, members: int, fragment_share: float) -> float:
        return 2.0 * (members - 1) / members

    def _begin_round(self) -> None:
        exchange = self.exchange
        spread_seconds = (1 - exchange.terms.collect_share) * exchange.round_terms.exchange_timeout
        self._committees = self._choose_committees(self.exchange.round)
        self.state = RoundState(
            local=self.local,
            round=exchange.round,
            opened_at=exchange.opened_at,
            clock=exchange.clock or RoundClock(exchange.round_terms, 0, 0.0),
            registry=self.registry,
            downloader=exchange.downloader,
            live=self.group,
            committees=self._committees,
            spread_seconds=spread_seconds,
            grace_period=spread_seconds / self.grace_periods,
            is_robust=not is_mean(exchange.terms),
            is_last=exchange.round >= exchange.round_terms.total,
            coding_seconds=self._offers.coding_seconds,
        )
        duties = Duties(
            self.state,
            exchange.layout,
            level=Level.GROUP,
            weight=self._weight,
            is_linear=self._is_linear,
            secret=exchange.rng.randbytes(32),
        )
        self.levels, self._duties = [self.state], {Level.GROUP: duties}  # groups add levels
        self._result = RoundResult(self.state, exchange.layout)
        self._wanted: dict[int, set[tuple[UpdateId, int]]] = {}  # files, by chunk
        self._to_review: set[int] = set()
        self._are_committees_stale = False
        self._clock_changes = 0
        self._published_at = exchange.opened_at  # of the latest update of this round

    def _weight(self, update: Manifest, chunk: int) -> float:
        weight = float(update.header.num_samples)
        if self.exchange.terms.aggregation.importance_weighting:
            weight *= importance_factor(update.ranks[chunk], len(update.ranks))
        return weight

    def _choose_committees(self, round: int) -> Committees:
        exchange = self.exchange
        # With a draw, the members of the round before were others.
        punctual = () if exchange.draw else punctual_members(self.registry, round - 1)
        uplinks = self._uplinks.rates(self.group, round)
        candidates = rate_candidates(self.group, round, uplinks, punctual, self._delegates())
        seed, is_balanced = exchange.terms.seed, exchange.layout.is_even
        return choose_committees(seed, round, exchange.num_chunks, candidates, is_balanced)

    def _delegates(self) -> Set[PeerId]:
        """The members that connect this peer's group with other groups."""
        return frozenset()

    def _update_committees(self, now: float) -> None:
        self._committees = self._choose_committees(self.exchange.round)
        self.state.set_members(self.group, self._committees, now)

    def _has_slow_uplink(self) -> bool:
        candidate = self._committees.candidates.get(self.local)
        return candidate is not None and candidate.tier == SLOW

    def _review_all(self) -> None:
        self._to_review.update(range(self.exchange.num_chunks))

    def _review_for_update(self, known: KnownUpdate) -> list[TransferEffect]:
        """Fetch this peer's share of a new update, and review the other chunks that it affects."""
        if known.manifest.round != self.exchange.round:
            return []
        duties, share = self._duties[Level.GROUP], []
        for chunk in range(self.exchange.num_chunks):
            if duties.is_still_collecting(chunk):
                self._wanted[chunk].add((known.manifest.update, chunk))
                share.append(chunk)
            elif duties.reads_updates(chunk) or self.state.tally.averages(chunk):
                self._to_review.add(chunk)
        return self._change_download(known, share, ()) if share else []

    # --- after each event --------------------------------------------------------------------

    def advance(self, now: float) -> list[ExchangeEffect]:
        exchange = self.exchange
        if self._to_pass_on:
            self._announce_if_due(now)
        clock = exchange.clock
        if (
            clock is None
            or exchange.phase == "closed"
            or exchange.round > exchange.round_terms.total
        ):
            return []
        if clock.changes != self._clock_changes:
            self._clock_changes = clock.changes
            for state in self.levels:
                state.follow_clock(exchange.round_terms.exchange_timeout)
            self._review_all()
        if exchange.phase == "training" and exchange.has_too_few_members:
            return []  # this peer will wait for the others, and must not sign what they lack
        if exchange.pace.awaits_lost_members(now) and now < self.state.collect_end:
            return []
        if self._are_committees_stale:
            self._are_committees_stale = False
            self._update_committees(now)
            self._review_all()
        for state in self.levels:
            if now >= state.review_at:
                state.review_at = math.inf
                self._review_all()
        if not self._to_review and all(now < each.next_wakeup() for each in self._duties.values()):
            return []
        effects: list[ExchangeEffect] = [*self._review(now)]
        for duties in self._duties.values():
            requests, asked = duties.take_requests(now)
            if asked:
                self._to_review.update(asked)
                effects += [*requests, *self._review(now)]
            job = duties.take_job(now)
            if job is not None:
                effects.append(job)
        return effects

    def _pass_on(self, peers: Iterable[PeerId], manifest: Manifest, *chunks: int) -> None:
        """Plan an announcement that these members need only if a signer or an owner is slow."""
        self._to_pass_on.append((peers, manifest, chunks))

    def _announce_if_due(self, now: float) -> None:
        """Make the planned announcements, except to members that have finished their round."""
        delay = min(PASS_ON_AFTER, self.state.grace_period / 4)
        self._pass_on_at = min(self._pass_on_at, self._pass_on_since + delay)
        if now < self._pass_on_at:
            return
        planned, self._to_pass_on, self._pass_on_at = self._to_pass_on, [], math.inf
        self._pass_on_since = now
        rounds = {manifest.round for _, manifest, _ in planned}
        finished = {round: self.registry.publishers(round + 1) for round in rounds}
        for peers, manifest, chunks in planned:
            waiting = [peer for peer in peers if peer not in finished[manifest.round]]
            self.exchange.announcer.add_chunks_for(waiting, manifest.update, *chunks)

    def _review(self, now: float) -> list[TransferEffect]:
        """Decide again on the marked chunks, and change the downloads accordingly."""
        added: defaultdict[UpdateId, list[int]] = defaultdict(list)
        removed: defaultdict[UpdateId, list[int]] = defaultdict(list)
        for chunk in sorted(self._to_review):
            wanted = {(copy, chunk) for copy in self._result.review(chunk, now)}
            for duties in self._duties.values():
                duties.review(chunk, now)
                wanted.update(duties.needs(chunk))
            before, self._wanted[chunk] = self._wanted.get(chunk, set()), wanted
            for update, file in wanted - before:
                if file not in self.registry[update].wanted:  # else it is being delivered
                    added[update].append(file)
            for update, file in before - wanted:
                if file not in self.registry[update].held:
                    removed[update].append(file)
        self._to_review.clear()
        self.exchange.may_close |= self._result.is_complete
        effects: list[TransferEffect] = []
        for update in sorted(added.keys() | removed.keys()):
            effects += self._change_download(self.registry[update], added[update], removed[update])
            self._spare_owner(self.registry[update].manifest, added[update], now)
        return effects + self.exchange.request_all(now) if added or removed else effects

    def _spare_owner(self, manifest: Manifest, files: Iterable[int], now: float) -> None:
        """Take files of an update from a lead that has them: its owner's uplink may be slow."""
        until = now + min(MAX_SPARE_SECONDS, self.state.grace_period / 2)
        for file in () if manifest.has_averages else files:
            self.exchange.picker.prefer_others(manifest.owner, (manifest.update, file), until)

    def _change_download(
        self, known: KnownUpdate, added: Iterable[int], removed: Iterable[int]
    ) -> list[TransferEffect]:
        exchange = self.exchange
        update, before = known.manifest.update, set(known.wanted)
        wanted = before.union(added).difference(removed)
        self.registry.set_wanted(known, Bitfield.from_indices(len(known.held), wanted))
        if before <= wanted and exchange.picker.has_update(update):
            exchange.picker.add_chunks(update, sorted(wanted - before))
            return []
        effects = exchange.downloader.stop_update(update)
        if not known.is_complete:
            ages = [1] * len(known.held)
            exchange.downloader.resume_update(known, ages, exchange.restored_blocks.pop(update, {}))
        return effects

    def next_wakeup(self, now: float) -> float:
        times = [
            self._pass_on_at,
            self.state.collect_end,
            *[state.review_at for state in self.levels],
        ]
        times += [duties.next_wakeup() for duties in self._duties.values()]
        return min([time for time in times if time > now], default=math.inf)

    # --- members and rounds ------------------------------------------------------------------

    def members_changed(self, roster: ev.RosterUpdated) -> list[TransferEffect]:
        if any(peer not in roster.live for peer in self._neighbours):
            self.exchange.announcer.reannounce_all()  # others may need what a dead member had
        self._are_committees_stale, self._revoked = True, roster.revoked
        return super().members_changed(self._arrange_members(roster))

    def _arrange_members(self, roster: ev.RosterUpdated) -> ev.RosterUpdated:
        """Work out what follows from a new roster, and return the part that is in this group."""
        self._neighbours = set(roster.live)
        self._followers = followers(self.local, roster.live, NUM_FOLLOWERS)
        return roster

    def round_opened(self, event: ev.RoundOpened, seen: int, now: float) -> list[TransferEffect]:
        effects: list[TransferEffect] = []
        for known in self.registry:
            if known.wanted.count and known.manifest.round != event.round:
                self.registry.set_wanted(known, Bitfield(len(known.held)))
                effects += self.exchange.downloader.stop_update(known.manifest.update)
        self._num_summed.clear()
        self._uplinks.begin_round(self.exchange.uploader.fetchers)
        for key in [key for key in self._signed if key[0] < self.exchange.oldest_round()]:
            del self._signed[key]
        self._begin_round()
        for known in self.registry:
            if known.manifest.has_averages and known.manifest.round == self.exchange.round:
                self._use_averages(known.manifest, now)
        self._review_all()
        return effects

    # --- manifests ---------------------------------------------------------------------------

    def chunks_to_fetch(self, owner: PeerId, round: int) -> Bitfield:
        return Bitfield(self.exchange.num_files)  # ``_review`` decides that

    def choose_offer(self, now: float, is_jump: bool) -> Offer:
        round = self.exchange.round
        uplink = self._uplinks.rates(self.group, round).get(self.local, 0)
        return self._offers.choose(now, is_jump, uplink)

    def update_published(self, manifest: Manifest, now: float) -> None:
        self._offers.finish_coding(now)
        self.state.coding_seconds = self._offers.coding_seconds

    def share_of(self, peer: PeerId, manifest: Manifest) -> Sequence[int]:
        """Of an update, the chunks that the member leads; of averages, those of their lead."""
        if manifest.round != self.exchange.round:
            return ()
        if manifest.has_averages:
            led = self._committees.led_by(manifest.owner)
            return [chunk for chunk in led if manifest.sources.get(chunk)]
        depth = manifest.deepest_layer(0)  # exact files can wait
        chunks = self._committees.led_by(peer)
        return sorted([file for chunk in chunks for file in manifest.files(chunk, depth)])

    def chunks_delivered(self, known: KnownUpdate, files: Sequence[int]) -> list[TransferEffect]:
        """An average is fetched while it is checked, and an update may come a round early.

        Members may differ on who leads a chunk, so an update counts for the whole committee.
        """
        manifest, round = known.manifest, self.exchange.round
        if not files or manifest.round < round:
            return []
        if manifest.has_averages:
            share, averages = self.share_of(self.local, manifest), self.state.tally.averages
            files = [chunk for chunk in files if chunk in share and len(averages(chunk)) == 1]
        else:
            is_early = manifest.round > round
            committees = self._choose_committees(manifest.round) if is_early else self._committees
            files = [file for file in files if self.local in committees.of(manifest.chunk_of(file))]
        new = [file for file in files if file not in known.wanted]
        return self._change_download(known, new, ()) if new else []

    def take_manifest(
        self, manifest: Manifest, via: PeerId, now: float
    ) -> list[TransferEffect] | None:
        if not self._accepts(manifest):
            self.exchange.downloader.drop_manifest(manifest.update)
            return []
        if not manifest.has_averages:
            self._pass_on_since = now
            if manifest.round == self.exchange.round:
                self._published_at = now
            if self.registry.find(manifest.owner, manifest.round):  # so the owner equivocates
                self._review_all()
            return None
        known = self._add_averages(manifest, (), now)
        self.exchange.downloader.add_manifest(known, [])
        return [ev.StoreManifest(manifest), *self.update_added(known, via)]

    def _accepts(self, manifest: Manifest) -> bool:
        """Whether a manifest is of use here, and within its signer's limits."""
        if not self.is_for(self.local, manifest):
            return False
        if not manifest.has_averages:
            return True
        if manifest.level not in self._duties or manifest.owner in self._revoked:
            return False
        signed = self._signed[manifest.round, manifest.owner, manifest.level]
        most = MAX_SIGNATURES * self.exchange.num_chunks
        return sum(signed) + len(manifest.sources) <= most and len(signed) < MAX_MANIFESTS

    def update_added(self, known: KnownUpdate, via: PeerId) -> list[TransferEffect]:
        """Announce a manifest to the followers. Its signer sends it to all that it can reach."""
        self._pass_on(self._followers, known.manifest)
        return [] if known.manifest.has_averages else self._review_for_update(known)

    def _add_averages(self, manifest: Manifest, held: Iterable[int], now: float) -> KnownUpdate:
        self._signed[manifest.round, manifest.owner, manifest.level].append(len(manifest.sources))
        size = len(manifest.entries)
        known = self.registry.add(manifest, Bitfield.from_indices(size, held), Bitfield(size))
        if manifest.round == self.exchange.round:
            self._use_averages(manifest, now)
        self._are_committees_stale |= manifest.round == self.exchange.round - 1
        return known

    def _use_averages(self, manifest: Manifest, now: float) -> None:
        self._count_signatures(manifest, now)
        self._to_review.update(manifest.sources)
        if manifest.owner == self.local:
            self._duties[manifest.level].mark_signed(manifest.sources)

    def _count_signatures(self, manifest: Manifest, now: float) -> None:
        self.state.tally.add(manifest, self._committees, now)

    def take_restored(self, event: ev.Restored, now: float) -> bool:
        manifest = event.manifest
        self._restored_round = max(self._restored_round, manifest.round)
        if not manifest.has_averages:
            self._review_all()
            return False
        self._add_averages(manifest, (k for k in event.held if k in manifest.sources), now)
        return True

    def _chunks_averaged(self, event: ev.ChunksAveraged, now: float) -> list[TransferEffect]:
        effects: list[TransferEffect] = []
        if event.manifest is not None and event.manifest.update not in self.registry:
            known = self._add_averages(event.manifest, event.manifest.sources, now)
            if event.level is not Level.COPY:
                effects += self._announce_sources(event.manifest)
            effects += self._announce_signed(known, now)
        if event.round == self.exchange.round:
            self._to_review.update(self._duties[event.level].finish_job())
        return effects

    def _announce_signed(self, known: KnownUpdate, now: float) -> list[TransferEffect]:
        return self.send_manifest(known, now)

    def _announce_sources(self, averages: Manifest) -> list[TransferEffect]:
        """Announce the collected files to the members that may have to average them again.

        If sums cannot check an average, the next signer needs them now, and gets them from here.
        """
        state = self.levels[-1] if averages.level is Level.TOTAL else self.state
        urgent: defaultdict[tuple[PeerId, UpdateId], list[int]] = defaultdict(list)
        for chunk, sources in averages.sources.items():
            is_recomputed = not self._is_linear or bool(averages.depths[chunk])
            is_open = not any(each.is_confirmed for each in state.tally.averages(chunk))
            checkers = state.next_signers(chunk)[:1] if is_recomputed and is_open else []
            for update in sources:
                depth = averages.depths[chunk].get(update, EXACT)
                if state.holds(update, chunk, depth):
                    manifest = self.registry[update].manifest
                    files = manifest.files(chunk, depth)
                    if manifest.owner != self.local:
                        self._pass_on(state.committees.of(chunk), manifest, *files)
                        for checker in checkers:
                            urgent[checker, update] += files
        return [
            ev.ToFetcher(checker, Have(update, tuple(files[:MAX_HAVE])))
            for (checker, update), files in urgent.items()
            if not self.exchange.layout.is_masked and checker in self.exchange.uploader.fetchers
        ]

    # --- chunks and messages -----------------------------------------------------------------

    def chunk_arrived(self, known: KnownUpdate, chunk: int, now: float) -> None:
        if self._duties[Level.GROUP].is_affected_by(known.manifest, chunk):
            self._to_review.add(known.manifest.chunk_of(chunk))
        if known.manifest.has_averages:
            self._announce_average(known.manifest, chunk)
        elif self._duties[Level.GROUP].is_stepwise and known.manifest.round == self.exchange.round:
            self._announce_layer(known.manifest, chunk)

    def _announce_layer(self, update: Manifest, file: int) -> None:
        """As a lead with a fast uplink, let the checker fetch a layer that it will need."""
        chunk = update.chunk_of(file)
        if self._committees.has_fast_lead(chunk) and self._committees.of(chunk)[0] == self.local:
            checker = self._committees.of(chunk)[1:2]
            self.exchange.announcer.add_chunks_for(checker, update.update, file)

    def _announce_average(self, averages: Manifest, chunk: int) -> None:
        """Announce an average that this peer has fetched to the members that may need it."""
        if averages.owner not in self.exchange.live:
            self.exchange.announcer.add_chunks_for(self.exchange.live, averages.update, chunk)
        elif not self._has_slow_uplink():
            self._pass_on(self._followers, averages, chunk)

    def streams_work(self, since: float) -> bool:
        others = self.exchange.live.keys() - {self.local}
        return others <= self.exchange.uploader.fetchers  # most of them request nothing

    def fetcher_view(self, peer: PeerId, known: KnownUpdate) -> tuple[Bitfield | None, Bitfield]:
        announced = self.exchange.downloader.announced_by(peer, known.manifest.update)
        is_current = known.manifest.round == self.exchange.round
        return announced, known.held if is_current else known.wanted

    def greet(self, fetcher: ev.FetcherOpened) -> list[TransferEffect]:
        return self._uplinks.greet(fetcher)

    def _uplink_measured(self, event: ev.UplinkMeasured, now: float) -> list[TransferEffect]:
        self._are_committees_stale = True
        return self._uplinks.add_measured(event.rate, self.exchange.round)

    def holder_closed(self, holder: PeerId) -> None:
        if holder in self.exchange.members:
            self._review_all()
        else:
            self._uplinks.remove(holder)

    def take_answer(self, holder: PeerId, message: Message) -> bool:
        if isinstance(message, Uplink | UplinkReport):
            self._are_committees_stale |= (
                self._uplinks.add(holder, message) and holder in self._neighbours
            )
        elif isinstance(message, Sums):
            for duties in self._duties.values():
                self._to_review.update(duties.add_sums(holder, message))
        elif isinstance(message, Have | Availability) and holder in self.exchange.live:
            self._review_announced(holder, message)
        return isinstance(message, Uplink | UplinkReport | Sums)

    def _review_announced(self, holder: PeerId, message: Have | Availability) -> None:
        """Review the chunks whose averages may have had no holder, or whose lead has new layers."""
        for item in (message,) if isinstance(message, Have) else message.updates:
            known = self.registry.get(UpdateId(item.update))
            if known is not None:
                chunks = known.manifest.sources
                self._to_review.update(k for k in chunks if self._may_lack_holder(known, k))
        self._to_review.update(self._duties[Level.GROUP].awaiting_layers(holder))

    def _may_lack_holder(self, known: KnownUpdate, chunk: int) -> bool:
        is_announced = self.exchange.downloader.is_announced(known.manifest.update, chunk)
        return not is_announced and chunk not in known.held

    def take_request(self, fetcher: PeerId, message: Message) -> Sequence[ExchangeEffect] | None:
        if not isinstance(message, GetSums):
            return None
        exchange = self.exchange
        if any(chunk >= exchange.num_chunks for chunk in message.chunks):
            raise RemoteProtocolError("requested sums of a chunk the layout does not have", fetcher)
        update = UpdateId(message.update)
        is_own = self.registry.owner_of(update) == self.local
        if is_own and fetcher in exchange.live and self._is_linear:
            self._num_summed[fetcher] += len(message.chunks)
            if self._num_summed[fetcher] <= MAX_SUMS * exchange.num_chunks:
                held = tuple(chunk for chunk in message.chunks if self.state.holds(update, chunk))
                return [ev.SumChunks(fetcher, replace(message, chunks=held))]
        return [ev.ToFetcher(fetcher, Sums(message.update, message.seed, {}))]

    # --- closing a round ---------------------------------------------------------------------

    @property
    def is_averaging(self) -> bool:
        return any(duties.has_job for duties in self._duties.values())

    def has_collected(self, now: float) -> bool:
        chunks = range(self.exchange.num_chunks)
        has_averages = any(state.tally.averages(k) for state in self.levels for k in chunks)
        return has_averages or now >= self.state.collect_end

    def begin_exchange(self, now: float) -> bool:
        self._published_at = now
        for state in self.levels if self._restored_round < self.exchange.round else ():
            state.watch_members(now)
        self._review_all()
        return self._result.is_complete

    def close_decision(self, now: float) -> str | None:
        if self._result.is_complete:
            if self._result.lacks_nothing():
                return "complete"
            return "deadline" if now >= self.state.early_until else "settled"
        window = self.exchange.window(now)
        if not window.is_over:
            return None
        extends = should_extend(
            self.progress(), window, self.exchange.round_terms.min_completion_ratio
        )
        return "extend" if extends else "deadline"

    def progress(self) -> RoundProgress:
        return self._result.progress()

    def contributions(self, *, without_late: bool) -> tuple[ev.Contribution, ...]:
        return self._result.contributions(self.exchange.dead)

    def receipt(self, update: Manifest, close: ev.CloseRound | None) -> Receipt:
        chunks, round = set(range(self.exchange.num_chunks)), update.round
        named = set(counted_depths(self.registry, round).get(update.update, ()))
        possible = named | (chunks - confirmed_chunks(self.registry, round))
        if close is None:
            return Receipt(possible)
        own = (each for each in close.contributions if each.manifest.owner == self.local)
        counted, taken = {k for each in own for k in each.chunks}, set(close.averages or ())
        has_groups = self.group_number is not None
        elsewhere = taken & (
            chunks_in_totals(self.registry, round, update.update) if has_groups else named
        )
        if self.exchange.layout.compression.needs_base:
            elsewhere |= possible - taken  # a lead adds the next change to the average that it has
        return Receipt(counted | close.undecided, elsewhere)

    def complete_close(self, close: ev.CloseRound) -> tuple[list[ev.ReportEvent], ev.CloseRound]:
        result = self._result
        one_way = self.state.exact_seconds(self._published_at)
        was_quick = result.was_exact_by(self._published_at + 2 * one_way)
        self._offers.finish_round(result.measure_downlink(), was_quick=was_quick)
        close = replace(
            close,
            averages=result.sources(),
            unconfirmed=result.num_unconfirmed(),
            undecided=result.undecided(),
        )
        return list(map(ev.ReportEvent, result.rejections())), close
