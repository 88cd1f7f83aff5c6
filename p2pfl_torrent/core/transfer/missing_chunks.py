"""Tracks which chunks and blocks are missing of the updates that are being downloaded."""

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.request_pipeline import BlockRequest, ChunkKey


@dataclass(slots=True)
class UpdateDownload:
    """An update that is being downloaded. Lists have one element per chunk.

    Attributes:
        complete: the chunks that are here.
        done_or_unwanted: the chunks that are here or not wanted, and so not requested.
        holders: number of holders that announced the chunk; sparse for a manifest of averages.
        bytes_available: bytes that are missing here and that some holder has.
        is_superseded: its owner's next update is more urgent.
        is_postponed: the update is superseded, or belongs to a later round than the current one.
    """

    manifest: Manifest
    complete: Bitfield
    done_or_unwanted: Bitfield
    bytes_wanted: int
    holders: list[int] | Counter[int]
    bytes_verified: int = 0
    bytes_available: int = 0
    is_superseded: bool = False
    is_postponed: bool = False


@dataclass(slots=True)
class PartialChunk:
    """A chunk of which some blocks are here or requested.

    Attributes:
        bytes_missing: size of the blocks that are not here.
        unrequested: number of blocks that are neither here nor requested.
        is_postponed: as in the chunk's update.
        requested: for each requested block, the holder and number of every open request for it.
    """

    blocks_here: Bitfield
    bytes_missing: int
    unrequested: int
    is_postponed: bool
    requested: dict[int, list[tuple[PeerId, int]]] = field(default_factory=dict)

    def first_unrequested(self, limit: int) -> tuple[int, int]:
        """The first run of blocks that are neither here nor requested: (first block, number)."""
        if self.unrequested == len(self.blocks_here):
            return 0, min(limit, self.unrequested)
        start = count = 0
        for block in range(len(self.blocks_here)):
            if block in self.blocks_here or block in self.requested:
                if count:
                    break
                continue
            if not count:
                start = block
            count += 1
            if count == limit:
                break
        return start, count

    def add_request(self, request: BlockRequest) -> None:
        """Record that a request asks for blocks of this chunk."""
        for block in request.blocks:
            requesters = self.requested.setdefault(block, [])
            self.unrequested -= not requesters
            requesters.append((request.peer, request.number))

    def remove_request(self, request: BlockRequest) -> None:
        """Record that a request was answered or abandoned."""
        for block in request.blocks:
            requesters = self.requested[block]
            requesters.remove((request.peer, request.number))
            if not requesters:
                del self.requested[block]
                self.unrequested += block not in self.blocks_here

    def validate(self, block_sizes: list[int], max_requests: int) -> None:
        """Check the invariants. Used by tests."""
        missing = [block for block in range(len(block_sizes)) if block not in self.blocks_here]
        assert missing
        assert self.blocks_here.count or self.requested
        assert self.bytes_missing == sum(block_sizes[block] for block in missing)
        assert self.unrequested == sum(block not in self.requested for block in missing)
        for requesters in self.requested.values():
            assert 0 < len(requesters) <= max_requests
            assert len({peer for peer, _ in requesters}) == len(requesters)


class MissingChunks:
    """The updates that are being downloaded, and what is missing of them.

    Attributes:
        partial: the chunks of which some blocks are here or requested.
        total_bytes: size of everything that is missing.
        available_bytes: the part of it that some holder has.
        num_postponed: number of postponed updates.
        num_begun: number of chunks that were ever begun.
    """

    def __init__(self, block_size: int) -> None:
        self.updates: dict[UpdateId, UpdateDownload] = {}
        self.partial: dict[ChunkKey, PartialChunk] = {}
        self.total_bytes = 0
        self.available_bytes = 0
        self.num_postponed = 0
        self.num_begun = 0
        self._block_size = block_size
        self._round = math.inf  # the current round; infinite before the first

    def add_update(
        self,
        manifest: Manifest,
        verified: Mapping[int, Bitfield],
        complete: Bitfield | None,
        wanted: Bitfield | None,
    ) -> None:
        """Add an update; see ``Picker.add_update`` for the arguments."""
        entries = manifest.entries
        done = complete if complete is not None else Bitfield(len(entries))
        done_or_unwanted = Bitfield(len(entries)) if wanted is None else ~wanted
        done_or_unwanted.update(done)
        missing = sum([entries[chunk].size for chunk in ~done_or_unwanted])
        bytes_here = sum(entries[chunk].size for chunk in done)
        update = self.updates[manifest.update] = UpdateDownload(
            manifest,
            done,
            done_or_unwanted,
            bytes_wanted=bytes_here + missing,
            holders=Counter() if manifest.has_averages else [0] * len(entries),
            bytes_verified=bytes_here,
            is_postponed=manifest.round > self._round,
        )
        self.num_postponed += update.is_postponed
        for chunk, blocks in verified.items():
            if chunk not in done_or_unwanted and blocks.count:
                bytes_here = sum(self.range_size(manifest, chunk, block, 1) for block in blocks)
                self.partial[manifest.update, chunk] = PartialChunk(
                    blocks,
                    bytes_missing=entries[chunk].size - bytes_here,
                    unrequested=len(blocks) - blocks.count,
                    is_postponed=update.is_postponed,
                )
                update.bytes_verified += bytes_here
        self.total_bytes += update.bytes_wanted - update.bytes_verified

    def add_chunk(self, key: ChunkKey) -> bool:
        """Want one more chunk of an update. Returns False if it is wanted or here already."""
        known, chunk = self.updates[key[0]], key[1]
        if chunk in known.complete or not known.done_or_unwanted.discard(chunk):
            return False
        size = known.manifest.entries[chunk].size
        known.bytes_wanted += size
        self.total_bytes += size
        if known.holders[chunk]:
            self._add_available(known, size)
        return True

    def remove_update(self, update: UpdateId) -> UpdateDownload | None:
        """Remove an update and return it; None if it is not being downloaded."""
        known = self.updates.pop(update, None)
        if known is None:
            return None
        self.num_postponed -= known.is_postponed
        self.total_bytes -= known.bytes_wanted - known.bytes_verified
        self.available_bytes -= known.bytes_available
        for key in [key for key in self.partial if key[0] == update]:
            del self.partial[key]
        return known

    def start_round(self, round: int) -> None:
        """Set the current round."""
        self._round = round
        self._review_postponed()

    def set_superseded(self, update: UpdateId, is_superseded: bool) -> None:
        """Set ``UpdateDownload.is_superseded``."""
        self.updates[update].is_superseded = is_superseded
        self._review_postponed()

    def _review_postponed(self) -> None:
        self.num_postponed = 0
        for known in self.updates.values():
            known.is_postponed = known.is_superseded or known.manifest.round > self._round
            self.num_postponed += known.is_postponed
        for key, partial in self.partial.items():
            partial.is_postponed = self.updates[key[0]].is_postponed

    def needs(self, key: ChunkKey) -> bool:
        """Whether a chunk is wanted and not complete."""
        known = self.updates.get(key[0])
        return known is not None and key[1] not in known.done_or_unwanted

    def has_shared_partial(self, has: Mapping[UpdateId, Bitfield]) -> bool:
        """Whether one of a holder's chunks is partial, and has another holder too."""
        for update, chunk in self.partial:
            if self.updates[update].holders[chunk] > 1 and update in has and chunk in has[update]:
                return True
        return False

    def add_holder(self, key: ChunkKey) -> None:
        """Record that one more holder has a chunk."""
        known = self.updates[key[0]]
        known.holders[key[1]] += 1
        if known.holders[key[1]] == 1 and key[1] not in known.done_or_unwanted:
            self._add_available(known, self._bytes_missing(key))

    def remove_holder(self, key: ChunkKey) -> None:
        """Record that one holder less has a chunk."""
        known = self.updates[key[0]]
        known.holders[key[1]] -= 1
        if not known.holders[key[1]] and key[1] not in known.done_or_unwanted:
            self._add_available(known, -self._bytes_missing(key))

    def _add_available(self, known: UpdateDownload, nbytes: int) -> None:
        known.bytes_available += nbytes
        self.available_bytes += nbytes

    def _bytes_missing(self, key: ChunkKey) -> int:
        """Bytes that are missing of an incomplete chunk."""
        partial = self.partial.get(key)
        if partial is not None:
            return partial.bytes_missing
        return self.updates[key[0]].manifest.entries[key[1]].size

    def begin(self, key: ChunkKey) -> PartialChunk:
        """Add a partial chunk of which no block is here yet."""
        known = self.updates[key[0]]
        entry = known.manifest.entries[key[1]]
        partial = self.partial[key] = PartialChunk(
            Bitfield(entry.num_blocks), entry.size, entry.num_blocks, known.is_postponed
        )
        self.num_begun += 1
        return partial

    def add_blocks(self, request: BlockRequest, partial: PartialChunk) -> tuple[int, ...]:
        """Record that the blocks of a request are here; returns those that were not before."""
        known = self.updates[request.update]
        new = tuple([block for block in request.blocks if partial.blocks_here.add(block)])
        size = self.size_of(request, new)
        known.bytes_verified += size
        self.total_bytes -= size
        partial.bytes_missing -= size
        if known.holders[request.chunk]:
            self._add_available(known, -size)
        partial.unrequested -= sum([block not in partial.requested for block in new])
        return new

    def complete(self, key: ChunkKey) -> None:
        """Record that a partial chunk is complete."""
        known = self.updates[key[0]]
        known.complete.add(key[1])
        known.done_or_unwanted.add(key[1])
        del self.partial[key]

    def size_of(self, request: BlockRequest, blocks: tuple[int, ...]) -> int:
        """Bytes of some of the blocks of a request."""
        if len(blocks) == request.count:
            return request.size
        manifest = self.updates[request.update].manifest
        return sum(self.range_size(manifest, request.chunk, block, 1) for block in blocks)

    def range_size(self, manifest: Manifest, chunk: int, block: int, count: int) -> int:
        """Bytes of ``count`` blocks of a chunk."""
        return manifest.block_range(chunk, block, count, self._block_size)[1]

    def min_unrequested_bytes(self) -> int:
        """See ``Picker.min_unrequested_bytes``."""
        partial = (
            max(0, chunk.unrequested - 1) * self._block_size  # the last block may be short
            for chunk in self.partial.values()
            if not chunk.is_postponed
        )
        untouched = (
            known.manifest.entries[chunk].size
            for update, known in self.updates.items()
            if not known.is_postponed
            for chunk in known.manifest.listed_files
            if chunk not in known.done_or_unwanted and (update, chunk) not in self.partial
        )
        return min((*partial, *untouched), default=0)

    def chunk_states(self, update: UpdateId) -> str:
        """See ``Picker.chunk_states``."""
        known = self.updates.get(update)
        if known is None:
            return ""
        return "".join(
            "#"
            if chunk in known.complete
            else "-"
            if chunk in known.done_or_unwanted
            else "+"
            if (update, chunk) in self.partial
            else "."
            for chunk in range(len(known.complete))
        )

    def validate(self, max_requests: int) -> None:
        """Check the invariants. Used by tests."""
        assert self.num_postponed == sum(known.is_postponed for known in self.updates.values())
        for key, partial in self.partial.items():
            known = self.updates[key[0]]
            assert partial.is_postponed == known.is_postponed
            blocks = range(known.manifest.entries[key[1]].num_blocks)
            sizes = [self.range_size(known.manifest, key[1], block, 1) for block in blocks]
            partial.validate(sizes, max_requests)
        for update, known in self.updates.items():
            assert known.bytes_available == sum(
                self._bytes_missing((update, chunk))
                for chunk in known.manifest.listed_files
                if known.holders[chunk] and chunk not in known.done_or_unwanted
            )
        downloads = self.updates.values()
        assert self.available_bytes == sum(known.bytes_available for known in downloads)
        assert self.total_bytes == sum(k.bytes_wanted - k.bytes_verified for k in downloads)
