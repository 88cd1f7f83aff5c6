"""Prints what went wrong as the program's last line, for ``show_progress``."""

import atexit
import os
import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from types import TracebackType

from p2pfl_torrent.core.errors import LocalProtocolError, P2PFLError
from p2pfl_torrent.wording import printable

_farewell: list[str] = []
_PRINTED = "_p2pfl_is_printed"  # an attribute of an error that has got its line


@dataclass(frozen=True, slots=True)
class _BriefErrors:
    """A ``sys.excepthook`` that leaves bugs and the program's own errors to the previous hook."""

    previous: Callable[[type[BaseException], BaseException, TracebackType | None], object]

    def __call__(
        self, kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        if isinstance(error, P2PFLError) and not isinstance(error, LocalProtocolError):
            _print_line(str(error).split())
            setattr(error, _PRINTED, True)
        elif isinstance(error, KeyboardInterrupt) and _is_in_this_package(trace):
            print("p2pfl-torrent: Stopped by Ctrl-C.", file=sys.stderr)
        else:
            self.previous(kind, error, trace)


def _is_in_this_package(trace: TracebackType | None) -> bool:
    modules = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(trace))
    return any(str(module).startswith("p2pfl_torrent.peer.") for module in modules)


def uncaught_error() -> BaseException | None:
    """Return the error that has ended the program, or a notebook's cell."""
    return getattr(sys, "last_value", None)


def note_farewell(sentences: str) -> None:
    """Keep for the last line what the program's latest peer has announced when it left."""
    _farewell[:] = [sentences] if sentences else []


def repeat_at_exit(warnings: Sequence[str]) -> None:
    """Print what the list holds when the program ends, because many programs hide warnings."""
    process = os.getpid()

    @atexit.register
    def repeat() -> None:
        if process == os.getpid() and (sentences := _last_sentences(warnings)):
            with suppress(OSError, ValueError):
                sys.stdout.flush()  # in a shared log, its buffer would follow this line
            _print_line(sentences)
        _farewell.clear()


def _last_sentences(warnings: Sequence[str]) -> list[str]:
    """Return the last line. It names an error, since launchers show it as a failure's cause."""
    error = uncaught_error()
    if error is None:
        return [*warnings, *_farewell]
    if isinstance(error, KeyboardInterrupt):
        return _farewell
    # Only Python sets this. After an error, `run` and the testnet decide what the others do.
    if not (_farewell and hasattr(sys, "last_traceback")):
        return []
    if hasattr(error, _PRINTED):
        return [f"The {type(error).__name__} above has ended the program.", *_farewell]
    text = str(error).strip().partition("\n")[0]
    return [f"{type(error).__name__}: {text}".rstrip(":. ") + ".", *_farewell]


def _print_line(sentences: Sequence[str]) -> None:
    print(f"p2pfl-torrent: {printable(' '.join(sentences))}", file=sys.stderr)


def print_errors_briefly() -> None:
    """Leave out the traceback of a `P2PFLError` that ends the program, except with ``-X dev``."""
    if not sys.flags.dev_mode and not isinstance(sys.excepthook, _BriefErrors):
        sys.excepthook = _BriefErrors(sys.excepthook)
