"""Sets the exchange deadline of a round.

The peers' clocks need not be synchronised. A peer sets the deadline when it has received the
manifests of a quorum of the live members, or when its own training deadline passes. So no single
peer can start the countdown by publishing early.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Set
from dataclasses import dataclass

from p2pfl_torrent.core.genesis import RoundTerms
from p2pfl_torrent.core.peers import PeerId

EXTENSION_SHARE = 0.5  # of the exchange timeout: enough for updates that are nearly complete
# without doubling the wait
MAX_RETRIES = 2  # further exchange timeouts for which a round waits until it can have an average
MIN_QUORUM = 2  # members; a single manifest, even this peer's own, never sets the deadline


@dataclass(frozen=True, slots=True)
class DeadlineChange:
    """The exchange deadline was set or extended.

    Attributes:
        why: "quorum", "train_timeout" or "extension".
    """

    deadline: float
    why: str


def quorum(round_terms: RoundTerms, members: int) -> int:
    """How many members are a quorum of ``members``."""
    return max(MIN_QUORUM, math.ceil(round_terms.quorum * members))


class LatestRounds:
    """The latest round of which each other member has signed an update.

    A peer publishes an update only after it has closed all earlier rounds. So a peer that receives
    headers from two or more rounds ahead was left behind, and the others will not wait for it.

    Attributes:
        furthest: the latest round of any member.
    """

    def __init__(self) -> None:
        self._newest: dict[PeerId, int] = {}
        self.furthest = 0

    def record(self, owner: PeerId, round: int) -> None:
        """Record a verified header of a member."""
        self._newest[owner] = max(round, self._newest.get(owner, 0))
        self.furthest = max(round, self.furthest)

    def has_passed(self, round: int, others: Collection[PeerId], quorum: int) -> bool:
        """Whether a quorum of the others, or all if they are fewer, are beyond the next round."""
        beyond = sum(self._newest.get(peer, 0) > round + 1 for peer in others)
        return 0 < min(quorum, len(others)) <= beyond


class RoundClock:
    """The deadlines of one round at one peer, in seconds of the caller's monotonic clock.

    Args:
        least: with fewer updates, nothing can be averaged. The deadline is then put off, by
            ``MAX_RETRIES`` timeouts at most.

    Attributes:
        deadline: when the exchange ends; None until it is set.
        extended: whether the deadline was extended.
    """

    def __init__(self, round_terms: RoundTerms, round: int, now: float, least: int = 1) -> None:
        self.round = round
        self._least = least
        self._put_off_until = math.inf
        self._terms = round_terms
        self._train_deadline = now + round_terms.train_timeout
        self._published: set[PeerId] = set()
        self.deadline: float | None = None
        self.extended = False

    def add_publisher(self, owner: PeerId) -> None:
        """Record that a verified header by this owner is known for the round."""
        self._published.add(owner)

    def quorum(self, live: int) -> int:
        """How many of ``live`` members must have published before the deadline is set."""
        return quorum(self._terms, live)

    def advance(self, live: Set[PeerId], now: float) -> DeadlineChange | None:
        """Set the deadline if it is time. Returns the change, or None if there is none."""
        if self.deadline is not None:
            return None
        needed = self.quorum(len(live))
        has_quorum = len(self._published) >= needed and len(self._published & live) >= needed
        if has_quorum and len(self._published) < self._least <= len(live):
            retries = MAX_RETRIES * self._terms.exchange_timeout
            self._put_off_until = min(self._put_off_until, now + retries)
            has_quorum = now >= self._put_off_until
        else:
            self._put_off_until = math.inf
        if has_quorum:
            why = "quorum"
        elif now >= self._train_deadline:
            why = "train_timeout"
        else:
            return None
        self.deadline = now + self._terms.exchange_timeout
        return DeadlineChange(self.deadline, why)

    def extension(self) -> float:
        """Seconds by which the deadline can be extended, once."""
        return self._terms.exchange_timeout * EXTENSION_SHARE

    def extend(self, now: float) -> DeadlineChange:
        """Extend the deadline, counted from now."""
        if self.extended or self.deadline is None:
            raise AssertionError("a deadline can be extended once, after it was set")
        self.extended = True
        self.deadline = now + self.extension()
        return DeadlineChange(self.deadline, "extension")

    def is_over(self, now: float) -> bool:
        """Whether the exchange deadline has passed."""
        return self.deadline is not None and now >= self.deadline

    def next_wakeup(self) -> float:
        """When to call ``advance`` and ``is_over`` again, because a deadline passes."""
        opens_at = min(self._train_deadline, self._put_off_until)
        return opens_at if self.deadline is None else self.deadline
