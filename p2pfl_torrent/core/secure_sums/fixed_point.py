"""Converts an owner's change of a chunk to 32-bit words, and a sum of such words to an average.

A float becomes its change since the start of the round, times the owner's weight, in steps. An
integer or boolean becomes its change, unweighted. Two more words follow: the weight, and a 1 whose
sum shows whether all masks have cancelled.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.model.chunk_values import has_diverged
from p2pfl_torrent.core.model.chunking import Layout, slice_of
from p2pfl_torrent.core.model.tensors import Array, Arrays, TensorSpec
from p2pfl_torrent.core.model.tiles import float64_change, widened, write_rounded
from p2pfl_torrent.core.secure_sums.masks import TILE_WORDS, WORD, Words

TRAILING_WORDS = 2


class EncodedChunk(NamedTuple):
    """An owner's chunk as words.

    Attributes:
        num_cut: how many changes were cut to the range.
        num_changed: how many changes were not 0.
        num_kept: how many of those were not rounded to 0.
    """

    words: Words
    num_cut: int
    num_changed: int
    num_kept: int


@dataclass(frozen=True, slots=True)
class FixedPoint:
    """The encoding that all members of a swarm use.

    Attributes:
        members: how many values a sum can have.
        range: as ``SecureSumTerms.range``.
    """

    layout: Layout
    members: int
    range: float

    @property
    def max_steps(self) -> int:
        """The largest magnitude of a word, so that no sum overflows."""
        return (2**31 - 1) // self.members

    @property
    def step(self) -> float:
        """The weighted change that 1 stands for."""
        return self.range / self.max_steps

    def count_words(self, chunk: int) -> int:
        """Return the number of words of a chunk."""
        return self.layout.count_values(chunk) + TRAILING_WORDS

    def encode(self, chunk: int, arrays: Arrays, start: Arrays | None, weight: int) -> EncodedChunk:
        """Return the words of an owner's chunk. Without ``start``, ``arrays`` are the changes."""
        words = np.empty(self.count_words(chunk), WORD)
        words[-TRAILING_WORDS:] = weight, 1
        offset = num_cut = num_changed = 0
        for tensor, steps in self._changes(chunk, arrays, start):
            num_changed += int(np.count_nonzero(steps != 0))  # faster than counting floats
            if tensor.is_float:
                with np.errstate(over="ignore"):  # infinity is cut like any other large value
                    steps *= weight / self.step
                np.rint(steps, out=steps)
            if max(steps.max(), -steps.min()) > self.max_steps:
                num_cut += int(np.count_nonzero(np.abs(steps) > self.max_steps))
                np.clip(steps, -self.max_steps, self.max_steps, out=steps)
            words.view("<i4")[offset : offset + len(steps)] = steps
            offset += len(steps)
        num_kept = int(np.count_nonzero(words[:-TRAILING_WORDS]))
        return EncodedChunk(words, num_cut, num_changed, num_kept)

    def decode(self, chunk: int, total: Words, start: Arrays, owners: int) -> list[Array] | None:
        """Return the slices of a chunk's average; None if ``total`` is no sum of so many owners."""
        weight, count = map(int, total[-TRAILING_WORDS:])
        if count != owners or weight < owners:
            return None
        averages, offset = [], 0
        for tensor, before in self._slices(chunk, start):
            sums = total.view("<i4")[offset : offset + before.size]
            offset += before.size
            if not tensor.is_float:
                change = (2 * sums.astype(np.int64) + owners) // (2 * owners)  # half rounds up
                averages.append(_add_integers(before, change))
                continue
            averages.append(_add_floats(before, sums, self.step / weight))
            if has_diverged(tensor.dtype, averages[-1], before):
                return None
        return averages

    def _slices(self, chunk: int, arrays: Arrays) -> Iterator[tuple[TensorSpec, Array]]:
        for part in self.layout.chunks[chunk].slices:
            tensor = self.layout.spec.tensors[part.tensor]
            yield tensor, slice_of(np.asarray(arrays[tensor.name]), part)

    def _changes(
        self, chunk: int, arrays: Arrays, start: Arrays | None
    ) -> Iterator[tuple[TensorSpec, npt.NDArray[np.float64]]]:
        if start is None:
            for tensor, changes in self._tiles(chunk, arrays):
                yield tensor, widened(changes)
            return
        pairs = zip(self._tiles(chunk, arrays), self._tiles(chunk, start), strict=True)
        for (tensor, values), (_, before) in pairs:
            yield tensor, float64_change(values, before)

    def _tiles(self, chunk: int, arrays: Arrays) -> Iterator[tuple[TensorSpec, Array]]:
        for tensor, values in self._slices(chunk, arrays):
            flat = values.reshape(-1)
            for begin in range(0, flat.size, TILE_WORDS):
                yield tensor, flat[begin : begin + TILE_WORDS]


def _add_integers(before: Array, change: Array) -> Array:
    return np.add(before.reshape(-1), change).astype(before.dtype).reshape(before.shape)


def _add_floats(before: Array, sums: Array, factor: float) -> Array:
    result = np.empty(before.shape, before.dtype)
    for begin in range(0, before.size, TILE_WORDS):
        tile = slice(begin, begin + TILE_WORDS)
        values = widened(before.reshape(-1)[tile]) + np.multiply(sums[tile], factor)
        with np.errstate(over="ignore"):
            write_rounded(result.reshape(-1)[tile], values)
    return result
