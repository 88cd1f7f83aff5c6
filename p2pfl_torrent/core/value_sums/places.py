"""Names the place of a sum in the user's program, alike at all members and after a restart."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import IntEnum
from typing import Annotated

import msgspec

_Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]


class Stage(IntEnum):
    """Where the program is in its loop over the rounds."""

    BEFORE = 0  # the loop has not begun
    EXCHANGED = 1  # ``exchange`` has returned, and the loop has not gone on to the next round
    TRAINING = 2  # the loop has begun a round, and not called ``exchange`` yet
    AFTER = 3  # the loop has run out of rounds


class Place(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A place in the program. Later places are greater.

    Attributes:
        round: the next round to exchange; 0 before the loop, also at a peer that joins late.
        index: how many sums the swarm has made at this stage of this round.
    """

    round: _Count
    stage: Stage
    index: _Count = 0

    @property
    def stage_start(self) -> Place:
        """The first place of the same stage."""
        return Place(self.round, self.stage)

    @property
    def is_in_loop(self) -> bool:
        """Whether it is inside the loop, so that a restarted program may never come to it."""
        return self.stage in (Stage.EXCHANGED, Stage.TRAINING)


class Places:
    """Follows the user's program.

    Args:
        on_stage_end: called when the program leaves a stage, before ``next`` changes.

    Attributes:
        next: the place of the sum that is under way, or else of the next one.
        repeated_round: the last round to whose stages the program has come a second time.
    """

    def __init__(self, on_stage_end: Callable[[], None]) -> None:
        self.next = Place(0, Stage.BEFORE)
        self.repeated_round: int | None = None
        self._on_stage_end = on_stage_end
        self._first_round = 0
        self._is_exchanging = False

    def joined(self, round: int) -> None:
        """Record the round with which the loop will begin."""
        self._first_round = round

    def enter(self, round: int, stage: Stage) -> None:
        """Record that the program has come to a stage. If it is there already, it counts on."""
        if stage is Stage.EXCHANGED and self.next.stage_start == Place(round, Stage.TRAINING):
            self.repeated_round = round
        if Place(round, stage) != self.next.stage_start:
            self._on_stage_end()
            self.next = Place(round, stage)

    @contextmanager
    def exchanging(self) -> Iterator[None]:
        """Count the current stage as passed in the block, so that no sum waits for an exchange."""
        self._is_exchanging = True
        try:
            yield
        finally:
            self._is_exchanging = False

    def leave(self) -> None:
        """Record that the program makes no more sums."""
        self.enter(1 << 32, Stage.AFTER)

    def count_sum(self, place: Place) -> None:
        """Record that the sum at a place has ended."""
        self.next = max(self.next, Place(place.round, place.stage, place.index + 1))

    def has_passed(self, place: Place, skipped_to: int = 0) -> bool:
        """Whether the program will not make a sum at this place any more.

        Args:
            skipped_to: a later round that its current call of ``exchange`` takes part in.
        """
        if place.is_in_loop and place.round <= skipped_to:
            return True
        is_skipped = place.is_in_loop and place < Place(self._first_round, Stage.TRAINING)
        is_this_stage = place.stage_start == self.next.stage_start
        return place < self.next or is_skipped or (is_this_stage and self._is_exchanging)
