"""Shows the progress of a peer in this process, in a thread beside the training."""

import threading
from collections.abc import Callable, Iterable
from typing import Protocol

from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.user_events import PeerEvent
from p2pfl_torrent.runlog.view.display import Display

INTERVAL = 0.25  # seconds between two updates of a live view
PLAIN_INTERVAL = 1.0  # the same for printed lines; each update wakes two threads


class DrainableEvents(Protocol):
    """The part of ``Peer.events()`` that is used here."""

    def drain(self) -> Iterable[PeerEvent]:
        """Return the events since the last call, without waiting."""
        ...


class LiveView:
    """Updates a display from a peer's events and statistics, in a thread of its own.

    Args:
        snapshot: returns the peer's statistics, or None before there are any.
    """

    def __init__(
        self,
        display: Display,
        label: str,
        events: DrainableEvents,
        snapshot: Callable[[], PeerStatistics | None],
    ) -> None:
        self._display = display
        self._label = label
        self._events = events
        self._snapshot = snapshot
        self._stop = threading.Event()
        self._error: OSError | None = None
        self._thread = threading.Thread(target=self._run, name="view", daemon=True)

    def __enter__(self) -> LiveView:
        self._display.__enter__()
        self._thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        try:
            self._display.__exit__()
        except OSError as broken:
            self._error = self._error or broken
        if kind is None and self._error is not None:
            raise self._error

    def _run(self) -> None:
        try:
            while not self._stop.wait(INTERVAL if self._display.is_live else PLAIN_INTERVAL):
                self._update()
            self._update()
        except OSError as error:  # the terminal is gone; training goes on, and the end reports it
            self._error = error

    def _update(self) -> None:
        run = self._display.run
        for event in self._events.drain():
            lines = run.handle_event(self._label, event)
            if run.peers[self._label].shown_phase != "stopped":  # the command prints that error
                self._display.show_lines(lines)
        snapshot = self._snapshot() if self._display.is_live else None
        if snapshot is not None:
            run.update_statistics(self._label, snapshot)
        self._display.refresh()
