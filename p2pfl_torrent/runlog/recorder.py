"""Writes a running peer's events and statistics to its run directory."""

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Protocol

from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.user_events import PeerEvent
from p2pfl_torrent.runlog.log_format import RunLogError
from p2pfl_torrent.runlog.log_writer import RunLogWriter
from p2pfl_torrent.runlog.resource_samples import Sampler

log = logging.getLogger(__name__)
log.addHandler(logging.NullHandler())  # else Python prints errors to stderr, into a live view

RECORD_INTERVAL = 0.25  # seconds between two writes; a live view is redrawn about as often
QUIET_INTERVAL = 1.0  # seconds between two writes after one without any event
PAUSE_FACTOR = 100  # wait at least this many times as long as the last statistics took
MAX_PAUSE = 5.0  # seconds between two statistics, on a slow machine or in a large swarm


class EventSource(Protocol):
    """The part of ``Peer.events()`` that recorders and exporters use."""

    def __iter__(self) -> Iterator[PeerEvent]: ...

    def end(self) -> None:
        """End the iteration after the events that are waiting."""

    @property
    def missed(self) -> int:
        """Number of events that were dropped because the queue was full."""
        ...

    def drain_timed(self) -> Iterable[tuple[float, PeerEvent]]:
        """Return the events since the last call with their times, without waiting."""
        ...


class Recorder:
    """Writes a peer's events and statistics to its run directory, in a thread of its own.

    Args:
        snapshot: returns the peer's statistics, or None before there are any; called every
            ``RECORD_INTERVAL`` seconds, and less often without events or if it is slow.
        gpu_memory: returns the value of ``Sample.gpu_memory``.
    """

    def __init__(
        self,
        run_dir: Path,
        events: EventSource,
        snapshot: Callable[[], PeerStatistics | None],
        gpu_memory: Callable[[], int | None] = lambda: None,
    ) -> None:
        self._log = RunLogWriter(run_dir)
        self._events = events
        self._snapshot = snapshot
        self._sampler = Sampler(gpu_memory)
        self._stop = threading.Event()
        self._error: OSError | None = None
        self._until_statistics = 0.0  # seconds
        self._unwritable = 0  # events that could not be encoded
        self._thread = threading.Thread(target=self._run, name="run-log", daemon=True)

    def start(self) -> None:
        """Start the thread; call ``stop`` at the end."""
        self._thread.start()

    def stop(self) -> None:
        """Write the remaining events and close the files.

        Raises:
            RunLogError: the last write failed.
        """
        self._stop.set()
        self._thread.join()
        try:
            self._log.close()
        except OSError as error:
            self._error = error
        if self._error is not None:
            raise RunLogError(
                f"The run directory could not be written ({self._error}), so its logs lack the "
                "last events. If its disk is full, free some space before the next run."
            )

    def _run(self) -> None:
        pause = RECORD_INTERVAL
        while not self._stop.wait(pause):
            self._until_statistics -= pause
            pause = RECORD_INTERVAL if self._try_to_record() else QUIET_INTERVAL
        self._try_to_record(last=True)

    def _try_to_record(self, *, last: bool = False) -> int:
        """Write new events and statistics, and return the number of events.

        A disk error does not stop the peer: ``RunLogWriter`` writes the events later.
        """
        self._error = None
        events = list(self._events.drain_timed())
        for t, event in events:
            try:
                self._log.write(event, t)
            except OSError as error:
                self._error = error
            except Exception:  # a bad event must not prevent logging the others
                self._unwritable += 1
                log.exception("An event could not be logged: %r", event)
        try:
            self._log.flush()
            if last or self._until_statistics <= 0:
                self._record(last=last)
        except OSError as error:
            self._error = error
        return len(events)

    def _record(self, *, last: bool) -> None:
        began = time.monotonic()
        snapshot = self._snapshot()
        if snapshot is not None:
            self._log.write_statistics(snapshot)
            missed = self._events.missed + self._unwritable
            sample = self._sampler.take(snapshot, missed, last=last)
            if sample is not None:
                self._log.write_sample(sample)
        self._until_statistics = min(MAX_PAUSE, PAUSE_FACTOR * (time.monotonic() - began))
