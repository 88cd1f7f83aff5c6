"""Writes the files of a run directory."""

from __future__ import annotations

import mmap
import os
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import datetime, timezone
from pathlib import Path
from typing import IO, Any

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.user_events import (
    EdgeChanged,
    Joined,
    Left,
    MemberChanged,
    PeerDropped,
    PeerEvent,
    ReachabilityChanged,
    RoundFinished,
)
from p2pfl_torrent.runlog.log_format import (
    CONNECTIONS,
    EVENTS,
    EXCHANGE,
    METRICS,
    SAMPLES,
    STATISTICS,
    RunLogError,
    TransferTimer,
    decode_event,
    encode_event,
    encode_log_header,
    exchange_line,
)
from p2pfl_torrent.runlog.resource_samples import Sample
from p2pfl_torrent.system.files import replace

_ABOUT_CONNECTIONS = (Joined, MemberChanged, EdgeChanged, ReachabilityChanged, PeerDropped, Left)
_FINISHED = b'"event":"RoundFinished"'

METRICS_RATE = 100_000  # average bytes/s for metrics.json, which is rewritten and always longer
MAX_WAITING = 100_000  # lines to keep while the disk is full (about 30 MB); then drop the oldest


class RunLogWriter:
    """Writes a run directory; appends to the files of an existing one.

    If the disk is full, lines are kept and written by a later call or by ``flush``.

    Args:
        clock: returns the time in seconds since 1970.

    Raises:
        RunLogError: the directory cannot be created or written.
    """

    def __init__(self, run_dir: Path, clock: Callable[[], float] = time.time) -> None:
        self._dir = run_dir
        self._clock = clock
        self._stack = ExitStack()
        self._peer = self._swarm = ""
        self._transfers = TransferTimer()
        self._edge_seconds: list[float] = []
        self._rounds: list[dict[str, Any]] = []
        self._unwritten: deque[tuple[IO[bytes], bytes]] = deque(maxlen=MAX_WAITING)
        self._metrics_are_old = False
        self._metrics_due = 0.0  # time of the next write, by the monotonic clock
        try:
            self._load_metrics()
            self._events = self._open(EVENTS)
            self._rounds += _finished_since(run_dir / EVENTS, len(self._rounds))
            self._connections = self._open(CONNECTIONS)
            self._exchange = self._open(EXCHANGE)
            self._samples = self._open(SAMPLES)
            self._events.write(encode_log_header(clock()) + b"\n")
        except OSError as error:
            self._stack.close()
            raise RunLogError(
                f"The run directory {run_dir} cannot be written: {error.strerror}; give another."
            ) from error

    def __enter__(self) -> RunLogWriter:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def write(self, event: PeerEvent, t: float | None = None) -> None:
        """Write an event to each log that it belongs to.

        Args:
            t: time of the event; by default now.

        Raises:
            OSError: the disk is full or fails; the event is kept and written later.
        """
        t = self._clock() if t is None else t
        line = encode_event(t, event) + b"\n"
        self._unwritten.append((self._events, line))
        if isinstance(event, _ABOUT_CONNECTIONS):
            self._unwritten.append((self._connections, line))
            self._record_connection(event)
        texts = [
            text for text in (exchange_line(event), self._transfers.handle_event(t, event)) if text
        ]
        if texts:
            stamp = datetime.fromtimestamp(t, timezone.utc).isoformat(timespec="milliseconds")
            lines = "".join(f"{stamp} {text}\n" for text in texts)
            self._unwritten.append((self._exchange, lines.encode()))
        if isinstance(event, RoundFinished):
            self._rounds.append(round_metrics(event.report))
            self._metrics_are_old = True
        self.flush()

    def flush(self) -> None:
        """Write the lines that could not be written before; OSError if that fails again."""
        while self._unwritten:
            file, lines = self._unwritten[0]
            _append(file, lines)
            self._unwritten.popleft()
        if self._metrics_are_old and time.monotonic() >= self._metrics_due:
            self._write_metrics()

    def write_sample(self, sample: Sample) -> None:
        """Append a sample."""
        _append(self._samples, msgspec.json.encode(sample) + b"\n")

    def write_statistics(self, snapshot: PeerStatistics) -> None:
        """Replace the peer's statistics."""
        self._replace(STATISTICS, msgspec.json.encode(snapshot))

    def close(self) -> None:
        """Write ``metrics.json`` if it is not up to date, and close the files."""
        with self._stack:
            if self._metrics_are_old:
                self._write_metrics()

    def _open(self, name: str) -> IO[bytes]:
        path = self._dir / name
        path.parent.mkdir(parents=True, exist_ok=True)
        _remove_partial_line(path)
        return self._stack.enter_context(path.open("ab", buffering=0))

    def _replace(self, name: str, data: bytes) -> None:
        """Replace a file in one step, so that readers never see a part of it."""
        path = self._dir / name
        fresh = path.with_suffix(".new")
        fresh.write_bytes(data)
        replace(fresh, path)

    def _record_connection(self, event: PeerEvent) -> None:
        if isinstance(event, Joined):
            self._peer, self._swarm = event.peer, event.swarm
        elif isinstance(event, EdgeChanged) and event.seconds is not None:
            self._edge_seconds.append(event.seconds)

    def _write_metrics(self) -> None:
        seconds = self._edge_seconds
        metrics = {
            "peer": self._peer,
            "swarm": self._swarm,
            "edges_opened": len(seconds),
            "edge_seconds_mean": sum(seconds) / len(seconds) if seconds else None,
            "rounds": self._rounds,
        }
        data = msgspec.json.format(msgspec.json.encode(metrics))
        self._replace(METRICS, data)
        self._metrics_due = time.monotonic() + len(data) / METRICS_RATE
        self._metrics_are_old = False

    def _load_metrics(self) -> None:
        """Load the rounds that were finished before a restart."""
        try:
            before = msgspec.json.decode(
                (self._dir / METRICS).read_bytes(), type=prepared(dict[str, Any])
            )
            self._rounds = msgspec.convert(before.get("rounds", []), prepared(list[dict[str, Any]]))
        except FileNotFoundError:
            pass
        except MALFORMED as error:
            raise RunLogError(
                f"{self._dir / METRICS} is not a peer's metrics: give another run directory."
            ) from error


def _append(file: IO[bytes], lines: bytes) -> None:
    """Append all lines or, if that fails, none of them and raise OSError."""
    end, left = os.fstat(file.fileno()).st_size, memoryview(lines)
    try:
        while left:
            left = left[file.write(left) :]
    except OSError:
        os.truncate(file.fileno(), end)
        raise


def _remove_partial_line(path: Path) -> None:
    """Remove an incomplete last line, which a crash can leave, so that the log stays readable."""
    if not path.exists() or path.stat().st_size == 0:
        return
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        whole = data.rfind(b"\n") + 1
    os.truncate(path, whole)


def _finished_since(events: Path, count: int) -> list[dict[str, Any]]:
    """Return the metrics of all rounds in a log except the first ``count``.

    A killed peer may not have written its last rounds to ``metrics.json``.
    """
    found: list[dict[str, Any]] = []
    if events.stat().st_size == 0:
        return found
    with events.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        at = data.find(_FINISHED)
        while at >= 0:
            end = data.find(b"\n", at)
            if count > 0:
                count -= 1
            else:
                with suppress(RunLogError):  # skip a damaged line
                    logged = decode_event(data[data.rfind(b"\n", 0, at) + 1 : end])
                    if logged is not None and isinstance(logged.event, RoundFinished):
                        found.append(round_metrics(logged.event.report))
            at = data.find(_FINISHED, end)
    return found


def round_metrics(report: RoundReport) -> dict[str, Any]:
    """Return a round's entry in ``metrics.json``: its report without the list of owners."""
    kept: dict[str, Any] = msgspec.to_builtins(report)
    owners = kept.pop("owners")
    return {**kept, "updates": sum(1 for owner in owners if owner["weight"] > 0)}
