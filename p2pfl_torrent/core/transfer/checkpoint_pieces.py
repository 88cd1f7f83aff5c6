"""Cuts a checkpoint or a patch into pieces, and decides which pieces to offer and to request.

The sender proposes and the receiver chooses: a sender offers the wanted pieces that it has offered
least often. So the only peer with a whole file sends each piece once before it repeats any, and the
receivers get the rest from each other, as in BitTorrent's super-seeding.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from random import Random

import numpy as np
import numpy.typing as npt
from blake3 import blake3

PIECE_UNIT = 64 << 10  # bytes; a piece is passed on only when it is whole, so it should be small
MAX_PIECES = 4096  # of a file, so that a bit for each fits into every request
MAX_BATCH = 256  # pieces in one offer or request
HASH_BYTES = 32
BATCH_SECONDS = 0.5  # that a batch should take; with more, senders finish further apart
MIN_OVERDUE = 2.0  # seconds before one of the last pieces is also requested from another sender

Mask = npt.NDArray[np.bool_]
"""A boolean for each piece of a file."""


def piece_offsets(size: int) -> range:
    """Return where the pieces of a file begin. The range's step is the size of a piece."""
    return range(0, size, PIECE_UNIT * max(1, -(-size // (PIECE_UNIT * MAX_PIECES))))


def piece_hash(data: bytes | bytearray) -> bytes:
    """Return a piece's entry in ``PieceList.hashes``."""
    return blake3(data).digest()


@dataclass(frozen=True)
class PieceList:
    """The size of a file, and the concatenated hashes of its pieces.

    A list from another peer is only a claim. The hash of the finished weights proves or refutes it.
    """

    size: int
    hashes: bytes

    @property
    def count(self) -> int:
        """Number of pieces."""
        return len(self.hashes) // HASH_BYTES

    @cached_property
    def digest(self) -> bytes:
        """The hash of the list, by which two peers see that they have the same."""
        return blake3(self.hashes).digest()

    def span(self, index: int) -> tuple[int, int]:
        """Return the offset and the size of a piece."""
        offsets = piece_offsets(self.size)
        return offsets[index], min(offsets.step, self.size - offsets[index])

    def matches(self, index: int, data: bytes | bytearray) -> bool:
        """Whether these bytes are the piece with an index."""
        expected = self.hashes[index * HASH_BYTES : (index + 1) * HASH_BYTES]
        return len(data) == self.span(index)[1] and piece_hash(data) == expected


class PieceOffers:
    """Chooses the pieces of one file that a sender offers."""

    def __init__(self, count: int, rng: Random) -> None:
        # The fractions break ties, so that several senders offer different pieces.
        self._times_offered = np.array([rng.random() for _ in range(count)])

    def choose(self, candidates: Mask, count: int) -> tuple[int, ...]:
        """Return up to ``count`` of these pieces: those that were offered least often."""
        indices = np.flatnonzero(candidates)
        chosen = indices[np.argsort(self._times_offered[indices])[:count]]
        self._times_offered[chosen] += 1
        return tuple(map(int, chosen))


class PieceRequests:
    """Tracks which pieces of one file a receiver has, lacks and has requested.

    No piece is wanted before ``release`` has named it, since it may be found on the local disk.

    Attributes:
        held: the pieces that are verified and stored.
        missing: bytes of all other pieces.
    """

    def __init__(self, pieces: PieceList) -> None:
        self.pieces = pieces
        self.held: Mask = np.zeros(pieces.count, np.bool_)
        self.missing = pieces.size
        self._requested_at = np.full(pieces.count, math.inf)  # -inf: free to be requested

    def add(self, index: int) -> None:
        """Record that a piece is stored."""
        if not self.held[index]:
            self.held[index] = True
            self.missing -= self.pieces.span(index)[1]

    def release(self, indices: Iterable[int]) -> None:
        """Let any sender be asked for these pieces."""
        self._requested_at[list(indices)] = -math.inf

    def wanted(self, now: float, batch_seconds: float, pending: Sequence[int]) -> Mask:
        """Return the pieces to accept from a sender: the unrequested ones, or else overdue ones.

        Args:
            batch_seconds: that this sender's last batch took.
            pending: the pieces that it has yet to send.
        """
        wanted: Mask = ~self.held & (self._requested_at == -math.inf)
        if not wanted.any():
            wanted = ~self.held & (self._requested_at < now - max(MIN_OVERDUE, 3 * batch_seconds))
        wanted[list(pending)] = False
        return wanted

    def accept(self, offered: Iterable[int], wanted: Mask, now: float) -> list[int]:
        """Return the offered pieces that are wanted, and record them as requested."""
        accepted = [index for index in dict.fromkeys(offered) if wanted[index]]
        self._requested_at[accepted] = now
        return accepted

    def missing_ranges(self) -> list[tuple[int, int]]:
        """Return (start, stop) of each run of missing bytes."""
        edges = np.flatnonzero(np.diff(np.concatenate(([True], self.held, [True]))))
        size = self.pieces.size
        ends = [min(size, int(edge) * piece_offsets(size).step) for edge in edges]
        return list(zip(ends[::2], ends[1::2], strict=True))


def next_batch_size(current: int, received: int, seconds: float, round_trip: float) -> int:
    """Return how many pieces to ask a sender for, after it has sent some in these seconds."""
    fitting = received * max(BATCH_SECONDS, 3 * round_trip) / max(seconds, 1e-6)
    return max(1, min(int(fitting), 4 * current, MAX_BATCH))
