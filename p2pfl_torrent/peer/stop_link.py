"""Lets a trainer that is asked to stop interrupt its peer, and announce whether it will return."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress

from p2pfl_torrent.core.errors import PeerStoppedError
from p2pfl_torrent.peer.site_parts import SiteCall, SiteParts, ask_first_rank, call_directly


class StopLink:
    """A schedule's means to stop its site before the last round. Not for users' programs.

    Every rank makes the same calls, and gets the same answers.

    Args:
        parts: None at ranks other than 0.
    """

    def __init__(self, parts: SiteParts | None, call: SiteCall = call_directly) -> None:
        self._parts = parts
        self._call = call

    def interrupted_by(self, is_stopping: Callable[[], bool]) -> AbstractContextManager[None]:
        """As ``NetworkThread.interrupted_by``. Calls then raise PeerStoppedError at every rank."""
        return (
            nullcontext() if self._parts is None else self._parts.thread.interrupted_by(is_stopping)
        )

    def is_interrupted(self) -> bool:
        """Whether ``interrupted_by`` has stopped the peer; False if a rank has failed."""
        with suppress(PeerStoppedError):
            return ask_first_rank(
                self._parts, self._call, "exchange", lambda parts: parts.thread.is_interrupted, bool
            )
        return False

    def set_away(self, *, is_away: bool) -> bool:
        """Choose whether the others wait for this site after it leaves; return rank 0's choice."""

        def choose(parts: SiteParts) -> bool:
            thread = parts.thread
            thread.is_away = is_away or thread.is_interrupted
            return thread.is_away

        return ask_first_rank(self._parts, self._call, "attach", choose, bool)
