"""Lets a peer on a slow link download the rest of the others' result after the deadline.

A peer that merged less than the others would get a model of its own. Layers are so much smaller
than a model that a link may carry them in every round, and yet never bring the common model. The
peer would then keep its own model for good, and its updates would teach the others next to nothing.

Overtime is for downloading, not for waiting. A peer only estimates that others are faster, so a
wrong estimate must cost no more than a few seconds.
"""

from __future__ import annotations

import math

from p2pfl_torrent.core.exchange.round_clock import RoundClock
from p2pfl_torrent.core.exchange.waiting import MAX_BLOCK_SECONDS

MOST_ROUNDS = 2  # the others keep the files of a round for so many further ones by default
IDLE_SECONDS = 4.0  # for a neighbour to close the round, and to announce what it has merged
LEAST_ANSWER_SECONDS = 10.0  # for a requested piece, which shares a slow link with others
LEAST_PART = 2048  # bytes of an incomplete message that make it unlikely to be a manifest


def closes_at(
    due_at: float,
    *,
    piece_at: float = -math.inf,
    is_piece_requested: bool = False,
    extension: float = 0.0,
    limit: float = math.inf,
) -> float:
    """Return when a peer merges without the others' result, unless a further piece arrives.

    Args:
        due_at: from when on that result should exist.
        piece_at: when the last bytes of a piece arrived.
        is_piece_requested: whether a member has yet to answer a request.
        extension: the seconds by which a deadline can be extended. Longer deadlines are set for
            larger models, whose pieces take longer.
        limit: which holds even if pieces keep arriving.
    """
    patience = IDLE_SECONDS
    if is_piece_requested:
        patience = min(MAX_BLOCK_SECONDS, max(LEAST_ANSWER_SECONDS, extension))
    return min(limit, max(due_at, piece_at) + patience)


class Overtime:
    """Collects the facts for ``closes_at`` in one round.

    Attributes:
        until: what that function has last returned.
        piece_at: as there.
    """

    def __init__(self) -> None:
        self.until = math.inf
        self.piece_at = -math.inf
        self._flow_at = -math.inf  # the same without parts that may be of other messages
        self._due_at = math.inf
        self._began_at = math.inf

    @property
    def has_begun(self) -> bool:
        """Whether the round has stayed open after its deadline. It is not extended after that."""
        return self._began_at < math.inf

    def record_bytes(self, now: float, part: int | None) -> None:
        """Record that bytes have arrived.

        Args:
            part: the size so far of a message that is incomplete; None for a whole piece.
        """
        self.piece_at = now
        if part is None or part >= LEAST_PART:
            self._flow_at = now

    def poll(self, clock: RoundClock, now: float, due_at: float, is_piece_requested: bool) -> bool:
        """Return whether a round that this peer could close stays open for the others' result.

        The first call after the deadline begins the overtime. It lasts at most ``MOST_ROUNDS``
        times as long as the round has so far, so a holder that trickles cannot stall this peer.
        """
        if clock.is_over(now) and not self.has_begun:
            self._began_at = now
        if now < self._due_at:  # a wait that has begun is not put off
            self._due_at = max(now, due_at)
        self.until = closes_at(
            self._due_at,
            piece_at=self.piece_at,
            is_piece_requested=is_piece_requested,
            extension=clock.extension(),
            limit=self._limit(clock),
        )
        return now < self.until

    def poll_flow(
        self, clock: RoundClock, now: float, *, busy_at: float, pause: float, most_seconds: float
    ) -> bool:
        """As ``poll`` after the deadline, but the round stays open only while bytes keep arriving.

        Args:
            busy_at: when this peer has last chosen a file to download, or worked on one.
            pause: the seconds without any bytes that end the overtime.
            most_seconds: a further limit on its length.
        """
        self._began_at = min(self._began_at, now)
        stalled_at = max(busy_at, self._flow_at) + pause
        self.until = min(stalled_at, self._began_at + most_seconds, self._limit(clock))
        return now < self.until

    def _limit(self, clock: RoundClock) -> float:
        return self._began_at + MOST_ROUNDS * (self._began_at - clock.began_at)

    def cancel_wait(self) -> None:
        """Record that the round stays open in any case."""
        self._due_at = math.inf

    def seconds(self, now: float) -> float:
        """Return for how long after the deadline pieces have arrived."""
        return max(0.0, min(now, self.piece_at) - self._began_at)
