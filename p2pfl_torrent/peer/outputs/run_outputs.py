"""Writes a peer's run directory, and exports its metrics to Prometheus and TensorBoard."""

import threading
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Protocol

import trio

from p2pfl_torrent.config.config_schema import MetricsSection
from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.user_events import PeerEvent
from p2pfl_torrent.learning.torch_installation import reserved_gpu_memory
from p2pfl_torrent.peer.outputs.event_logging import log
from p2pfl_torrent.runlog import RunLogError
from p2pfl_torrent.runlog.recorder import EventSource, Recorder

Snapshot = Callable[[], PeerStatistics | None]
"""Returns a peer's statistics; None if there are none."""


class EventFeed(Protocol):
    """Delivers a peer's events."""

    def subscribe(self) -> EventSource:
        """Subscribe to all events from now on."""


@asynccontextmanager
async def record_run(run_dir: str, feed: EventFeed, snapshot: Snapshot) -> AsyncIterator[None]:
    """Write the logs of this peer to ``run_dir`` while the block runs; nothing if it is empty.

    Args:
        snapshot: called in trio's thread.

    Raises:
        RunLogError: on entering, if the directory cannot be written. At the end, if some lines
            could not be written and the block itself raised no error.
    """
    if not run_dir:
        yield
        return
    recorder = Recorder(
        Path(run_dir), feed.subscribe(), _from_any_thread(snapshot), reserved_gpu_memory
    )
    recorder.start()
    succeeded = False
    try:
        yield
        succeeded = True
    finally:
        # In a worker thread: the recorder takes its last snapshot from this one.
        with trio.CancelScope(shield=True):
            try:
                await trio.to_thread.run_sync(recorder.stop)
            except RunLogError:
                if succeeded:
                    raise


class MetricsExporter(Protocol):
    """Receives each event, in a thread of its own."""

    def handle_event(self, event: PeerEvent) -> None:
        """Process one event."""
        ...


@asynccontextmanager
async def export_metrics(
    section: MetricsSection, feed: EventFeed, snapshot: Snapshot
) -> AsyncIterator[None]:
    """Export metrics inside the block, to what the configuration names; by default nowhere.

    Args:
        snapshot: called in trio's thread.

    Raises:
        P2PFLError: on entering, if an exporter cannot start. The message says what to do.
    """
    exporters: list[MetricsExporter] = []
    with ExitStack() as stack:
        if section.prometheus_port:
            from p2pfl_torrent.metrics import PrometheusEndpoint

            endpoint = PrometheusEndpoint(
                section.prometheus_host, section.prometheus_port, _from_any_thread(snapshot)
            )
            stack.callback(endpoint.close)
            exporters.append(endpoint)
        if section.tensorboard_dir:
            from p2pfl_torrent.learning.tensorboard import TensorBoardWriter

            curves = TensorBoardWriter(Path(section.tensorboard_dir))
            stack.callback(curves.close)
            exporters.append(curves)
        closing = stack.pop_all()
    if not exporters:
        yield
        return
    events = feed.subscribe()
    thread = threading.Thread(
        target=_export_events, args=(events, exporters), name="metrics", daemon=True
    )
    thread.start()

    def stop() -> None:
        events.end()
        thread.join()
        closing.close()

    try:
        yield
    finally:
        # In a worker thread: an endpoint may be waiting for a snapshot from this one.
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(stop)


def _export_events(events: EventSource, exporters: Sequence[MetricsExporter]) -> None:
    for event in events:
        for exporter in exporters:
            try:
                exporter.handle_event(event)
            except Exception:  # noqa: BLE001 - one bad event must not end the export
                log.exception("An event could not be exported: %r", event)


def _from_any_thread(snapshot: Snapshot) -> Snapshot:
    """Make ``snapshot`` callable from other threads. Call this in trio's thread.

    The result returns None once trio has ended.
    """
    token = trio.lowlevel.current_trio_token()

    def take_snapshot() -> PeerStatistics | None:
        try:
            return trio.from_thread.run_sync(snapshot, trio_token=token)
        except trio.RunFinishedError:
            return None

    return take_snapshot
