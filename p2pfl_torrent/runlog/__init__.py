"""Writes and reads run directories: a peer's logs, which other programs can read while it runs.

    events.jsonl                               every event, one per line
    samples.jsonl                              traffic, processor time and memory over time
    statistics.json                            the latest statistics
    topology_logs/connection_messages.jsonl    the events about members and edges
    bittorrent_logs/chunk_exchange.log         the exchange, as lines for grep
    metrics.json                               the reports of all rounds

Each line is written in one piece and not buffered, so that readers see it at once and a crash does
not lose it. ``docs/reference/events.md`` describes the format.
"""

from p2pfl_torrent.runlog.log_format import (
    CONNECTIONS,
    EVENTS,
    EXCHANGE,
    METRICS,
    SAMPLES,
    SCHEMA,
    STATISTICS,
    RunLogError,
    TransferTimer,
    decode_event,
    encode_event,
    encode_log_header,
    exchange_line,
)
from p2pfl_torrent.runlog.log_reader import (
    EventTail,
    LineTail,
    read_events,
    read_json,
    read_samples,
    read_statistics,
)
from p2pfl_torrent.runlog.log_writer import RunLogWriter
from p2pfl_torrent.runlog.recorder import Recorder
from p2pfl_torrent.runlog.resource_samples import Sample

__all__ = [
    "CONNECTIONS",
    "EVENTS",
    "EXCHANGE",
    "METRICS",
    "SAMPLES",
    "SCHEMA",
    "STATISTICS",
    "EventTail",
    "LineTail",
    "Recorder",
    "RunLogWriter",
    "RunLogError",
    "Sample",
    "TransferTimer",
    "decode_event",
    "encode_event",
    "exchange_line",
    "encode_log_header",
    "read_events",
    "read_json",
    "read_samples",
    "read_statistics",
]
