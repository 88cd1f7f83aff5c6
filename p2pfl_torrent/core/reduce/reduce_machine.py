"""The exchange machine of the mode ``reduce``."""

from __future__ import annotations

import dataclasses
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set
from typing import Any, ClassVar

from msgspec.structs import replace

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.genesis import Terms
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.reduce.committees import (
    SLOW,
    Committees,
    choose_committees,
    rate_candidates,
)
from p2pfl_torrent.core.reduce.duties import Duties
from p2pfl_torrent.core.reduce.jobs import is_linear
from p2pfl_torrent.core.reduce.round_result import RoundResult, punctual_members
from p2pfl_torrent.core.reduce.round_state import GRACE_PERIODS_AFTER_COLLECTING, RoundState
from p2pfl_torrent.core.rounds import exchange_events as ev
from p2pfl_torrent.core.rounds.chunk_sources import importance_factor
from p2pfl_torrent.core.rounds.exchange_events import ExchangeEffect
from p2pfl_torrent.core.rounds.exchange_machine import ExchangeMachine, ExchangePolicy
from p2pfl_torrent.core.rounds.round_clock import RoundClock
from p2pfl_torrent.core.rounds.round_closing import RoundProgress, should_extend
from p2pfl_torrent.core.transfer.average_manifest import decode_update_or_average
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Level, Manifest, UpdateId
from p2pfl_torrent.core.transfer.messages import Availability, GetSums, Have, Sums, Uplink
from p2pfl_torrent.core.transfer.transfer_effects import TransferEffect
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate

MAX_MANIFESTS = 256  # of averages by one member in a round; a correct one needs a few dozen
MAX_SIGNATURES = 2  # by one member in a round, times the chunks; a correct member signs each once
MAX_SUMS = 4  # chunks summed for one member in a round, times the chunks; it checks each about once
REQUEST_SECONDS = 4.0  # as in ``PickerPolicy``. Each holder is slow, since many share its uplink
NUM_FOLLOWERS = 6  # members to which a peer announces what it got from others


def followers(local: PeerId, members: Iterable[PeerId], count: int) -> list[PeerId]:
    """The members after one in a circle.

    If all announced everything to all, that would grow with the square of their number.
    """
    others = (peer for peer in members if peer != local)
    return sorted(others, key=lambda peer: (peer < local, peer))[:count]


class ReduceMachine(ExchangeMachine):
    """An exchange machine that fetches averages, and of updates only what it averages itself.

    Events mark the chunks that they may affect. After each event, ``_advance`` reviews these: it
    asks ``Duties`` what to do for them, and ``RoundState`` which average to take. From both follows
    what to download. This goes on while the peer still trains, so that others need not wait for it.

    The caller must also carry out the jobs ``AverageChunks`` and ``SumChunks``.

    Attributes:
        state: what this peer knows of the current round.
    """

    decode_manifest = staticmethod(decode_update_or_average)
    grace_periods: ClassVar[int] = GRACE_PERIODS_AFTER_COLLECTING

    def __init__(self, *, policy: ExchangePolicy, **arguments: Any) -> None:
        # In order, so that some averages can spread while others are still collected.
        picker = dataclasses.replace(policy.picker, in_order=True, request_seconds=REQUEST_SECONDS)
        super().__init__(policy=dataclasses.replace(policy, picker=picker), **arguments)
        self._agreed: Terms = arguments["genesis"].terms
        self._rng = arguments["rng"]
        self._uplinks = {self.local: self._policy.uplink} if self._policy.uplink else {}
        self._revoked: frozenset[PeerId] = frozenset()
        self._followers: list[PeerId] = []
        self._num_summed: Counter[PeerId] = Counter()
        self._signed: defaultdict[tuple[int, PeerId, Level], list[int]] = defaultdict(list)
        self._begin_round()
        self._handlers[ev.ChunksAveraged] = self._chunks_averaged
        self._handlers[ev.ChunksSummed] = self._chunks_summed

    def _begin_round(self) -> None:
        spread_seconds = (1 - self._agreed.collect_share) * self.terms.exchange_timeout
        self._committees = self._choose_committees()
        self.state = RoundState(
            local=self.local,
            round=self.round,
            registry=self.registry,
            downloader=self.downloader,
            live=self.group,
            committees=self._committees,
            spread_seconds=spread_seconds,
            grace_period=spread_seconds / self.grace_periods,
            is_robust=not is_linear(self._agreed) and not self.layout.is_masked,
        )
        duties = Duties(
            self.state,
            self.layout,
            level=Level.GROUP,
            weight=self._weight,
            is_linear=is_linear(self._agreed),
            secret=self._rng.randbytes(32),
        )
        self._states, self._duties = [self.state], {Level.GROUP: duties}  # groups add levels
        self._result = RoundResult(self.state, self.layout)
        self._wanted: dict[int, set[UpdateId]] = {}  # by chunk
        self._to_review: set[int] = set()
        self._are_committees_stale = False

    def _weight(self, update: Manifest, chunk: int) -> float:
        weight = float(update.header.num_samples)
        if self._agreed.aggregation.importance_weighting:
            weight *= importance_factor(update.entries[chunk].rank, len(update.entries))
        return weight

    def _choose_committees(self) -> Committees:
        punctual = punctual_members(self.registry, self.round - 1)
        candidates = rate_candidates(
            self.group, self.round, self._uplinks, punctual, self._delegates()
        )
        return choose_committees(self._agreed.seed, self.round, len(self.layout.chunks), candidates)

    def _delegates(self) -> Set[PeerId]:
        """The members that connect this peer's group with other groups."""
        return frozenset()

    def _update_committees(self, now: float) -> None:
        self._committees = self._choose_committees()
        self.state.set_members(self.group, self._committees, now)

    def _committee(self, level: Level, chunk: int) -> tuple[PeerId, ...]:
        """The members that sign a chunk's averages of this level."""
        return self._committees.of(chunk)

    def _has_slow_uplink(self) -> bool:
        candidate = self._committees.candidates.get(self.local)
        return candidate is not None and candidate.tier == SLOW

    def _review_all(self) -> None:
        self._to_review.update(range(len(self.layout.chunks)))

    # --- after each event --------------------------------------------------------------------

    def _advance(self, now: float) -> list[ExchangeEffect]:
        if self.clock is None or self.phase == "closed" or self.round > self.total:
            return []
        if self.phase == "training" and self.has_too_few_members:
            return []  # this peer will wait for the others, and must not sign what they lack
        if self._are_committees_stale:
            self._are_committees_stale = False
            self._update_committees(now)
            self._review_all()
        for state in self._states:
            if state.collect_end == math.inf and self.clock.deadline is not None:
                state.collect_end = self.clock.deadline - state.spread_seconds
                self._review_all()
            if now >= state.review_at:
                state.review_at = math.inf
                self._review_all()
        if not self._to_review and all(now < each.next_wakeup() for each in self._duties.values()):
            return []
        effects: list[ExchangeEffect] = [*self._review(now)]
        for duties in self._duties.values():
            requests, asked = duties.take_requests(now)
            self._to_review.update(asked)
            effects += [*requests, *self._review(now)]
            job = duties.take_job(now)
            if job is not None:
                effects.append(job)
        return effects

    def _review(self, now: float) -> list[TransferEffect]:
        """Decide again on the marked chunks, and change the downloads accordingly."""
        added: defaultdict[UpdateId, list[int]] = defaultdict(list)
        removed: defaultdict[UpdateId, list[int]] = defaultdict(list)
        for chunk in sorted(self._to_review):
            wanted = set(self._result.review(chunk, now))
            for duties in self._duties.values():
                duties.review(chunk, now)
                wanted.update(duties.needs(chunk))
            before, self._wanted[chunk] = self._wanted.get(chunk, set()), wanted
            for update in wanted - before:
                added[update].append(chunk)
            for update in before - wanted:
                if not self.state.holds(update, chunk):
                    removed[update].append(chunk)
        self._to_review.clear()
        self._may_close |= self._result.is_complete
        effects: list[TransferEffect] = []
        for update in sorted(added.keys() | removed.keys()):
            effects += self._change_download(self.registry[update], added[update], removed[update])
        return effects + self._request_all(now) if added or removed else effects

    def _change_download(
        self, known: KnownUpdate, added: Iterable[int], removed: Iterable[int]
    ) -> list[TransferEffect]:
        update, before = known.manifest.update, set(known.wanted)
        wanted = before.union(added).difference(removed)
        self.registry.set_wanted(known, Bitfield.from_indices(len(known.held), wanted))
        if before <= wanted and self.picker.has_update(update):
            self.picker.add_chunks(update, sorted(wanted - before))
            return []
        effects = self.downloader.stop_update(update)
        if not known.is_complete:
            ages = [1] * len(known.held)
            self.downloader.resume_update(known, ages, self._restored_blocks.pop(update, {}))
        return effects

    def next_wakeup(self, now: float) -> float:
        """As ``ExchangeMachine.next_wakeup``."""
        times = [state.review_at for state in self._states]
        times += [duties.next_wakeup() for duties in self._duties.values()]
        return min([super().next_wakeup(now), *(time for time in times if time > now)])

    # --- members and rounds ------------------------------------------------------------------

    def _members_now(self, event: ev.RosterUpdated, now: float) -> list[TransferEffect]:
        if any(peer not in event.live for peer in self._neighbours()):
            self.announcer.reannounce_all()  # others may need from here what a dead member had
        self._are_committees_stale, self._revoked = True, event.revoked
        self._arrange_members(event.live)
        return super()._members_now(event, now)

    def _arrange_members(self, live: Mapping[PeerId, int]) -> None:
        """Work out what follows from a new roster, before it becomes ``live``."""
        self._followers = followers(self.local, live, NUM_FOLLOWERS)

    def _neighbours(self) -> Set[PeerId]:
        return self.live.keys()

    def _update_wanted_chunks(self) -> list[TransferEffect]:
        return []  # ``_review`` decides that

    def _round_opened(self, event: ev.RoundOpened, now: float) -> list[TransferEffect]:
        effects: list[TransferEffect] = []
        for known in self.registry:
            if known.wanted.count:
                effects += self._change_download(known, (), list(known.wanted))
        effects += super()._round_opened(event, now)
        self._num_summed.clear()
        for key in [key for key in self._signed if key[0] < self._oldest_round()]:
            del self._signed[key]
        self._begin_round()
        for known in self.registry:
            if known.manifest.has_averages and known.manifest.round == self.round:
                self._use_averages(known.manifest, now)
        self._review_all()
        return effects

    def _skip_if_in_time(self, known: KnownUpdate, last_round: int) -> list[TransferEffect]:
        return []  # no update is merged after its round

    # --- manifests ---------------------------------------------------------------------------

    def _add_manifest(self, manifest: Manifest, via: PeerId, now: float) -> list[TransferEffect]:
        if not self._accepts(manifest):
            self.downloader.drop_manifest(manifest.update)
            return []
        if not manifest.has_averages:
            self._review_all()
            return super()._add_manifest(manifest, via, now)
        known = self._add_averages(manifest, (), now)
        self.downloader.add_manifest(known, [])
        return [ev.StoreManifest(manifest), *self._forward_manifest(known, via)]

    def _accepts(self, manifest: Manifest) -> bool:
        """Whether a manifest is of use here, and within its signer's limits."""
        if not self._is_for(self.local, manifest):
            return False
        if not manifest.has_averages:
            return True
        if manifest.level not in self._duties or manifest.owner in self._revoked:
            return False
        signed = self._signed[manifest.round, manifest.owner, manifest.level]
        is_too_much = sum(signed) + len(manifest.sources) > MAX_SIGNATURES * len(manifest.entries)
        return not is_too_much and len(signed) < MAX_MANIFESTS

    def _forward_manifest(self, known: KnownUpdate, via: PeerId) -> list[TransferEffect]:
        """Announce a manifest to the followers. Its signer sends it to all that it can reach."""
        self.announcer.add_chunks_for(self._followers, known.manifest.update)
        return []

    def _add_averages(self, manifest: Manifest, held: Iterable[int], now: float) -> KnownUpdate:
        self._signed[manifest.round, manifest.owner, manifest.level].append(len(manifest.sources))
        size = len(manifest.entries)
        known = self.registry.add(manifest, Bitfield.from_indices(size, held), Bitfield(size))
        if manifest.round == self.round:
            self._use_averages(manifest, now)
        self._are_committees_stale |= manifest.round == self.round - 1
        return known

    def _use_averages(self, manifest: Manifest, now: float) -> None:
        self._count_signatures(manifest, now)
        self._to_review.update(manifest.sources)
        if manifest.owner == self.local:
            self._duties[manifest.level].mark_signed(manifest.sources)

    def _count_signatures(self, manifest: Manifest, now: float) -> None:
        self.state.tally.add(manifest, self._committees, now)

    def _restored(self, event: ev.Restored, now: float) -> list[TransferEffect]:
        manifest = event.manifest
        if not manifest.has_averages:
            self._review_all()
            return super()._restored(event, now)
        self._add_averages(manifest, (k for k in event.held if k in manifest.sources), now)
        return []

    def _begin_exchange(self, now: float, *, missed: bool) -> list[ExchangeEffect]:
        self._review_all()
        has_result = self._result.is_complete and not self._is_left_behind()
        return super()._begin_exchange(now, missed=missed and not has_result)

    def _chunks_averaged(self, event: ev.ChunksAveraged, now: float) -> list[TransferEffect]:
        effects: list[TransferEffect] = []
        if event.manifest is not None and event.manifest.update not in self.registry:
            known = self._add_averages(event.manifest, event.manifest.sources, now)
            effects += self._announce_signed(known)
            if event.level is not Level.COPY:
                self._announce_sources(event.manifest)
        if event.round == self.round:
            self._to_review.update(self._duties[event.level].finish_job())
        return effects

    def _announce_signed(self, known: KnownUpdate) -> list[TransferEffect]:
        return self.announcer.announce_update(known, with_manifest=True)

    def _announce_sources(self, averages: Manifest) -> None:
        """Announce the collected chunks, for a checker that cannot get them from their owners."""
        for chunk, sources in averages.sources.items():
            for update in sources:
                is_own = self.registry.owner_of(update) == self.local
                if self.state.holds(update, chunk) and not is_own:
                    committee = self._committee(averages.level, chunk)
                    self.announcer.add_chunks_for(committee, update, chunk)

    # --- chunks and messages -----------------------------------------------------------------

    def _chunk_arrived(self, known: KnownUpdate, chunk: int, now: float) -> None:
        self._to_review.add(chunk)
        if known.manifest.has_averages:
            recipients = self._next_recipients(known.manifest, chunk)
            self.announcer.add_chunks_for(recipients, known.manifest.update, chunk)

    def _next_recipients(self, averages: Manifest, chunk: int) -> Iterable[PeerId]:
        """The members to which this peer announces an average that it has fetched."""
        if averages.owner not in self.live:
            return self.live
        return () if self._has_slow_uplink() else self._followers

    def _streams_work(self, since: float) -> bool:
        return self.live.keys() - {self.local} <= self.uploader.fetchers  # most request nothing

    def _fetcher_view(self, peer: PeerId, known: KnownUpdate) -> tuple[Bitfield | None, Bitfield]:
        announced = self.downloader.announced_by(peer, known.manifest.update)
        return announced, known.held if known.manifest.round == self.round else known.wanted

    def _fetcher_opened(self, event: ev.FetcherOpened, now: float) -> list[TransferEffect]:
        effects = super()._fetcher_opened(event, now)
        if self._policy.uplink:
            effects.insert(0, ev.ToFetcher(event.peer, Uplink(self._policy.uplink)))
        return effects

    def _holder_closed(self, event: ev.HolderClosed, now: float) -> list[TransferEffect]:
        if event.peer in self._members:
            self._review_all()
        else:
            self._uplinks.pop(event.peer, None)
        return super()._holder_closed(event, now)

    def _from_holder(self, event: ev.FromHolder, now: float) -> list[TransferEffect]:
        peer, message = event.peer, event.message
        if not self.downloader.has_holder(peer):
            return []
        if isinstance(message, Uplink):
            self._are_committees_stale |= peer not in self._uplinks and peer in self.group
            self._uplinks.setdefault(peer, message.rate)
        elif isinstance(message, Sums):
            for duties in self._duties.values():
                self._to_review.update(duties.add_sums(peer, message))
        else:
            if isinstance(message, Have | Availability) and peer in self.live:
                self._review_announced(message)
            return super()._from_holder(event, now)
        return []

    def _review_announced(self, message: Have | Availability) -> None:
        """Review the chunks whose averages may have had no holder before an announcement."""
        for item in (message,) if isinstance(message, Have) else message.updates:
            known = self.registry.get(UpdateId(item.update))
            if known is not None:
                chunks = known.manifest.sources
                self._to_review.update(k for k in chunks if self._may_lack_holder(known, k))

    def _may_lack_holder(self, known: KnownUpdate, chunk: int) -> bool:
        is_announced = self.downloader.is_announced(known.manifest.update, chunk)
        return not is_announced and chunk not in known.held

    def _from_fetcher(self, event: ev.FromFetcher, now: float) -> Sequence[ExchangeEffect]:
        peer, request = event.peer, event.message
        if not isinstance(request, GetSums) or peer not in self.uploader.fetchers:
            return super()._from_fetcher(event, now)
        if any(chunk >= len(self.layout.chunks) for chunk in request.chunks):
            raise RemoteProtocolError("requested sums of a chunk the layout does not have", peer)
        known = self.registry.get(UpdateId(request.update))
        is_own = known is not None and known.manifest.owner == self.local
        if known is not None and is_own and peer in self.live and is_linear(self._agreed):
            self._num_summed[peer] += len(request.chunks)
            if self._num_summed[peer] <= MAX_SUMS * len(self.layout.chunks):
                held = tuple(chunk for chunk in request.chunks if chunk in known.held)
                return [ev.SumChunks(peer, replace(request, chunks=held))]
        return [ev.ToFetcher(peer, Sums(request.update, request.seed, {}))]

    def _chunks_summed(self, event: ev.ChunksSummed, now: float) -> list[TransferEffect]:
        return [ev.ToFetcher(event.peer, event.sums)]

    # --- closing a round ---------------------------------------------------------------------

    def _close_decision(self, clock: RoundClock, now: float) -> str | None:
        if self._result.is_complete:
            if self._result.lacks_nothing():
                return "complete"
            return (
                "deadline" if now >= self.state.collect_end - self.state.grace_period else "settled"
            )
        if not clock.is_over(now):
            return None
        extends = should_extend(self.progress(), self._window(now), self.terms.min_completion_ratio)
        return "extend" if extends else "deadline"

    def progress(self) -> RoundProgress:
        """The progress of the current round; its bytes are those of the averages."""
        return self._result.progress()

    def _contributions(self) -> tuple[ev.Contribution, ...]:
        return self._result.contributions(self.dead)

    def _close_round(self, closed_by: str) -> list[ExchangeEffect]:
        *effects, close = super()._close_round(closed_by)
        assert isinstance(close, ev.CloseRound)
        result = self._result
        close = replace(close, averages=result.sources(), unconfirmed=result.num_unconfirmed())
        return [*map(ev.ReportEvent, result.rejections()), *effects, close]
