"""Writes the run directory of a virtual peer, without a thread that wakes four times a second."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from p2pfl_torrent.core.user_events import RoundStarted
from p2pfl_torrent.learning.torch_installation import reserved_gpu_memory
from p2pfl_torrent.peer.event_feed import EventFeed
from p2pfl_torrent.peer.outputs.run_outputs import Snapshot
from p2pfl_torrent.runlog import RunLogWriter
from p2pfl_torrent.runlog.resource_samples import SAMPLE_INTERVAL, Sampler
from testnet.virtual.node.trio_run import current_run

LONGEST_PAUSE = 16.0  # seconds between two statistics while nothing happens


class _Recorder:
    def __init__(self, log: RunLogWriter, feed: EventFeed, snapshot: Snapshot) -> None:
        self._log = log
        self._events = feed.subscribe()
        self._snapshot = snapshot
        self._sampler = Sampler(reserved_gpu_memory)
        self._clock = current_run().current_time
        self._written_at = self._clock()
        self._pause = SAMPLE_INTERVAL
        self._traffic = 0

    def record(self) -> None:
        """Write the new events, and the statistics if they are due."""
        self._write_events()
        if self._clock() >= self._written_at + self._pause:
            self._write_statistics(last=False)

    def finish(self) -> None:
        """Write all that is left."""
        self._write_events()
        self._write_statistics(last=True)

    def _write_events(self) -> None:
        if self._events.has_events:
            self._pause = SAMPLE_INTERVAL
            for t, event in self._events.drain_timed():
                self._log.write(event, t)
                if isinstance(event, RoundStarted):  # so that reports know each round's bytes
                    self._pause = 0.0

    def _write_statistics(self, *, last: bool) -> None:
        self._written_at = self._clock()
        self._log.flush()
        if (snapshot := self._snapshot()) is None:
            return
        traffic = snapshot.bytes_down + snapshot.bytes_up
        is_idle = traffic == self._traffic
        self._traffic = traffic
        longer = min(LONGEST_PAUSE, 2 * max(SAMPLE_INTERVAL, self._pause))
        self._pause = longer if is_idle else SAMPLE_INTERVAL
        self._log.write_statistics(snapshot)
        if (sample := self._sampler.take(snapshot, self._events.missed, last=last)) is not None:
            self._log.write_sample(sample)


@asynccontextmanager
async def record_run(run_dir: str, feed: EventFeed, snapshot: Snapshot) -> AsyncIterator[None]:
    """As the peer's ``record_run``. It writes whenever the peer is about to wait."""
    if not run_dir:
        yield
        return
    await trio.lowlevel.checkpoint()
    before_sleep = current_run().before_sleep
    with RunLogWriter(Path(run_dir)) as log:
        recorder = _Recorder(log, feed, snapshot)
        before_sleep.append(recorder.record)
        try:
            yield
        finally:
            before_sleep.remove(recorder.record)
            recorder.finish()
