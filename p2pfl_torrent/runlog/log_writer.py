"""Writes the files of a run directory."""

import mmap
import os
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import IO

import msgspec

from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.user_events import (
    EdgeChanged,
    Joined,
    Left,
    MemberChanged,
    PeerDropped,
    PeerEvent,
    ReachabilityChanged,
)
from p2pfl_torrent.runlog.history.traffic import Sample
from p2pfl_torrent.runlog.log_format import (
    CONNECTIONS,
    EVENTS,
    EXCHANGE,
    SAMPLES,
    STATISTICS,
    RunLogError,
    TransferTimer,
    encode_event,
    encode_log_header,
    exchange_line,
)
from p2pfl_torrent.runlog.metrics_file import MetricsFile
from p2pfl_torrent.system.files import replace

_ABOUT_CONNECTIONS = (Joined, MemberChanged, EdgeChanged, ReachabilityChanged, PeerDropped, Left)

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
        self._transfers = TransferTimer()
        self._unwritten: deque[tuple[IO[bytes], bytes]] = deque(maxlen=MAX_WAITING)
        try:
            _remove_partial_line(run_dir / EVENTS)
            self._metrics = MetricsFile(run_dir)
            self._events = self._open(EVENTS)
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
        texts = [
            text for text in (exchange_line(event), self._transfers.handle_event(t, event)) if text
        ]
        if texts:
            stamp = datetime.fromtimestamp(t, UTC).isoformat(timespec="milliseconds")
            lines = "".join(f"{stamp} {text}\n" for text in texts)
            self._unwritten.append((self._exchange, lines.encode()))
        self._metrics.handle_event(event)
        self.flush()

    def flush(self) -> None:
        """Write the lines that could not be written before; OSError if that fails again."""
        while self._unwritten:
            file, lines = self._unwritten[0]
            _append(file, lines)
            self._unwritten.popleft()
        self._metrics.flush()

    def write_sample(self, sample: Sample) -> None:
        """Append a sample."""
        _append(self._samples, msgspec.json.encode(sample) + b"\n")

    def write_statistics(self, snapshot: PeerStatistics) -> None:
        """Replace the peer's statistics."""
        self._replace(STATISTICS, msgspec.json.encode(snapshot))

    def close(self) -> None:
        """Write ``metrics.json`` if it is not up to date, and close the files."""
        with self._stack:
            self._metrics.flush()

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
