"""Describes where a call of ``sum`` comes from, so that two calls can be told apart."""

from enum import IntEnum
from typing import Annotated

import msgspec

MAX_CALL_NAME = 64  # characters
MAX_LINES = 8  # nested function calls that lead to a sum
HASH_BYTES = 16

Hash = Annotated[bytes, msgspec.Meta(max_length=HASH_BYTES)]
Line = tuple[Hash, Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]]
"""A hash of a function's instructions, and the number of a line within the function."""


class TrainerPhase(IntEnum):
    """The state of a trainer with a callback. Its hooks may still run after the last round."""

    NONE = 0
    RUNNING = 1
    ENDED = 2


class Origin(msgspec.Struct, frozen=True, array_like=True, order=True):
    """Where a call comes from. Within one program, a later call usually has a greater origin.

    Attributes:
        lines: those that lead from the peer's ``with`` block to the call, the outermost first.
        name: the argument of ``sum``; empty if there is none.
    """

    trainer: TrainerPhase = TrainerPhase.NONE
    lines: Annotated[tuple[Line, ...], msgspec.Meta(max_length=MAX_LINES)] = ()
    name: Annotated[str, msgspec.Meta(max_length=MAX_CALL_NAME)] = ""

    def excludes(self, other: Origin) -> bool:
        """Whether the two calls are certainly different, whichever programs have made them."""
        if self.name or other.name:
            return self.name != other.name
        return {self.trainer, other.trainer} == {TrainerPhase.RUNNING, TrainerPhase.ENDED}

    def differs_from(self, other: Origin) -> bool:
        """Whether the calls exclude each other, or are unnamed and on two lines of one function.

        Lines of different functions cannot be compared: sites may run different programs.
        """
        if self.name or self.excludes(other):
            return self.excludes(other)
        for own, theirs in zip(self.lines, other.lines, strict=False):
            if own != theirs:
                return own[0] == theirs[0]
        return False


class Fingerprint(msgspec.Struct, frozen=True, array_like=True):
    """Identifies one member's call in a sum. Only that member can compute the two hashes.

    Attributes:
        arguments: a keyed hash of the place and of the values that the member has passed.
        seal: a keyed hash of the place and the other attributes, so that a lead cannot change them.
    """

    origin: Origin = Origin()
    arguments: Hash = b""
    seal: Hash = b""
