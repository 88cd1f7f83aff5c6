"""Writes the run directory of a virtual peer, without a thread that wakes four times a second."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from p2pfl_torrent.core.user_events import RoundStarted, TrainingProgress
from p2pfl_torrent.learning.torch_installation import reserved_gpu_memory
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.peer.outputs.run_outputs import Snapshot
from p2pfl_torrent.runlog import RunLogWriter
from p2pfl_torrent.runlog.resource_samples import SAMPLE_INTERVAL, Sampler
from testnet.virtual.node.processor import Processor
from testnet.virtual.node.system_calls import EPOCH
from testnet.virtual.node.trio_run import current_run

LONGEST_PAUSE = 16.0  # seconds between two statistics while nothing happens
UNSAMPLED_SHARE = 0.01  # of its bytes, which a peer's samples may lack when it is killed


class _Recorder:
    def __init__(
        self,
        log: RunLogWriter,
        feed: EventFeed,
        snapshot: Snapshot,
        processor: Processor,
        *,
        will_be_killed: bool,
    ) -> None:
        self._log = log
        self._events = feed.subscribe()
        self._snapshot = snapshot
        self._sampler = Sampler(reserved_gpu_memory)
        self._clock = current_run().current_time
        self._written_at = self._clock()
        self._pause = SAMPLE_INTERVAL
        self._traffic = 0
        self._processor = processor
        self._will_be_killed = will_be_killed
        self._sampled_bytes = 0
        self._round = 0
        self._has_trained = False
        self._began_before = processor.round_began  # with an earlier peer of this program

    def record(self) -> None:
        """Write the new events, and the statistics if they are due."""
        self._write_events()
        message_bytes = self._processor.message_bytes
        if self._will_be_killed and message_bytes > (1 + UNSAMPLED_SHARE) * self._sampled_bytes:
            self._sampled_bytes = message_bytes
            self._write_statistics(last=True)
        elif self._clock() >= self._written_at + self._pause:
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
                    self._round = event.round
        self._write_first_training()

    def _write_first_training(self) -> None:
        """Log when the program begins to train. Round 1 has started earlier, while it joined."""
        began = self._processor.round_began
        if self._round == 1 and not self._has_trained and began > self._began_before:
            self._has_trained = True
            self._log.write(TrainingProgress(1, 0, 1, None), EPOCH + began)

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
async def record_run(
    run_dir: str, feed: EventFeed, snapshot: Snapshot, *, processor: Processor, will_be_killed: bool
) -> AsyncIterator[None]:
    """As the peer's ``record_run``. It writes whenever the peer is about to wait."""
    if not run_dir:
        yield
        return
    await trio.lowlevel.checkpoint()
    before_sleep = current_run().before_sleep
    with RunLogWriter(Path(run_dir)) as log:
        recorder = _Recorder(log, feed, snapshot, processor, will_be_killed=will_be_killed)
        before_sleep.append(recorder.record)
        try:
            yield
        finally:
            before_sleep.remove(recorder.record)
            recorder.finish()
