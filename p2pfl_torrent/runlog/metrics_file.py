"""Writes ``metrics.json``, to which each round adds its report without rewriting the others."""

import mmap
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.user_events import EdgeChanged, Joined, PeerEvent, RoundFinished
from p2pfl_torrent.runlog.log_format import EVENTS, METRICS, RunLogError, decode_event
from p2pfl_torrent.system.files import open_file, replace

_FINISHED = b'"event":"RoundFinished"'
_START = b'{\n  "rounds": ['


class _Stored(msgspec.Struct):
    rounds: list[msgspec.Raw] = []


class MetricsFile:
    """The ``metrics.json`` of a run directory, with the rounds from before a restart.

    The rounds come first in the file. New ones overwrite the keys after them, which then follow
    again, so the file is a whole JSON document after each write.

    Raises:
        RunLogError: the file is not a peer's.
    """

    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir / METRICS
        self._peer = ""
        self._swarm = ""
        self._edges = 0
        self._edge_seconds = 0.0
        self._unwritten = self._stored_rounds()
        self._unwritten.extend(_finished_since(run_dir / EVENTS, len(self._unwritten)))
        self._has_new_round = False
        self._rounds_end = 0  # the offset after the last round; 0 until this object has written
        self._closing = b""  # the bytes after that offset

    def handle_event(self, event: PeerEvent) -> None:
        """Note what an event adds to the file."""
        if isinstance(event, Joined):
            self._peer = event.peer
            self._swarm = event.swarm
        elif isinstance(event, EdgeChanged) and event.seconds is not None:
            self._edges += 1
            self._edge_seconds += event.seconds
        elif isinstance(event, RoundFinished):
            self._unwritten.append(_encode_round(event.report))
            self._has_new_round = True

    def flush(self) -> None:
        """Write the new rounds. After an OSError, the file is as before, and they are kept."""
        if not self._has_new_round:
            return
        if self._rounds_end and not self._is_as_written():
            logged = list(_finished_since(self._path.with_name(EVENTS), 0))
            self._unwritten = max(logged, self._unwritten, key=len)
            self._rounds_end = 0
        rounds = b"\n    " + b",\n    ".join(self._unwritten)
        rounds = (b"," if self._rounds_end else _START) + rounds
        closing = self._encode_closing()
        if self._rounds_end:
            self._replace_closing(rounds + closing)
        else:
            fresh = self._path.with_suffix(".new")
            fresh.write_bytes(rounds + closing)
            replace(fresh, self._path)
        self._rounds_end += len(rounds)
        self._closing = closing
        self._unwritten = []
        self._has_new_round = False

    def _is_as_written(self) -> bool:
        """Whether nobody has deleted or shortened the file, as a rotation of logs does."""
        size = self._rounds_end + len(self._closing)
        return self._path.exists() and self._path.stat().st_size == size

    def _replace_closing(self, data: bytes) -> None:
        with open_file(self._path, "r+") as file:
            file.seek(self._rounds_end)
            left = memoryview(data)
            try:
                while left:
                    left = left[file.write(left) :]
            except OSError:
                file.truncate(self._rounds_end + len(self._closing))
                file.seek(self._rounds_end)
                file.write(self._closing)
                raise

    def _encode_closing(self) -> bytes:
        summary = {
            "peer": self._peer,
            "swarm": self._swarm,
            "edges_opened": self._edges,
            "edge_seconds_mean": self._edge_seconds / self._edges if self._edges else None,
        }
        return b"\n  ]," + msgspec.json.format(msgspec.json.encode(summary)).removeprefix(b"{")

    def _stored_rounds(self) -> list[bytes]:
        """Return the file's rounds; none if a power cut has torn it, since the events have them."""
        try:
            stored = msgspec.json.decode(self._path.read_bytes(), type=prepared(_Stored))
        except FileNotFoundError:
            return []
        except MALFORMED as error:
            is_json = isinstance(error, msgspec.ValidationError)
            if not is_json and self._path.with_name(EVENTS).exists():
                return []
            raise RunLogError(
                f"{self._path} is not a peer's metrics: give another run directory."
            ) from error
        return [bytes(each) for each in stored.rounds]


def _encode_round(report: RoundReport) -> bytes:
    text = msgspec.json.format(msgspec.json.encode(round_metrics(report)))
    return text.replace(b"\n", b"\n    ")


def _finished_since(events: Path, count: int) -> Iterator[bytes]:
    """Yield the metrics of all rounds in a log except the first ``count``.

    A killed peer may not have written its last rounds to ``metrics.json``.
    """
    if not events.exists() or events.stat().st_size == 0:
        return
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
                        yield _encode_round(logged.event.report)
            at = data.find(_FINISHED, end)


def round_metrics(report: RoundReport) -> dict[str, Any]:
    """Return a round's entry in ``metrics.json``: its report without the list of owners."""
    kept: dict[str, Any] = msgspec.to_builtins(report)
    owners = kept.pop("owners")
    return {**kept, "updates": sum(1 for owner in owners if owner["weight"] > 0)}
