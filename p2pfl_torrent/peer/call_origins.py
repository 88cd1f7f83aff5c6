"""Finds the place in the user's program that calls ``Peer.sum``, which tells its sums apart."""

import hashlib
import inspect
from collections.abc import Iterator
from types import CodeType, FrameType

from p2pfl_torrent.core.errors import SumError, quoted
from p2pfl_torrent.core.parsing.user_input import is_printable_name
from p2pfl_torrent.core.value_sums.origins import (
    HASH_BYTES,
    MAX_CALL_NAME,
    MAX_LINES,
    Line,
    Origin,
    TrainerPhase,
)

# Their paths to one hook differ with their versions and settings.
_LIBRARIES = frozenset(
    {"p2pfl_torrent", "accelerate", "contextlib", "lightning", "torch", "transformers", "trio"}
)


class CallOrigins:
    """Describes the calls that a program makes on one peer.

    Attributes:
        trainer: set by a trainer's callback.
    """

    def __init__(self) -> None:
        self.trainer = TrainerPhase.NONE
        self._outer: set[CodeType] = set()

    def enter_block(self) -> None:
        """Record where the ``with`` block is. How the program has come there does not matter."""
        self._outer = {frame.f_code for frame in _user_frames()}

    def current(self, name: object) -> Origin:
        """Return the origin of the call that this thread makes; SumError if the name is invalid."""
        if not isinstance(name, str) or len(name) > MAX_CALL_NAME or not is_printable_name(name):
            raise SumError(
                f"{quoted(name)} cannot name a sum: use a text of up to {MAX_CALL_NAME} characters."
            )
        lines = []
        for frame in _user_frames():
            lines.append(_line(frame))
            if frame.f_code in self._outer or frame.f_code.co_name == "<module>":
                break
        return Origin(self.trainer, tuple(reversed(lines[-MAX_LINES:])), str.__str__(name))


def _user_frames() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None:
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _LIBRARIES:
            yield frame
        frame = frame.f_back


def _line(frame: FrameType) -> Line:
    """Return a frame's line. It does not depend on comments, or on constants such as paths."""
    code = frame.f_code
    lines = [line or 0 for _, _, line in code.co_lines()]
    numbers = {line: number for number, line in enumerate(sorted(set(lines)))}
    outline = repr((code.co_code, code.co_names, [numbers[line] for line in lines]))
    return hashlib.sha256(outline.encode()).digest()[:HASH_BYTES], numbers.get(frame.f_lineno, 0)
