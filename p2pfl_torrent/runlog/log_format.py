"""The format of a run directory: its file names, events as JSON, and ``chunk_exchange.log``."""

import math
from collections.abc import Mapping
from typing import Any, get_args

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.parsing.user_input import repair_texts
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import (
    AverageRejected,
    BlockRefused,
    ChunkReceived,
    DeadlineSet,
    ManifestSeen,
    PeerEvent,
    RoundClosed,
    RoundFinished,
    UpdateRefused,
)
from p2pfl_torrent.wording import printable

EVENTS = "events.jsonl"
SAMPLES = "samples.jsonl"
STATISTICS = "statistics.json"
CONNECTIONS = "topology_logs/connection_messages.jsonl"
EXCHANGE = "bittorrent_logs/chunk_exchange.log"
METRICS = "metrics.json"

SCHEMA = 1
"""Version of the format of ``events.jsonl``. It is raised if a field is removed or changes its
meaning, but not for new events and fields, which readers ignore."""

LOG_OPENED = "LogOpened"
"""Name of the event that a peer writes to its log at each start."""


class RunLogError(P2PFLError):
    """A run directory cannot be written or read; the text names the file."""


class NewerLogError(RunLogError):
    """A log has a newer format, which this version cannot read."""


class LoggedEvent(msgspec.Struct, frozen=True):
    """An event and its time, in seconds since 1970 by the clock of the peer's machine."""

    t: float
    event: PeerEvent


class _Head(msgspec.Struct):
    t: float
    event: str
    schema: int = SCHEMA


_HEAD = msgspec.json.Decoder(prepared(_Head))
_KINDS: Mapping[str, msgspec.json.Decoder[Any]] = {
    kind.__name__: msgspec.json.Decoder(prepared(kind)) for kind in get_args(PeerEvent)
}


def encode_log_header(t: float) -> bytes:
    """Encode the first line of a log, which names the version of the format."""
    return msgspec.json.encode({"t": round(t, 3), "event": LOG_OPENED, "schema": SCHEMA})


def encode_event(t: float, event: PeerEvent) -> bytes:
    """Encode an event as a line of ``events.jsonl``, without the line end."""
    fields = {"t": round(t, 3), "event": type(event).__name__, **msgspec.to_builtins(event)}
    try:
        return msgspec.json.encode(fields)
    except UnicodeEncodeError:  # a message names a path that the locale cannot decode
        return msgspec.json.encode(repair_texts(fields))


def decode_event(line: bytes) -> LoggedEvent | None:
    """Decode a line of ``events.jsonl``; None for a first line or an unknown kind of event.

    Raises:
        RunLogError: the line is not an event, or the log has a newer format.
    """
    try:
        head = _HEAD.decode(line)
        if head.event == RoundFinished.__name__:
            return LoggedEvent(head.t, _round_finished(line))
        kind = _KINDS.get(head.event)
        if kind is not None:
            return LoggedEvent(head.t, kind.decode(line))
    except MALFORMED as error:
        raise RunLogError(
            f"This is not an event ({error}): delete the line to read the others."
        ) from error
    if head.event == LOG_OPENED and head.schema > SCHEMA:
        raise NewerLogError(
            f"It was written by a newer version of p2pfl-torrent (format {head.schema}, this one "
            f"reads {SCHEMA}): update this one."
        )
    return None


def _round_finished(line: bytes) -> RoundFinished:
    """Decode a finished round; null in its metrics stands for NaN, which JSON does not have.

    Control characters in their names are escaped, since views and reports show the names.
    """
    fields = msgspec.json.decode(line)
    report = fields.get("report")
    for key in ("metrics", "shared_metrics", "scores_before", "scores_after"):
        if isinstance(report, dict) and isinstance(values := report.get(key), dict):
            report[key] = {
                printable(name): math.nan if value is None else value
                for name, value in values.items()
            }
    return msgspec.convert(fields, prepared(RoundFinished))


class TransferTimer:
    """Measures how long each update takes from its manifest to its last chunk."""

    def __init__(self) -> None:
        self._open: dict[tuple[PeerId, int], tuple[float, int, int]] = {}

    def handle_event(self, t: float, event: PeerEvent) -> str | None:
        """Process an event; return a line for ``chunk_exchange.log`` if it completes an update."""
        if isinstance(event, ManifestSeen):
            size = event.payload_bytes
            self._open.setdefault((event.owner, event.round), (t, size, size))
        elif isinstance(event, RoundFinished):  # updates of earlier rounds are no longer requested
            over = [key for key in self._open if key[1] < event.report.round]
            for key in over:
                del self._open[key]
        elif isinstance(event, ChunkReceived) and (event.owner, event.round) in self._open:
            began, size, missing = self._open.pop((event.owner, event.round))
            if missing > event.size:
                self._open[event.owner, event.round] = (began, size, missing - event.size)
                return None
            seconds = max(t - began, 0.001)
            return (
                f"whole round={event.round} owner={event.owner} bytes={size} "
                f"seconds={seconds:.3f} mb_per_s={size / 1e6 / seconds:.3g}"
            )
        return None


def exchange_line(event: PeerEvent) -> str | None:
    """Return an event's line for ``chunk_exchange.log``: a word, then ``name=value`` pairs.

    None for events that do not belong there.
    """
    if isinstance(event, ManifestSeen):
        return (
            f"manifest round={event.round} owner={event.owner} samples={event.num_samples} "
            f"bytes={event.payload_bytes} via={event.via}"
        )
    if isinstance(event, ChunkReceived):
        return (
            f"chunk round={event.round} owner={event.owner} chunk={event.chunk} bytes={event.size} "
            f"rank={event.rank} from={event.source}"
        )
    if isinstance(event, BlockRefused):
        return (
            f"refused round={event.round} owner={event.owner} chunk={event.chunk} "
            f"block={event.block} from={event.sender}"
        )
    if isinstance(event, UpdateRefused):
        return (
            f"unusable round={event.round} owner={event.owner} chunks={event.chunks} "
            f"reason={event.reason!r}"
        )
    if isinstance(event, AverageRejected):
        return (
            f"outvoted round={event.round} member={event.member} chunks={event.chunks} "
            f"reason={event.reason!r}"
        )
    if isinstance(event, DeadlineSet):
        return f"deadline round={event.round} in={event.in_seconds:.1f}s why={event.why}"
    if isinstance(event, RoundClosed):
        return (
            f"closed round={event.round} by={event.closed_by} completeness={event.completeness:.3f}"
        )
    if isinstance(event, RoundFinished):
        report = event.report
        return (
            f"finished round={report.round} by={report.closed_by} "
            f"completeness={report.completeness:.3f} viable={'yes' if report.viable else 'no'} "
            f"untouched={report.untouched} bytes={report.bytes_payload} "
            f"duplicate={report.bytes_duplicate} uploaded={report.bytes_uploaded} "
            f"seconds={report.seconds:.3f} model={report.model_hash[:16]} "
            f"counted={len(report.counted)} expected={report.expected}"
        )
    return None
