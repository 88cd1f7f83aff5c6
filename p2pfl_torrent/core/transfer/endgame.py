"""The endgame: requests blocks from a second holder, because the first is slow or late."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.missing_chunks import MissingChunks
from p2pfl_torrent.core.transfer.request_pipeline import ChunkKey, RequestPipeline


@dataclass(frozen=True, slots=True)
class Endgame:
    """Finds requested blocks that one holder would deliver much sooner.

    Attributes:
        peer: that holder.
        pipelines: of all holders.
        can_request: whether a chunk may be requested from that holder.
        max_holders: ``PickerPolicy.endgame_holders``.
    """

    peer: PeerId
    pipelines: Mapping[PeerId, RequestPipeline]
    missing: MissingChunks
    can_request: Callable[[ChunkKey], bool]
    max_holders: int

    def choose(
        self, limit: int, much_later: float, now: float, *, only_overdue: bool
    ) -> tuple[ChunkKey, int, int] | None:
        """Choose up to ``limit`` blocks, as (chunk, first block, number of blocks).

        Args:
            much_later: blocks count only if they are expected in more than this many seconds.
            only_overdue: whether their holder must also be late by as much.
        """
        for other in self.pipelines.values():
            if other.peer == self.peer or other.max_remaining(now) <= much_later:
                continue
            if only_overdue and other.overdue(now) <= much_later:
                continue
            for request in other.open.values():
                if other.remaining(request, now) <= much_later:
                    continue
                for block in request.blocks:
                    count = 0
                    while count < limit and self._can_request_again(request.key, block + count):
                        count += 1
                    if count:
                        return request.key, block, count
        return None

    def _can_request_again(self, key: ChunkKey, block: int) -> bool:
        """Whether to request a block from this holder although others were asked for it."""
        partial = self.missing.partial[key]
        requesters = partial.requested.get(block)
        if requesters is None or block in partial.blocks_here or not self.can_request(key):
            return False
        # Holders without a measured rate are counted separately. Otherwise those that announce
        # everything and deliver nothing could use up the limit.
        is_measured = self.pipelines[self.peer].rate is not None
        peers = [peer for peer, _ in requesters]
        alike = [peer for peer in peers if (self.pipelines[peer].rate is not None) == is_measured]
        return self.peer not in peers and len(alike) < self.max_holders
