"""Chooses which blocks to request from which holder next.

What decides, and where it is kept:

1. What is missing: ``MissingChunks``. Partial chunks are completed first, since only whole chunks
   can be announced and merged. Their number is limited.
2. In which order to begin the others: ``ChunkOrder``, which ``DeadlineRisks`` informs.
3. For each holder, its open requests, rate and latency: ``RequestPipeline``. They decide how much
   to request ahead, and when the holder will deliver. A slow holder gets no request for a chunk
   that another will deliver much sooner, and a holder whose requests timed out gets none until it
   answers them.
4. ``Endgame``, once everything available is requested, or when a holder is late, an owner is slow,
   or a neighbour has closed the round. The first answer cancels the other request.
5. Deferred chunks: those that a holder rejected because other peers will soon have them
   (``super_seeding``). They are requested from it again after a while.
6. The current round. Other peers wait until this peer has its updates, so those of later rounds are
   requested only from holders that have nothing else to offer. So are superseded updates.
"""

import math
import random
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial as bind

from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.chunk_order import ChunkHeaps, ChunkOrder
from p2pfl_torrent.core.transfer.deadline_risks import DeadlineRisks
from p2pfl_torrent.core.transfer.endgame import Endgame
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.messages import (
    REJECT_BUSY,
    REJECT_MISSING,
    REJECT_TRY_OTHERS,
)
from p2pfl_torrent.core.transfer.missing_chunks import MissingChunks, PartialChunk
from p2pfl_torrent.core.transfer.request_pipeline import (
    JITTER,
    BlockRequest,
    ChunkKey,
    PickerPolicy,
    RateSummary,
    RequestPipeline,
    VerifiedPiece,
    summarize_rates,
)
from p2pfl_torrent.core.transfer.standing_requests import PieceRange
from p2pfl_torrent.core.transfer.stripes import Stripes

__all__ = ["BlockRequest", "Picker", "PickerPolicy", "VerifiedPiece"]


@dataclass(slots=True)
class _Holder:
    """A connected peer, and what it announced.

    Attributes:
        heaps: the missing chunks that could be requested from it.
        num_useful: number of its chunks that are missing here.
        merged: the updates with which it has closed a round.
    """

    pipeline: RequestPipeline
    heaps: ChunkHeaps
    has: dict[UpdateId, Bitfield] = field(default_factory=dict)
    num_useful: int = 0
    merged: set[UpdateId] = field(default_factory=set)

    def holds(self, key: ChunkKey) -> bool:
        has = self.has.get(key[0])
        return has is not None and key[1] in has


@dataclass(slots=True)
class _Deferral:
    """The holders that rejected a chunk because other peers will soon have it, and for how long."""

    until: float
    peers: set[PeerId] = field(default_factory=set)


class Picker:
    """Decides what to request from each holder, and tracks the requests."""

    def __init__(self, *, layout: Layout, policy: PickerPolicy, rng: random.Random) -> None:
        self._layout = layout
        self._largest_chunk = 1  # bytes of a chunk
        self._policy = policy
        self._holders: dict[PeerId, _Holder] = {}
        self._missing = MissingChunks(layout.block_size)
        self._order = ChunkOrder(self._missing, policy, rng)
        self._deferred: dict[ChunkKey, _Deferral] = {}  # in the order in which they end
        self._pipelines: dict[PeerId, RequestPipeline] = {}  # those of the holders
        self._risks = DeadlineRisks(self._missing, self._order, self._pipelines, policy)
        self._rate_summary: RateSummary | None = None

    # --- updates and holders -----------------------------------------------------------------

    def add_update(
        self,
        manifest: Manifest,
        *,
        verified: Mapping[int, Bitfield] | None = None,
        complete: Bitfield | None = None,
        wanted: Bitfield | None = None,
        ages: Sequence[int] | None = None,
    ) -> None:
        """Start to download an update.

        Args:
            verified: the blocks that are here already of chunks that are incomplete.
            complete: the chunks that are here. The picker adds those that it completes.
            wanted: the chunks to download; None for all.
            ages: for each chunk, the rounds since the owner's was last merged.
        """
        largest = max([manifest.entries[file].size for file in manifest.listed_files])
        self._largest_chunk = max(self._largest_chunk, largest)
        self._missing.add_update(manifest, verified or {}, complete, wanted)
        self._order.add_update(manifest, ages)
        self._risks.assess([manifest.update])

    def has_update(self, update: UpdateId) -> bool:
        """Whether an update is being downloaded."""
        return update in self._missing.updates

    def add_chunks(self, update: UpdateId, chunks: Iterable[int]) -> None:
        """Download more chunks of an update that is being downloaded."""
        for chunk in chunks:
            key = update, chunk
            if self._missing.add_chunk(key):
                for holder in self._holders.values():
                    if holder.holds(key):
                        holder.num_useful += 1
                        self._order.add(holder.heaps, key)

    def remove_update(self, update: UpdateId) -> list[BlockRequest]:
        """Stop downloading an update, and return the requests to cancel."""
        known = self._missing.remove_update(update)
        if known is None:
            return []
        self._order.remove_update(update)
        self._risks.stripes.pop(update, None)
        for key in [key for key in self._deferred if key[0] == update]:
            del self._deferred[key]
        cancels: list[BlockRequest] = []
        for holder in self._holders.values():
            holder.merged.discard(update)
            if update in holder.has:
                has = holder.has.pop(update)
                holder.num_useful -= (has.to_int() & ~known.done_or_unwanted.to_int()).bit_count()
            if holder.pipeline.open:
                cancels += holder.pipeline.abandon_update(update)
        return cancels

    def start_round(self, round: int) -> None:
        """Set the current round. Updates of later rounds are requested last."""
        self._missing.start_round(round)
        self._order.rebuild_all()

    def set_superseded(self, update: UpdateId, is_superseded: bool) -> list[BlockRequest]:
        """Set whether to request an earlier update last, and return the requests to cancel."""
        known = self._missing.updates.get(update)
        if known is None or known.is_superseded == is_superseded:
            return []
        self._missing.set_superseded(update, is_superseded)
        self._order.rebuild_all()
        owner = self._holders.get(known.manifest.owner)
        cancels = owner.pipeline.abandon_update(update) if owner and is_superseded else []
        for request in cancels:
            self._release_blocks(request)
        return cancels

    def add_holder(self, peer: PeerId) -> None:
        """Add a holder that connected. It has not announced anything yet."""
        self.remove_holder(peer)
        pipeline = RequestPipeline(peer, self._policy, self._invalidate_rates)
        self._pipelines[peer] = pipeline
        self._holders[peer] = _Holder(pipeline, self._order.new_heaps())
        self._invalidate_rates()

    def remove_holder(self, peer: PeerId) -> None:
        """Remove a holder that disconnected, so that its requests can go to others."""
        holder = self._holders.pop(peer, None)
        if holder is None:
            return
        del self._pipelines[peer]
        self._invalidate_rates()
        for update, chunks in holder.has.items():
            for chunk in chunks:
                self._missing.remove_holder((update, chunk))
        for request in holder.pipeline.open.values():
            self._release_blocks(request)
        for deferral in self._deferred.values():
            deferral.peers.discard(peer)
        self._order.rebuild_all()

    def holder_has(self, peer: PeerId, update: UpdateId, chunks: Iterable[int]) -> None:
        """Record that a holder announced chunks of an update."""
        holder = self._holders.get(peer)
        known = self._missing.updates.get(update)
        if holder is None or known is None:
            return
        has = holder.has.get(update)
        if has is None:
            has = holder.has[update] = Bitfield(len(known.complete))
        if known.manifest.has_averages:  # a holder may announce chunks that the manifest lacks
            chunks = [chunk for chunk in chunks if chunk in known.manifest.sources]
        for chunk in has.update(chunks):
            key = update, chunk
            self._missing.add_holder(key)
            if chunk in known.done_or_unwanted:
                continue
            holder.num_useful += 1
            if key not in self._missing.partial:
                self._order.add(holder.heaps, key)
            if key in self._deferred:
                self._end_deferral(key)

    def holder_merged(self, peer: PeerId, update: UpdateId) -> None:
        """Record that a holder has closed a round with its chunks of an update."""
        if peer in self._holders and self.has_update(update):
            self._holders[peer].merged.add(update)

    def prefer_others(self, peer: PeerId, key: ChunkKey, until: float) -> None:
        """Until a time, do not request a chunk from this holder, if another one has it too."""
        known = self._missing.updates.get(key[0])
        if known is not None and known.holders[key[1]] > 1 and peer in self._holders:
            self._deferred.setdefault(key, _Deferral(until)).peers.add(peer)

    def _can_request(self, holder: _Holder, key: ChunkKey) -> bool:
        """Whether a holder has a chunk, and has not deferred it."""
        if self._deferred:
            deferral = self._deferred.get(key)
            if deferral is not None and holder.pipeline.peer in deferral.peers:
                return False
        return holder.holds(key)

    def _first_deferral_end(self) -> float:
        """When the next deferral ends; infinite if there is none."""
        return next(iter(self._deferred.values())).until if self._deferred else math.inf

    def _end_deferral(self, key: ChunkKey) -> None:
        """Allow requests for a chunk to the holders that deferred it."""
        for peer in self._deferred.pop(key).peers:
            if key not in self._missing.partial and self._holders[peer].holds(key):
                self._order.add(self._holders[peer].heaps, key)

    def set_deadline_pressure(self, share: float) -> None:
        """Set the predicted share of the updates that will miss the deadline, from 0 to 1.

        At 0 the rarest chunks are requested first, at 1 those with the highest priority.
        """
        self._order.set_pressure(share)
        self._risks.assess(self._missing.updates)

    def set_stripes(self, update: UpdateId, stripes: Stripes) -> None:
        """Set how the neighbours of an update's owner divide its chunks while it is at risk."""
        if self.has_update(update):
            self._risks.stripes[update] = stripes
            self._risks.assess([update])

    def record_round_trip(self, peer: PeerId, round_trip: float) -> None:
        """Record the round trip of a ping, in seconds."""
        holder = self._holders.get(peer)
        if holder is not None:
            holder.pipeline.record_round_trip(round_trip)

    # --- requests ----------------------------------------------------------------------------

    def owing_holders(self) -> set[PeerId]:
        """The holders that have yet to answer a request, also one that was cancelled."""
        return {each.peer for each in self._pipelines.values() if each.open or each.abandoned}

    def useful_holders(self) -> list[PeerId]:
        """The holders for which ``next_requests`` may return something, in order."""
        is_first = self._missing.num_begun < self._policy.random_first
        return sorted([p for p, holder in self._holders.items() if holder.num_useful or is_first])

    def next_requests(self, peer: PeerId, now: float) -> list[BlockRequest]:
        """The requests to send to a holder now, as many as its pipeline allows."""
        holder = self._holders.get(peer)
        requests: list[BlockRequest] = []
        while holder is not None and self._missing.total_bytes:
            if not holder.num_useful and self._missing.num_begun >= self._policy.random_first:
                break  # sooner, this would change the heaps, on whose order random choices depend
            limit = holder.pipeline.blocks_allowed(self._layout.block_size, self._largest_chunk)
            found = self._choose(holder, limit, now) if limit else None
            if found is None:
                break
            requests.append(self._request(holder, *found, now))
        return requests

    def _choose(self, holder: _Holder, limit: int, now: float) -> tuple[ChunkKey, int, int] | None:
        """Choose what to request, as (chunk, first block, number of blocks)."""
        found = self._choose_unrequested(holder, limit, now, postponed=False)
        if found is None and self._missing.num_postponed:
            found = self._choose_unrequested(holder, limit, now, postponed=True)
        return self._endgame(holder, limit, now) if found is None else found

    def _choose_unrequested(
        self, holder: _Holder, limit: int, now: float, *, postponed: bool
    ) -> tuple[ChunkKey, int, int] | None:
        """Choose blocks that are not requested yet, of partial chunks first."""
        pending = 0
        for key, partial in self._missing.partial.items():
            if partial.is_postponed > postponed:
                continue
            if partial.requested:
                pending += 1
            if (
                partial.unrequested
                and self._can_request(holder, key)
                and self._is_worth_requesting(holder, key, limit, now)
            ):
                return key, *partial.first_unrequested(limit)
        if pending < self._policy.pending_chunks or holder.pipeline.is_starved:
            can_begin = bind(self._can_begin, holder)
            for key in self._order.best(holder.heaps, holder.has, can_begin, postponed=postponed):
                if self._is_worth_requesting(holder, key, limit, now):
                    return key, *self._missing.begin(key).first_unrequested(limit)
        return None

    def _can_begin(self, holder: _Holder, key: ChunkKey) -> bool:
        if not self._missing.needs(key) or key in self._missing.partial:
            return False
        return self._can_request(holder, key)

    def _is_worth_requesting(self, holder: _Holder, key: ChunkKey, limit: int, now: float) -> bool:
        """Whether to request a chunk from this holder, although others may have it too.

        It is not if another holder will deliver the chunk in less than half the time. But a holder
        without open requests still gets it if all that is missing takes longer than this delivery.
        """
        nbytes = limit * self._layout.block_size
        mine = holder.pipeline.expected_delay(nbytes, now)
        if mine <= JITTER or holder.pipeline.rate is None:
            return True
        others = [h for h in self._holders.values() if h is holder or self._can_request(h, key)]
        pipelines = [other.pipeline for other in others]
        usable = [p for p in pipelines if p.rate is not None and p.accepts_requests]
        if not any(
            2.0 * pipeline.expected_delay(nbytes, now) + JITTER < mine for pipeline in usable
        ):
            return True
        if holder.pipeline.open:
            return False
        return self._missing.total_bytes >= mine * sum(p.rate for p in usable if p.rate is not None)

    def _endgame(self, holder: _Holder, limit: int, now: float) -> tuple[ChunkKey, int, int] | None:
        """Choose blocks that another holder is late with, or will deliver much later."""
        if not self._missing.has_shared_partial(holder.has):
            return None
        nbytes = min(limit * self._layout.block_size, self._largest_chunk)
        much_later = 2.0 * holder.pipeline.expected_delay(nbytes, now) + JITTER
        is_eager = self._is_urgent(holder) or self._all_requested()
        if not is_eager and now - self._summarize_rates().late_after <= much_later:
            return None  # no holder is that late
        can_request = bind(self._can_request, holder)
        most = self._policy.endgame_holders
        endgame = Endgame(holder.pipeline.peer, self._pipelines, self._missing, can_request, most)
        return endgame.choose(limit, much_later, now, only_overdue=not is_eager)

    def _is_urgent(self, holder: _Holder) -> bool:
        """Whether begun chunks must come from this holder at once, to count alike at all peers.

        What a slow owner has sent must spread before the deadline. And once a neighbour has closed
        the round, this peer has only a moment to get the same chunks.
        """
        partial = self._missing.partial
        is_merged = any(update in holder.merged for update, _ in partial)
        return is_merged or self._order.has_slow_owner(partial)

    def _all_requested(self) -> bool:
        """Whether all missing bytes that some holder has are requested.

        Until then, it is better to request something else than to request the same again.
        """
        in_flight = sum([holder.pipeline.in_flight for holder in self._holders.values()])
        return in_flight >= self._missing.available_bytes

    def _request(
        self, holder: _Holder, key: ChunkKey, block: int, count: int, now: float
    ) -> BlockRequest:
        manifest = self._missing.updates[key[0]].manifest
        size = self._missing.range_size(manifest, key[1], block, count)
        request = holder.pipeline.open_request(key, block, count, size, now)
        self._missing.partial[key].add_request(request)
        return request

    def add_delivery(
        self, peer: PeerId, number: int, update: UpdateId, pieces: Sequence[PieceRange], now: float
    ) -> list[BlockRequest]:
        """Treat the pieces of a Delivery as requested, and return those to cancel."""
        pipeline, missing = self._holders[peer].pipeline, self._missing
        keys = {(update, chunk) for chunk, _, _, _ in pieces}
        untouched = set(filter(missing.needs, keys.difference(missing.partial)))
        cancels = []
        for offset, (chunk, block, count, size) in enumerate(pieces):
            key = update, chunk
            request = pipeline.open_delivered(number + offset, key, block, count, size, now)
            if key in untouched:
                (missing.partial.get(key) or missing.begin(key)).add_request(request)
            else:
                pipeline.abandon(request)
                cancels.append(request)
        return cancels

    # --- answers -----------------------------------------------------------------------------

    def match_piece(self, peer: PeerId, number: int, size: int, now: float) -> BlockRequest | None:
        """Find the request that a piece answers; None if its blocks are no longer needed.

        Raises:
            RemoteProtocolError: the piece was not requested, arrived before, or has another size
                than requested.
        """
        holder = self._holders.get(peer)
        if holder is None:
            return None
        request = holder.pipeline.match_piece(number, size, now)
        if number in holder.pipeline.open:
            holder.pipeline.close_request(request)
            self._release_blocks(request, keep=True)
        partial = self._missing.partial.get(request.key)
        if partial is None:
            # The chunk may have returned to the heaps meanwhile, if no block of it was here.
            return request if self._missing.needs(request.key) else None
        return None if all(block in partial.blocks_here for block in request.blocks) else request

    def finish_piece(self, request: BlockRequest, good: bool, now: float) -> VerifiedPiece:
        """Record whether the blocks of a piece matched their hashes, and return what changed."""
        key = request.key
        if not self._missing.needs(key):
            return VerifiedPiece(0, False, ())
        partial = self._missing.partial.get(key)
        if not good:
            if partial is not None:
                self._end_if_empty(key, partial)
            return VerifiedPiece(0, False, ())
        if partial is None:
            partial = self._missing.begin(key)
        new = self._missing.add_blocks(request, partial)
        duplicate_bytes = request.size - self._missing.size_of(request, new)
        cancels = self._cancel_superfluous(request, partial)
        complete = partial.blocks_here.complete
        if complete:
            self._missing.complete(key)
            for holder in self._holders.values():
                holder.num_useful -= holder.holds(key)
        return VerifiedPiece(duplicate_bytes, complete, tuple(cancels), new)

    def _cancel_superfluous(
        self, answered: BlockRequest, partial: PartialChunk
    ) -> list[BlockRequest]:
        """Abandon the other requests for these blocks that are no longer needed."""
        others: dict[tuple[PeerId, int], None] = {}
        for block in filter(partial.requested.__contains__, answered.blocks):
            others.update(dict.fromkeys(partial.requested[block]))
        cancels: list[BlockRequest] = []
        for peer, number in others:
            pipeline = self._holders[peer].pipeline
            request = pipeline.open[number]
            if all(block in partial.blocks_here for block in request.blocks):
                pipeline.abandon(request)
                self._release_blocks(request)
                cancels.append(request)
        return cancels

    def handle_reject(
        self, peer: PeerId, number: int, now: float, reason: int = REJECT_MISSING
    ) -> None:
        """Handle a Reject: the holder lacks the chunk, is busy, or defers it to other peers.

        Raises:
            RemoteProtocolError: there was no such request, or it was answered before.
        """
        holder = self._holders.get(peer)
        request = holder.pipeline.match_reject(number) if holder is not None else None
        if holder is None or request is None:
            return
        holder.pipeline.close_request(request)
        if reason == REJECT_TRY_OTHERS:
            until = now + self._policy.defer_seconds
            self._deferred.setdefault(request.key, _Deferral(until)).peers.add(peer)
        elif not (reason == REJECT_BUSY and holder.pipeline.shrink_window()):
            self._remove_from_holder(holder, request.key)
        self._release_blocks(request)

    def _remove_from_holder(self, holder: _Holder, key: ChunkKey) -> None:
        """Record that a holder does not have a chunk that it announced."""
        has = holder.has.get(key[0])
        if has is not None and has.discard(key[1]):
            holder.num_useful -= self._missing.needs(key)
            self._missing.remove_holder(key)

    def expire(self, now: float) -> list[BlockRequest]:
        """Time out requests, and return those to cancel. Also ends deferrals that are due.

        A holder answers in order. If the oldest request takes too long, all others wait for it, so
        they time out too.
        """
        while self._first_deferral_end() <= now:
            self._end_deferral(next(iter(self._deferred)))
        expired: list[BlockRequest] = []
        for holder in self._holders.values():
            pipeline = holder.pipeline
            if now < pipeline.expires_at:
                continue
            pipeline.halve_rate()
            for request in list(pipeline.open.values()):
                pipeline.expire(request)
                self._release_blocks(request)
                expired.append(request)
        return expired

    def next_timeout(self, now: float) -> float:
        """When to call ``expire`` or ``next_requests`` again; infinite for never."""
        summary = self._summarize_rates()
        # While a holder is late, requesting its blocks elsewhere may become worthwhile at any time.
        late_again = max(now, summary.late_after) + JITTER
        soonest = min(late_again, summary.expires_at)
        return min(soonest, self._first_deferral_end()) if self._deferred else soonest

    def _invalidate_rates(self) -> None:
        self._rate_summary = None

    def _summarize_rates(self) -> RateSummary:
        if self._rate_summary is None:
            self._rate_summary = summarize_rates(self._pipelines.values())
        return self._rate_summary

    def _release_blocks(self, request: BlockRequest, *, keep: bool = False) -> None:
        """Remove a request from its blocks; ``keep`` if its piece arrived."""
        partial = self._missing.partial.get(request.key)
        if partial is None:
            return
        partial.remove_request(request)
        if not keep:
            self._end_if_empty(request.key, partial)

    def _end_if_empty(self, key: ChunkKey, partial: PartialChunk) -> None:
        """Return a partial chunk to the heaps if no block of it is here or requested any more."""
        if partial.requested or partial.blocks_here.count:
            return
        del self._missing.partial[key]
        for holder in self._holders.values():
            if holder.holds(key):
                self._order.add(holder.heaps, key)

    # --- queries -----------------------------------------------------------------------------

    def held(self, update: UpdateId) -> Bitfield:
        """A copy of the chunks that are here; empty if the update is not being downloaded."""
        known = self._missing.updates.get(update)
        if known is None:
            return Bitfield(0)
        return Bitfield.from_bytes(known.complete.to_bytes(), len(known.complete))

    def bytes_received(self, peer: PeerId) -> int:
        """Bytes received from a holder since it connected; 0 if it is not connected."""
        holder = self._holders.get(peer)
        return holder.pipeline.bytes_received if holder is not None else 0

    def take_burst(self, peer: PeerId) -> tuple[int, float] | None:
        """As ``RequestPipeline.take_burst``, for a connected holder."""
        return self._holders[peer].pipeline.take_burst()

    def max_delivery_bytes(self, peer: PeerId) -> int:
        """Largest share to ask a holder for by a standing request."""
        return self._holders[peer].pipeline.max_delivery_bytes

    def measured_rate(self) -> float:
        """Sum of the measured rates of all holders, in bytes per second."""
        return self._summarize_rates().rate

    def total_rate(self) -> float:
        """Like ``measured_rate``, but infinite if a holder has no measured rate yet."""
        summary = self._summarize_rates()
        return math.inf if summary.unmeasured else summary.rate

    def rate_of(self, peer: PeerId) -> float:
        """Return a holder's bytes per second; infinite if it is not connected, or not measured."""
        holder = self._holders.get(peer)
        return math.inf if holder is None or holder.pipeline.rate is None else holder.pipeline.rate

    @property
    def bytes_missing(self) -> int:
        """Bytes that are missing of all updates."""
        return self._missing.total_bytes

    def min_unrequested_bytes(self) -> int:
        """Lower bound on the bytes to request before the current round has one more chunk.

        0 if it lacks none. Requested bytes do not count, since they may arrive at any moment.
        """
        return self._missing.min_unrequested_bytes()

    def open_requests(self, peer: PeerId) -> int:
        """Number of requests that a holder has not answered yet."""
        holder = self._holders.get(peer)
        return len(holder.pipeline.open) if holder is not None else 0

    def bytes_verified(self, update: UpdateId) -> int:
        """Verified bytes of an update; 0 if it is not being downloaded."""
        known = self._missing.updates.get(update)
        return known.bytes_verified if known is not None else 0

    def missing_available(self, update: UpdateId, among: Container[PeerId] | None = None) -> bool:
        """Whether a holder (one ``among`` these, if given) has a chunk that is missing here."""
        known = self._missing.updates.get(update)
        if known is None or not known.bytes_available:
            return False
        if among is None:
            return True
        done_or_unwanted = known.done_or_unwanted.to_int()
        return any(
            peer in among
            and (has := holder.has.get(update)) is not None
            and has.to_int() & ~done_or_unwanted
            for peer, holder in self._holders.items()
        )

    def chunk_states(self, update: UpdateId) -> str:
        """One character per chunk: "#" here, "+" partial, "." missing, "-" not wanted."""
        return self._missing.chunk_states(update)
