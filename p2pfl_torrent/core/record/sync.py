"""The messages with which two members find and send what one of their records lacks.

They compare digests of spans of rounds, and divide those that differ, so a long run that both know
costs a few bytes.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from functools import reduce
from itertools import pairwise
from operator import xor
from typing import Annotated

import msgspec

from p2pfl_torrent.core.decoding import decode_remote, prepared
from p2pfl_torrent.core.record.entries import SignedEntry
from p2pfl_torrent.core.record.record import DIGEST_BYTES, Record

PROTOCOL_ID = "/p2pfl-torrent/record/1.0.0"
MAX_MESSAGE = 1 << 20  # bytes
MAX_SPANS = 256  # in a message
FULL = 3 << 18  # bytes of entries after which a message takes no more; the largest has 220 kB
PARTS = 16  # into which a span is divided
RECENT_ROUNDS = 4  # which are compared one by one at once, since they differ most often
NO_ENTRIES = bytes(DIGEST_BYTES)

_Round = Annotated[int, msgspec.Meta(ge=1, le=1 << 33)]


class Span(msgspec.Struct, frozen=True, array_like=True):
    """The digest of the sender's signatures from round ``start`` up to, but without, ``stop``."""

    start: _Round
    stop: _Round
    digest: Annotated[bytes, msgspec.Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]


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


class _Digests:
    def __init__(self, record: Record) -> None:
        self._digests = record.digests()
        self._rounds = sorted(self._digests)

    def rounds(self, start: int, stop: int) -> Sequence[int]:
        return self._rounds[bisect_left(self._rounds, start) : bisect_left(self._rounds, stop)]

    def span(self, start: int, stop: int) -> Span:
        digest = reduce(xor, map(self._digests.__getitem__, self.rounds(start, stop)), 0)
        return Span(start, stop, digest.to_bytes(DIGEST_BYTES, "big"))


def first_request(record: Record, last_round: int) -> Sync:
    """Return the request that compares all rounds up to this one."""
    bounds = sorted({1, *range(max(1, last_round + 1 - RECENT_ROUNDS), last_round + 2)})
    digests = _Digests(record)
    return Sync((), tuple(digests.span(*each) for each in pairwise(bounds)))


def reply_to(message: Sync, record: Record) -> Sync:
    """Return the next message, after the entries of this one were merged. It may be empty."""
    digests, received = _Digests(record), {signed.entry.round for signed in message.entries}
    spans: list[Span] = []
    rounds: list[int] = []
    for theirs in message.spans:
        own, width = digests.span(theirs.start, theirs.stop), theirs.stop - theirs.start
        if own == theirs:
            continue
        if theirs.digest == NO_ENTRIES:
            rounds += digests.rounds(own.start, own.stop)
        elif width == 1 or own.digest == NO_ENTRIES:
            rounds += digests.rounds(own.start, own.stop)
            spans += [] if own.start in received else [own]
        else:
            bounds = sorted({own.start + width * part // PARTS for part in range(PARTS + 1)})
            spans += [digests.span(*each) for each in pairwise(bounds)]
    entries: list[SignedEntry] = []
    size = 0
    for signed in (signed for round in rounds for signed in record.entries(round)):
        if size > FULL:
            break  # the next comparison finds the rest
        entries.append(signed)
        size += len(msgspec.msgpack.encode(signed))
    return Sync(tuple(entries), tuple(spans[:MAX_SPANS]))
