"""Ends the calls of a program whose peer is left with too few members to go on."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import trio

from p2pfl_torrent.core.errors import PeerStoppedError
from p2pfl_torrent.core.exchange.exchange_events import Tick
from p2pfl_torrent.core.lifecycle.ending import Ending
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.lifecycle.stranding import until_stranded
from p2pfl_torrent.peer.outputs.departures import describe_open_round


class StrandingWatch:
    """Cancels an exchange or a sum once this peer is stranded.

    Args:
        is_in_background: returns whether an exchange is under way beside the training.

    Attributes:
        has_schedule: whether a schedule drives the rounds, which ends them rather than train alone.
        ending: why the last exchange has ended the rounds and left one open; otherwise None.
    """

    def __init__(
        self, life: Lifecycle, nursery: trio.Nursery, is_in_background: Callable[[], bool]
    ) -> None:
        self._life = life
        self._nursery = nursery
        self._is_in_background = is_in_background
        self._background = trio.CancelScope()  # of the latest exchange with overlap
        self.has_schedule = False
        self.ending: Ending | None = None

    @contextmanager
    def watching(self, *, is_leaving: bool = False) -> Iterator[trio.CancelScope]:
        """Cancel the block, and set ``ending``, if this peer is stranded meanwhile.

        Args:
            is_leaving: whether the program's loop has ended, so that no schedule has steps to lose.
        """
        ends_if_alone = self.has_schedule and not is_leaving
        scope = trio.CancelScope()
        watcher = trio.CancelScope()

        async def watch() -> None:
            with watcher:
                self.ending = await until_stranded(self._life, repeats_rounds=not ends_if_alone)
                scope.cancel()
                self._background.cancel()

        self._life.pace.set_ends_if_alone(ends_if_alone)
        self._set_unattended(False)
        self._nursery.start_soon(watch)
        try:
            with scope:
                yield scope
        finally:
            watcher.cancel()
            self._set_unattended(True)

    def _set_unattended(self, is_unattended: bool) -> None:
        if self._is_in_background():
            self._life.pace.set_unattended(is_unattended, trio.current_time())
            self._life.runtime.feed(Tick())

    def start_in_background(
        self, function: Callable[[], Awaitable[None]]
    ) -> Callable[[], Awaitable[None]]:
        """Start an exchange that stranding cancels; return a function that waits for its end."""
        ended = trio.Event()
        scope = self._background = trio.CancelScope()

        async def run() -> None:
            try:
                with scope:
                    await function()
            finally:
                ended.set()

        self._nursery.start_soon(run)
        return ended.wait

    @contextmanager
    def summing(self) -> Iterator[None]:
        """Mark a call of ``sum``, in which a site can strand if its last round is still open.

        Raises:
            PeerStoppedError: it has stranded. The program must not train on with its own values.
        """
        if not (self.has_schedule and self._is_in_background()):
            yield
            return
        with self.watching() as scope:
            yield
        if scope.cancelled_caught and self.ending is not None:
            raise PeerStoppedError(
                describe_open_round(self.ending, self._life.round, self._life.total)
            )
