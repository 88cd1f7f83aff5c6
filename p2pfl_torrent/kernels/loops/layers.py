"""Loops that encode and decode the layers of the codec ``progressive``."""

import numpy as np

from p2pfl_torrent.kernels.loops.elements import (
    LARGEST,
    ZERO,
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
_MOST_DENSE_ROWS = 15  # with more, changing only the named values is faster than changing all


def divide_into(change: Floats, first: Floats, second: Floats, size: int, scale: Float) -> None:
    """Write the scaled change to two vectors."""
    for k in range(size):
        first[k] = second[k] = change[k] / scale


def pick_largest(
    matrix: Floats, rows: int, columns: int, largest: Floats, picks: Bytes, best: Ints, tile: int
) -> None:
    """Write each column's largest size and its pick. ``best`` has room for a tile."""
    begin = 0
    while begin < columns:
        width = min(tile, columns - begin)
        for k in range(width):
            value = matrix[begin + k]
            largest[begin + k], best[k] = abs(value), 2 + (value < 0)
        for row in range(1, rows, 2):  # the number of rows is odd
            offset = row * columns + begin
            for k in range(width):
                upper, lower = matrix[offset + k], matrix[offset + columns + k]
                is_lower = abs(lower) >= abs(upper)
                value = lower if is_lower else upper
                pick = np.int32(2 * (row + 1 + is_lower) + (value < 0))
                top, earlier = largest[begin + k], best[k]
                best[k] = pick if abs(value) >= top else earlier
                largest[begin + k] = top if top > abs(value) else abs(value)
        for k in range(width):
            picks[begin + k] = best[k]
        begin += width


def best_magnitude(
    sizes: Ints, columns: int, counts: Longs, shift: int, stride: int, rare: int
) -> float:
    """Return the best mean of the largest sizes, which are given as bits; 0 if all are 0.

    Args:
        counts: a zero for each bin of the histogram.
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
        least = (estimated + 1) << shift
        for k in range(columns):
            if sizes[k] >= least:
                counts[sizes[k] >> shift] += 1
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
    for k in range(columns):
        pick = np.int64(kept[k])
        if 0 < pick >> 1 <= rows:
            matrix[((pick >> 1) - 1) * columns + k] -= step * np.float32(1 - 2 * (pick & 1))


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
    out: Floats,
    ends: Longs,
    scales: Floats,
    slices: int,
    tile: int,
) -> int:
    """Write the scaled sum of all layers, tile by tile, and return whether it is finite.

    Picks come from other peers. They are only compared, and never used as an index.

    Args:
        firsts: where each layer begins in ``picks``.
        ends: of the slices in ``out``.
    """
    is_finite, begin = True, 0
    for index in range(slices):
        scale = scales[index]
        while begin < ends[index]:
            end = min(begin + tile, ends[index])
            for k in range(begin, end):
                out[k] = ZERO
            for layer in range(depth):
                position, row = begin, begin // columns[layer]
                while position < end:
                    column = position - row * columns[layer]
                    first, width = firsts[layer] + column, columns[layer] - column
                    width = min(width, end - position)
                    _add_row(out, position, picks, first, width, row, magnitudes[layer])
                    position, row = position + width, row + 1
            for k in range(begin, end):
                out[k] = value = out[k] * scale
                is_finite &= abs(value) <= LARGEST
            begin = end
    return is_finite
