"""Reads run directories, completely or while they grow."""

from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.runlog.history.traffic import Sample
from p2pfl_torrent.runlog.log_format import (
    EVENTS,
    SAMPLES,
    STATISTICS,
    LoggedEvent,
    NewerLogError,
    RunLogError,
    decode_event,
)
from p2pfl_torrent.system.files import read_file

MAX_LINE = 16 << 20  # bytes; enough for a round report with 50,000 owners
MAX_BATCH = 2000  # events that are returned at a time, since a log may be larger than memory

OnUnreadable = Callable[[RunLogError], object]
"""Called with the error of each line that cannot be read; the line is skipped."""

_SAMPLE = msgspec.json.Decoder(prepared(Sample))


def read_events(run_dir: Path, on_unreadable: OnUnreadable | None = None) -> Iterator[LoggedEvent]:
    """Yield the events of a run directory; the log may be larger than memory.

    Args:
        on_unreadable: see ``OnUnreadable``; without it an unreadable line raises an error.

    Raises:
        RunLogError: the file cannot be read or has a newer format, or a line is not an event; the
            text names the file and line.
    """
    for event in _read_lines(run_dir / EVENTS, decode_event, on_unreadable):
        if event is not None:
            yield event


def read_samples(run_dir: Path, on_unreadable: OnUnreadable | None = None) -> Iterator[Sample]:
    """Yield the samples of a run directory; arguments and errors as for ``read_events``."""

    def decode(line: bytes) -> Sample:
        try:
            return _SAMPLE.decode(line)
        except MALFORMED as error:
            raise RunLogError(
                f"This is not a sample ({error}): delete the line to read the others."
            ) from error

    yield from _read_lines(run_dir / SAMPLES, decode, on_unreadable)


def _read_lines[T](
    path: Path, decode: Callable[[bytes], T], on_unreadable: OnUnreadable | None
) -> Iterator[T]:
    """Yield the decoded lines of a file, except an incomplete last one; none if it is missing."""
    for number, line in LineTail(path).poll():
        try:
            decoded = decode(line)
        except RunLogError as error:
            named = type(error)(f"{path}, line {number}: {error}")
            if on_unreadable is None or isinstance(error, NewerLogError):
                raise named from error
            on_unreadable(named)
        else:
            yield decoded


def read_statistics(run_dir: Path) -> PeerStatistics | None:
    """Read a peer's latest statistics; None before there are any. Errors as for ``read_json``."""
    return read_json(run_dir / STATISTICS, PeerStatistics)


def read_json[T](path: Path, kind: type[T]) -> T | None:
    """Read a JSON file as an object of class ``kind``; None if the file does not exist.

    Raises:
        RunLogError: the file cannot be read or is not valid.
    """
    try:
        return msgspec.json.decode(read_file(path), type=prepared(kind))
    except FileNotFoundError:
        return None
    except (OSError, *MALFORMED) as error:
        raise RunLogError(f"{path} cannot be read: {error}.") from error


class LineTail:
    """Reads the new lines of a growing file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._offset = 0  # start of the first line that was not complete
        self._line = 0  # number of lines read

    def poll(self) -> Iterator[tuple[int, bytes]]:
        """Yield the lines completed since the last one that was yielded, with their numbers.

        Raises:
            RunLogError: the file cannot be read, or a line is too long.
        """
        try:
            with self.path.open("rb") as file:
                file.seek(self._offset)
                # An incomplete line is read again next time, as a restarting peer may remove it.
                while (line := file.readline(MAX_LINE)).endswith(b"\n"):
                    self._offset += len(line)
                    self._line += 1
                    yield self._line, line[:-1]
        except FileNotFoundError:
            return
        except OSError as error:
            raise RunLogError(f"{self.path} cannot be read: {error.strerror}.") from error
        if len(line) == MAX_LINE:
            raise RunLogError(f"{self.path} is not a log: line {self._line + 1} is too long.")


class EventTail:
    """Reads the new events of a growing ``events.jsonl``."""

    def __init__(self, run_dir: Path) -> None:
        self._tail = LineTail(run_dir / EVENTS)

    def poll(self) -> list[LoggedEvent]:
        """Return the next events, at most ``MAX_BATCH``; none if the file does not exist yet.

        Raises:
            RunLogError: a line is not an event; the text names the file and line.
        """
        found = []
        for number, line in self._tail.poll():
            try:
                event = decode_event(line)
            except RunLogError as error:
                raise RunLogError(f"{self._tail.path}, line {number}: {error}") from error
            if event is not None:
                found.append(event)
            if len(found) == MAX_BATCH:
                break
        return found
