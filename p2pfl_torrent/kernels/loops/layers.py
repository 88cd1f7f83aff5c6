"""Loops that encode and decode the layers of the codec ``progressive``."""

from typing import Any

import numpy as np

from p2pfl_torrent.kernels.loops.elements import (
    Bytes,
    Float,
    Floats,
    Ints,
    Longs,
    Words,
    inlined,
)

_LOW_BITS = np.uint64(0x0101_0101_0101_0101)
_TRANSPOSE = np.uint64(0x8040_2010_0804_0201)  # multiplied by it, 8 bits become 8 bytes, and back
_LOW_DIGITS = 5  # as many ternary digits as a byte holds; vectors of bytes are the fastest
_MOST_DENSE_ROWS = 7  # with more, changing only the named values is faster than changing all


def divide_into(change: Floats, first: Floats, second: Floats, size: int, scale: Float) -> None:
    """Write the scaled change to two vectors."""
    for k in range(size):
        first[k] = second[k] = change[k] / scale


def pick_largest(
    matrix: Floats, rows: int, columns: int, largest: Ints, picks: Bytes, best: Ints, tile: int
) -> None:
    """Write the bits of each column's largest size, and its pick. ``best`` has room for a tile.

    There must be three rows, and then a multiple of four: so many are compared between two stores.
    """
    begin = 0
    while begin < columns:
        width = min(tile, columns - begin)
        for k in range(width):
            found = np.int32(0), np.int32(0)
            found = _larger(found, matrix[begin + k], 0)
            found = _larger(found, matrix[begin + columns + k], 1)
            largest[begin + k], best[k] = _larger(found, matrix[begin + 2 * columns + k], 2)
        for row in range(3, rows, 4):
            first = row * columns + begin
            for k in range(width):
                found = _larger((largest[begin + k], best[k]), matrix[first + k], row)
                found = _larger(found, matrix[first + columns + k], row + 1)
                found = _larger(found, matrix[first + 2 * columns + k], row + 2)
                found = _larger(found, matrix[first + 3 * columns + k], row + 3)
                largest[begin + k], best[k] = found
        for k in range(width):
            picks[begin + k] = best[k]
        begin += width


@inlined
def _larger(found: Any, value: Float, row: int) -> Any:
    """Return the size and pick of a row's value, or those found before if that size is larger.

    Sizes have the order of their bits. Each step is cast to 32 bits, since numba would widen it,
    and a vector would then hold half as many.
    """
    largest, best = found
    bits = np.float32(value).view(np.int32)
    size = np.int32(bits & 0x7FFF_FFFF)
    pick = np.int32(np.int32(2 * row + 2) - np.int32(bits >> 31))
    return (largest if largest > size else size), (best if largest > size else pick)


def best_magnitude(
    sizes: Ints,
    columns: int,
    counts: Longs,
    marks: Bytes,
    words: Words,
    shift: int,
    stride: int,
    rare: int,
) -> float:
    """Return the best mean of the largest sizes, which are given as bits; 0 if all are 0.

    Args:
        counts: a zero for each bin of the histogram.
        marks: a zero for each column, and more until the last of the ``words``.
        words: the same memory.
    """
    last = 0x7FFF_FFFF >> shift
    for k in range((columns + stride - 1) // stride):
        counts[(sizes[k * stride] >> shift) & last] += stride
    if stride > 1:
        estimated, seen = last, counts[last]
        while estimated and seen < rare * stride:
            counts[estimated] = 0
            estimated -= 1
            seen += counts[estimated]
        below = np.int32(((estimated + 1) << shift) - 1)
        for k in range(columns):
            marks[k] = sizes[k] > below
        for word in range((columns + 7) >> 3):
            if words[word]:
                for k in range(8 * word, min(8 * word + 8, columns)):
                    counts[(sizes[k] >> shift) & last] += marks[k]
    number, total, best, magnitude = 0, 0.0, -1.0, 0.0
    for k in range(last):
        count = counts[last - k]
        if count:
            centre = np.int32((2 * (last - k) + 1) << (shift - 1)).view(np.float32)
            number, total = number + count, total + count * np.float64(centre)
            if total * total / number > best:
                best, magnitude = total * total / number, total / number
    return magnitude


@inlined
def _add_row(
    values: Floats, begin: int, picks: Bytes, first: int, width: int, row: int, step: Float
) -> None:
    """Add to the values from ``begin`` what the picks from ``first`` name in a row."""
    plus, minus = np.uint8(2 * row + 2), np.uint8(2 * row + 3)
    for k in range(width):
        pick, value = picks[first + k], values[begin + k]
        moved = value + step if pick == plus else value
        values[begin + k] = value - step if pick == minus else moved


def subtract_picks(
    matrix: Floats, rows: int, largest: Floats, picks: Bytes, kept: Bytes, columns: int, step: Float
) -> None:
    """Move the picked values above half a step towards 0, and write their picks to ``kept``."""
    least = step / np.float32(2)
    for k in range(columns):
        kept[k] = picks[k] * (largest[k] > least)
    if rows <= _MOST_DENSE_ROWS:
        for row in range(rows):
            _add_row(matrix, row * columns, kept, 0, columns, row, -step)
        return
    for k in range(columns):  # a branch for the columns without a pick would be mispredicted
        code: Any = min(np.int64(kept[k]) >> 1, rows)
        sign = (code > 0) - 2 * (np.int64(kept[k]) & 1)
        matrix[max(code - 1, 0) * columns + k] -= step * np.float32(sign)


def pack_planes(picks: Words, planes: Bytes, count: int, width: int) -> None:
    """Write the lowest bits of the picks as ``count`` planes of ``width`` bytes."""
    for bit in range(count):
        for k in range(width):
            bits = (picks[k] >> np.uint64(bit)) & _LOW_BITS
            planes[bit * width + k] = (bits * _TRANSPOSE) >> np.uint64(56)


def unpack_planes(picks: Words, planes: Bytes, count: int, width: int) -> None:
    """Do the reverse of ``pack_planes``. The picks must be 0."""
    for bit in range(count):
        for k in range(width):
            bits = (np.uint64(planes[bit * width + k]) * _TRANSPOSE) >> np.uint64(7)
            picks[k] |= (bits & _LOW_BITS) << np.uint64(bit)


def sum_layers(
    picks: Bytes,
    firsts: Longs,
    columns: Longs,
    magnitudes: Floats,
    depth: int,
    table: Floats,
    looked_up: int,
    out: Floats,
    ends: Longs,
    scales: Floats,
    slices: int,
    digits: Bytes,
    tile: int,
) -> None:
    """Write the scaled sum of all layers, tile by tile.

    Picks come from other peers. They are only compared, and never used as an index.

    Args:
        firsts: where each layer begins in ``picks``.
        table: the ``possible_sums`` of the first ``looked_up`` layers.
        ends: of the slices in ``out``.
        digits: room for two tiles, with the high and the low part of each place in the table.
    """
    begin = 0
    for index in range(slices):
        scale = scales[index]
        while begin < ends[index]:
            end = min(begin + tile, ends[index])
            for k in range(end - begin):
                digits[k] = digits[tile + k] = 0
            for layer in range(depth):
                position, row = begin, begin // columns[layer]
                while position < end:
                    column = position - row * columns[layer]
                    first = firsts[layer] + column
                    width = min(columns[layer] - column, end - position)
                    if layer < looked_up:
                        part = tile if layer >= looked_up - _LOW_DIGITS else 0
                        _append_digits(digits, part + position - begin, picks, first, width, row)
                    else:
                        _add_row(out, position, picks, first, width, row, magnitudes[layer])
                    position += width
                    row += 1
                if layer == looked_up - 1:
                    for k in range(end - begin):
                        out[begin + k] = table[3**_LOW_DIGITS * digits[k] + digits[tile + k]]
            for k in range(begin, end):
                out[k] *= scale
            begin = end


@inlined
def _append_digits(
    digits: Bytes, begin: int, picks: Bytes, first: int, width: int, row: int
) -> None:
    """Append a ternary digit to the numbers from ``begin``: what the picks name in a row."""
    before_plus = np.uint8(2 * row + 1)
    for k in range(width):
        digit = np.uint8(picks[first + k] - before_plus)
        digits[begin + k] = 3 * digits[begin + k] + (digit if digit < 3 else np.uint8(0))
