"""Issues Python warnings in the user's thread, attributed to a line of the user's program."""

import inspect
import threading
import warnings
from collections import deque
from contextlib import suppress
from types import FrameType

from p2pfl_torrent.core.errors import P2PFLWarning
from p2pfl_torrent.core.lifecycle.final_handover import FINAL_MODEL
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.wording import short_id, with_names

_PACKAGE = __name__.partition(".")[0]
_SKIPPED = (_PACKAGE, "lightning", "transformers")  # Lightning hides the category of its warnings
_ABOUT_ROUNDS = ("In round", "The last round", "The best round")
_RESULT_TOPICS = (FINAL_MODEL, "changed ", "added")  # prefixes


def warn_user(message: str) -> None:
    """Issue a `P2PFLWarning`, attributed to the first caller in the user's program.

    By default, Python shows a text once for each line, so a later peer of the same process would be
    silent. This function deletes that record. Filters, such as ``once``, still apply.
    """
    frame, level = _first_caller()
    if frame is not None:
        shown = frame.f_globals.get("__warningregistry__", {})
        shown.pop((message, P2PFLWarning, frame.f_lineno), None)
    warnings.warn(message, P2PFLWarning, stacklevel=level)


def _first_caller() -> tuple[FrameType | None, int]:
    """Return the first frame of the user's program, and its ``stacklevel`` for the caller."""
    frame, level = inspect.currentframe(), 0
    while frame is not None and _is_skipped(frame):
        frame, level = frame.f_back, level + 1
    return frame, level


def _is_skipped(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] in _SKIPPED


class UserWarnings:
    """Collects warnings from any thread, one for each topic.

    They are not issued where they arise, because a filter may turn a warning into an exception,
    which would stop the network.

    Attributes:
        about_result: the warnings that the program's result may not be the swarm's model.
    """

    def __init__(self) -> None:
        self.about_result: list[str] = []
        self._topics: set[str] = set()
        self._pending: deque[str] = deque()
        self._lock = threading.Lock()
        self._last_call = _PACKAGE, 0, _PACKAGE  # the user's file, line and module

    def add(self, warning: WarningIssued, *, is_urgent: bool = False) -> bool:
        """Keep a warning until ``issue`` is called; return False if its topic is not new.

        Args:
            is_urgent: issue it in this thread, unless a filter turns it into an exception.
        """
        with self._lock:
            if warning.topic in self._topics:
                return False
            self._topics.add(warning.topic)
        message = warning.message
        if message.startswith(_ABOUT_ROUNDS):  # they name a site as the line of the round does
            message = with_names(message, short_id)
        if warning.topic.startswith(_RESULT_TOPICS):
            self.about_result.append(message)
        if is_urgent:
            # This thread's callers are libraries. The user's line is the one that now waits.
            file, line, module = self._last_call
            with suppress(P2PFLWarning):
                warnings.warn_explicit(message, P2PFLWarning, file, line, module)
                return True
        self._pending.append(message)
        return True

    def issue(self) -> None:
        """Issue the warnings since the last call. Call this in the user's thread."""
        if (frame := _first_caller()[0]) is not None:
            module = str(frame.f_globals.get("__name__"))
            self._last_call = frame.f_code.co_filename, frame.f_lineno, module
        while self._pending:
            warn_user(self._pending.popleft())
