"""The messages with which two members find and send what one of their records lacks.

They compare digests of spans of rounds, and divide those that differ, so a long run that both know
costs a few bytes. Within a round, they send only the signatures that the other lacks.
"""

from collections.abc import Sequence, Set
from itertools import pairwise
from typing import Annotated

import msgspec

from p2pfl_torrent.core.decoding import decode_remote, prepared
from p2pfl_torrent.core.record.entries import SignedEntry
from p2pfl_torrent.core.record.record import DIGEST_BYTES, MARK_BYTES, Record

PROTOCOL_ID = "/p2pfl-torrent/record/1.0.0"
MAX_MESSAGE = 1 << 20  # bytes
MAX_SPANS = 256  # in a message
FULL = 3 << 18  # bytes of entries after which a message takes no more; the largest has 220 kB
PARTS = 16  # into which a span is divided
RECENT_ROUNDS = 4  # which are compared one by one at once, since they differ most often
MAX_MARKS = 1 << 14  # bytes in a message; further spans have none
NO_ENTRIES = bytes(DIGEST_BYTES)

_Round = Annotated[int, msgspec.Meta(ge=1, le=1 << 33)]


class Span(msgspec.Struct, frozen=True, array_like=True):
    """The digest of the sender's signatures from round ``start`` up to, but without, ``stop``.

    Attributes:
        marks: ``Record.marks`` of a single round, joined.
    """

    start: _Round
    stop: _Round
    digest: Annotated[bytes, msgspec.Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]
    marks: Annotated[bytes, msgspec.Meta(max_length=MAX_MARKS)] = b""


class Sync(msgspec.Struct, frozen=True, array_like=True):
    """A request or a response: entries to merge, and then spans to compare, in order."""

    entries: tuple[SignedEntry, ...]
    spans: Annotated[tuple[Span, ...], msgspec.Meta(max_length=MAX_SPANS)]

    def __post_init__(self) -> None:
        bounds = [bound for span in self.spans for bound in (span.start, span.stop)]
        if bounds != sorted(bounds):
            raise ValueError("spans that overlap")


_decoder = msgspec.msgpack.Decoder(prepared(Sync))


def decode_sync(data: bytes) -> Sync:
    """Decode a message; RemoteProtocolError if it is malformed."""
    return decode_remote(_decoder.decode, data, "message about the record")


def _span(record: Record, start: int, stop: int) -> Span:
    return Span(start, stop, record.digest(start, stop))


def first_request(record: Record, last_round: int) -> Sync:
    """Return the request that compares all rounds up to this one."""
    bounds = sorted({1, *range(max(1, last_round + 1 - RECENT_ROUNDS), last_round + 2)})
    return Sync((), _with_marks([_span(record, *each) for each in pairwise(bounds)], record))


def reply_to(message: Sync, record: Record) -> Sync:
    """Return the next message, after the entries of this one were merged. It may be empty."""
    received = {signed.entry.round for signed in message.entries}
    spans: list[Span] = []
    known: dict[int, Set[bytes]] = {}  # for each round to send, the marks that the other has
    for theirs in message.spans:
        own = _span(record, theirs.start, theirs.stop)
        width = theirs.stop - theirs.start
        if own.digest == theirs.digest:
            continue
        if theirs.digest == NO_ENTRIES:
            known |= dict.fromkeys(record.rounds(own.start, own.stop), frozenset())
        elif width == 1 or own.digest == NO_ENTRIES:
            own_marks = record.marks(own.start)
            marks = known[own.start] = _usable_marks(theirs, own_marks)
            may_lack_some = not marks or not marks <= own_marks
            if may_lack_some and own.start not in received:
                spans.append(own)
        else:
            bounds = sorted({own.start + width * part // PARTS for part in range(PARTS + 1)})
            spans += [_span(record, *each) for each in pairwise(bounds)]
    entries: list[SignedEntry] = []
    size = 0
    for signed in (each for round in known for each in record.entries(round, known[round])):
        if size > FULL:
            break  # the next comparison finds the rest
        entries.append(signed)
        size += len(msgspec.msgpack.encode(signed))
    return Sync(tuple(entries), _with_marks(spans[:MAX_SPANS], record))


def _usable_marks(theirs: Span, own: Set[bytes]) -> Set[bytes]:
    """Return the marks of a span that differs; none if they hide the difference."""
    starts = range(0, len(theirs.marks), MARK_BYTES)
    marks = {theirs.marks[start : start + MARK_BYTES] for start in starts}
    return frozenset() if marks == own else marks


def _with_marks(spans: Sequence[Span], record: Record) -> tuple[Span, ...]:
    marked = []
    room = MAX_MARKS
    for span in spans:
        marks = b"".join(sorted(record.marks(span.start))) if span.stop == span.start + 1 else b""
        room -= len(marks)
        marked.append(msgspec.structs.replace(span, marks=marks) if room >= 0 else span)
    return tuple(marked)
