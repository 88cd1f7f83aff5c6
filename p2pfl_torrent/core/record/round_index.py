"""What a record keeps in memory of each round, however old: 32 bytes."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Sequence

import numpy as np

DIGEST_BYTES = 16
NOT_ARCHIVED = -1


class RoundIndex:
    """The numbers of rounds in order, each with its digest and its position in an archive."""

    def __init__(self) -> None:
        self._rounds = array("q")
        self._positions = array("q")
        self._digests = bytearray()

    def rounds(self, start: int, stop: int) -> Sequence[int]:
        """Return the known rounds from ``start`` up to, but without, ``stop``."""
        return self._rounds[bisect_left(self._rounds, start) : bisect_left(self._rounds, stop)]

    def digest(self, start: int, stop: int) -> bytes:
        """Return the XOR of the digests of those rounds."""
        digests = np.frombuffer(self._digests, np.uint64).reshape(-1, 2)
        span = digests[bisect_left(self._rounds, start) : bisect_left(self._rounds, stop)]
        return bytes(np.bitwise_xor.reduce(span).tobytes())

    def position(self, round: int) -> int:
        """Return the position of a round in the archive, or ``NOT_ARCHIVED``."""
        at = self._find(round)
        return NOT_ARCHIVED if at is None else self._positions[at]

    def put(self, round: int, digest: int, position: int) -> None:
        """Add a round, or replace what is known of it."""
        at = self._find(round)
        data = digest.to_bytes(DIGEST_BYTES, "big")
        if at is None:
            at = bisect_left(self._rounds, round)
            self._rounds.insert(at, round)
            self._positions.insert(at, position)
            self._digests[at * DIGEST_BYTES : at * DIGEST_BYTES] = data
        else:
            self._positions[at] = position
            self._digests[at * DIGEST_BYTES : (at + 1) * DIGEST_BYTES] = data

    def _find(self, round: int) -> int | None:
        at = bisect_left(self._rounds, round)
        return at if at < len(self._rounds) and self._rounds[at] == round else None
