"""Postpones the deadline of a download that makes progress, and reports that progress."""

import math
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

import trio

from p2pfl_torrent.core.lifecycle.model_votes import MAX_EXTENSIONS
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.checkpoint_pieces import PIECE_UNIT
from p2pfl_torrent.core.user_events import PeerEvent, StateProgress

PROGRESS_INTERVAL = 5.0  # seconds between two events about a download; shorter ones report nothing
CREDITED_COPIES = 3  # checkpoints that earn time, since a wrong piece list can cost a transfer
MAX_SENDERS = 12  # peers that are asked at a time, of which MAX_ASKED may be holders
QUICK_PIECE = 2.0  # seconds; a link that brings a piece in this time has room for another sender


class Progress:
    """The deadline of one download, which may consist of several files.

    Its *patience* is the time until the first deadline. Each 1 / ``MAX_EXTENSIONS`` of a checkpoint
    earns that time again, but the deadline is never further away than the patience. So a member
    that stops is given up in time, and one that trickles cannot hold this peer for ever.

    Args:
        begins_with_one: whether a single sender is asked until the link has proved to be fast.
            Several senders would share a slow link, and none would finish a piece in time.

    Attributes:
        scope: is cancelled at the deadline.
        max_senders: how many peers may be asked at a time.
    """

    def __init__(
        self,
        patience: float,
        checkpoint_size: int,
        emit: Callable[[PeerEvent], object] = lambda event: None,
        *,
        begins_with_one: bool = False,
    ) -> None:
        self.max_senders = 1 if begins_with_one else MAX_SENDERS
        self._started_at = trio.current_time()
        self.scope = trio.CancelScope(deadline=self._started_at + patience)
        self.patience = patience
        self._size = checkpoint_size
        self._emit = emit
        self._next_at = self._started_at + PROGRESS_INTERVAL
        self._credit = CREDITED_COPIES * checkpoint_size
        self._least_missing: dict[bytes, int] = {}  # bytes that arrive a second time earn nothing

    def begin_file(self) -> None:
        """Count the seconds in the following events from now."""
        self._started_at = trio.current_time()

    def update(self, content: bytes, size: int, missing: int, senders: Collection[PeerId]) -> None:
        """Record how many bytes of a file are missing. ``content`` tells files apart."""
        now = trio.current_time()
        gained = min(self._credit, self._least_missing.get(content, size) - missing)
        if gained > 0:
            self._least_missing[content] = missing
            self._credit -= gained
            self._postpone(gained)
        if now >= self._next_at:
            self._next_at, seconds = now + PROGRESS_INTERVAL, now - self._started_at
            self._emit(StateProgress(size - missing, size, tuple(sorted(senders)), seconds))

    def _postpone(self, gained: int) -> None:
        """Move the deadline for newly verified bytes."""
        earned = self.patience * MAX_EXTENSIONS * gained / self._size
        latest = trio.current_time() + self.patience
        self.scope.deadline = min(self.scope.deadline + earned, latest)

    def record_batch(self, num_bytes: int, seconds: float) -> None:
        """Allow one more sender if these bytes of one sender have arrived quickly."""
        if seconds * PIECE_UNIT <= QUICK_PIECE * num_bytes:
            self.max_senders = min(MAX_SENDERS, self.max_senders + 1)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Do not count the time of the block, for which no other member is responsible."""
        left, self.scope.deadline = self.scope.deadline - trio.current_time(), math.inf
        try:
            yield
        finally:
            self.scope.deadline = trio.current_time() + left
