"""The loops that ``compiler`` turns into C functions: all whose names are public.

An array is only an address here, so ``replacements`` must check its size. A loop cannot allocate
or raise. It must round as the NumPy code does: the same operations on the same types, and sums in
the same order. Inner loops choose between values instead of branching, so that the compiler can
use vector instructions.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

import numpy as np
from llvmlite import ir
from numba import njit, types
from numba.core import cgutils
from numba.extending import intrinsic, overload

# The compiler reads these names in the annotations.
Float: TypeAlias = Any  # float32
Floats: TypeAlias = Any
Doubles: TypeAlias = Any
Bytes: TypeAlias = Any
Halves: TypeAlias = Any  # the bits of bfloat16 or float16 values
Words: TypeAlias = Any  # uint64, or eight bytes at a time
Ints: TypeAlias = Any  # int32
Longs: TypeAlias = Any  # int64
Vectors: TypeAlias = Any  # the addresses of several Floats
# A loop with one of these is compiled for each dtype. Bits are uint16 for BF16, and int16 for F16.
Values: TypeAlias = Any  # F32, BF16 or F16
ValueVectors: TypeAlias = Any  # the addresses of several Values

_ZERO, _LARGEST = np.float32(0), np.finfo(np.float32).max
_LOW_BITS = np.uint64(0x0101_0101_0101_0101)
_TRANSPOSE = np.uint64(0x8040_2010_0804_0201)  # multiplied by it, 8 bits become 8 bytes, and back
_MOST_DENSE_ROWS = 15  # with more, changing only the named values is faster than changing all
_COLUMNS = 256  # of the rows in ``check_sums``

_SIGN = 0x8000  # of a value of 16 bits
_FLOAT16_INFINITY = 0x7C00
_FLOAT16_OVERFLOW = np.float32(65520)  # the smallest value that is rounded to infinity
_FLOAT16_NORMAL = np.float32(2.0**-14)  # the smallest value that is not subnormal
_FLOAT16_STEP = np.float32(2.0**-24)  # between subnormals, and between float32 values above 0.5
_EXPONENT_OFFSET = (127 - 15) << 23  # between the biases of float32 and float16

# A call that is not inlined would need numba's handling of exceptions.
_helper = njit(forceinline=True)
_intrinsic: Callable[[Any], Any] = intrinsic


# --- half precision --------------------------------------------------------------------------


@_helper
def _widened(half: Any, is_bfloat: int) -> Float:
    """Return the value of these bits. A float16 that is NaN becomes infinite."""
    if is_bfloat:
        return np.uint32(half << 16).view(np.float32)
    unsigned = np.int32(half & ~_SIGN)
    normal = np.uint32((unsigned << 13) + _EXPONENT_OFFSET).view(np.float32)
    size = normal if normal >= _FLOAT16_NORMAL else np.float32(unsigned) * _FLOAT16_STEP
    size = size if unsigned < _FLOAT16_INFINITY else np.float32(np.inf)
    return -size if half & _SIGN else size


def _float(value: Any) -> Float:
    """Return an element of Values as a float."""
    raise NotImplementedError("only compiled loops can call this")


@overload(_float, jit_options={"forceinline": True}, strict=False)
def _float_by_type(value: Any) -> Any:
    if isinstance(value, types.Float):
        return lambda value: value
    is_bfloat = value == types.uint16
    return lambda value: _widened(np.uint16(value), is_bfloat)


@_helper
def _narrowed(value: Float, is_bfloat: int) -> Any:
    """Return the bits of the nearest value, with ties to even. The value must not be NaN."""
    bits: Any = np.float32(value).view(np.uint32)
    if is_bfloat:
        return np.uint16(np.uint32(bits + 0x7FFF + ((bits >> 16) & 1)) >> 16)
    size = abs(value)
    normal = np.uint16(np.uint32(bits - _EXPONENT_OFFSET + 0xFFF + ((bits >> 13) & 1)) >> 13)
    subnormal = np.uint16(np.float32(size + np.float32(0.5)).view(np.uint32))  # adding rounds it
    finite = normal if size >= _FLOAT16_NORMAL else subnormal
    unsigned = finite if size < _FLOAT16_OVERFLOW else np.uint16(_FLOAT16_INFINITY)
    return np.uint16(unsigned | ((bits >> 16) & _SIGN))


@_helper
def _rounded(value: Float, threshold: int, is_bfloat: int) -> Any:
    """Return the bits of a value that is rounded by a threshold. It must be within the range."""
    bits: Any = np.float32(value).view(np.uint32)
    if not is_bfloat:
        size = abs(value)
        normal = np.uint32((bits - _EXPONENT_OFFSET) << 3)
        subnormal = np.uint32(np.int32(min(size, _FLOAT16_NORMAL) * np.float32(2.0**40)))
        bits = np.uint32((normal if size >= _FLOAT16_NORMAL else subnormal) | (bits & 0x8000_0000))
    return np.uint16(np.uint32(bits + np.uint16(~threshold)) >> 16)


def round_by_thresholds(
    values: Floats,
    out: Halves,
    size: int,
    table: Halves,
    period: int,
    offset: int,
    is_bfloat: int,
    limit: Float,
) -> int:
    """Write the rounded values, and return whether all are within the limit."""
    fits = True
    begin = 0
    while begin < size:
        for k in range(min(period, size - begin)):
            value = values[begin + k]
            out[begin + k] = _rounded(value, table[k] + offset, is_bfloat)
            fits &= abs(value) <= limit
        begin += period
    return fits


def add_and_round(
    values: Halves,
    change: Floats,
    out: Halves,
    size: int,
    table: Halves,
    period: int,
    offset: int,
    is_bfloat: int,
    limit: Float,
) -> int:
    """Do ``add_change`` and ``round_by_thresholds`` in one pass."""
    fits = True
    begin = 0
    while begin < size:
        for k in range(min(period, size - begin)):
            value = _widened(values[begin + k], is_bfloat) - (_ZERO - change[begin + k])
            out[begin + k] = _rounded(value, table[k] + offset, is_bfloat)
            fits &= abs(value) <= limit
        begin += period
    return fits


def halves_finite(halves: Halves, size: int, is_bfloat: int) -> int:
    """Return whether all values are finite."""
    largest = np.uint16(0)
    for k in range(size):
        largest = max(largest, np.uint16(halves[k] & ~_SIGN))
    return bool(largest < _narrowed(np.float32(np.inf), is_bfloat))


def widen_halves(halves: Halves, out: Floats, size: int, is_bfloat: int) -> None:
    """Write the values as float32. Those in float16 must be finite."""
    for k in range(size):
        out[k] = _widened(halves[k], is_bfloat)


def narrow_floats(values: Floats, out: Halves, size: int, is_bfloat: int) -> int:
    """Write the rounded values, and return whether none is NaN."""
    are_numbers = True
    for k in range(size):
        out[k] = _narrowed(values[k], is_bfloat)
        are_numbers &= not np.isnan(values[k])
    return are_numbers


def round_with_error(
    result: Floats,
    error: Floats,
    weights: Halves,
    lost: Floats,
    size: int,
    is_bfloat: int,
    limit: Float,
) -> int:
    """Write the rounded sums and their errors, and return whether all sums are within the limit."""
    fits = True
    for k in range(size):
        exact = result[k] - (_ZERO - error[k])
        weights[k] = half = _narrowed(exact, is_bfloat)
        lost[k] = exact - _widened(half, is_bfloat)
        fits &= abs(exact) <= limit
    return fits


# --- changes and means -----------------------------------------------------------------------


def all_finite(values: Floats, size: int) -> int:
    """Return whether all values are finite."""
    is_finite = True
    for k in range(size):
        is_finite &= abs(values[k]) <= _LARGEST
    return is_finite


def find_change(values: Values, base: Values, out: Floats, size: int) -> int:
    """Write the differences, and 0 where the base is not finite. Returns whether all are finite."""
    return _find_change(values, base, out, size)


def find_change_of_mean(mean: Floats, base: Values, out: Floats, size: int) -> int:
    """Do ``find_change`` for values in float32."""
    return _find_change(mean, base, out, size)


@_helper
def _find_change(values: Values, base: Values, out: Floats, size: int) -> bool:
    is_finite = True
    for k in range(size):
        before = _float(base[k])
        change = _float(values[k]) - before
        out[k] = change = change if abs(before) <= _LARGEST else _ZERO
        is_finite &= abs(change) <= _LARGEST
    return is_finite


def sum_squared_changes(
    values: Values, base: Values, size: int, sums: Floats, columns: int
) -> None:
    """Add the squares of ``find_change``, row by row, to the sums."""
    begin = 0
    while begin < size:
        for k in range(min(columns, size - begin)):
            before = _float(base[begin + k])
            change = _float(values[begin + k]) - before
            sums[k] += change * change if abs(before) <= _LARGEST else _ZERO
        begin += columns


def add_change(values: Floats, change: Floats, out: Floats, size: int, limit: Float) -> int:
    """Write the sums, and return whether all are within the limit."""
    fits = True
    for k in range(size):
        out[k] = after = values[k] - (_ZERO - change[k])
        fits &= abs(after) <= limit
    return fits


def add_weighted(change: Floats, sums: Doubles, weights: Doubles, size: int, weight: float) -> None:
    """Add a weighted change to the sums, and its weight where it is not 0."""
    _add_weighted(change, 0, sums, weights, size, weight)


@_helper
def _add_weighted(
    change: Floats, begin: int, sums: Doubles, weights: Doubles, size: int, weight: float
) -> None:
    for k in range(size):
        term = np.float64(change[begin + k])
        weights[k] += weight if term != 0 else 0.0
        sums[k] += term * weight


def add_mean(
    start: Floats, sums: Doubles, weights: Doubles, out: Floats, size: int, total: float
) -> int:
    """Write the start plus the mean change, and return whether all of that fits into float32."""
    return _add_mean(start, 0, sums, weights, out, size, total)


@_helper
def _add_mean(
    start: Values, begin: int, sums: Doubles, weights: Doubles, out: Floats, size: int, total: float
) -> bool:
    fits = True
    for k in range(size):
        weight = weights[k]
        mean = sums[k] / (weight if weight > total else total)
        out[begin + k] = after = _float(start[begin + k]) - (0.0 - mean)
        fits &= abs(after) <= _LARGEST
    return fits


def add_mean_of(
    vectors: Vectors,
    factors: Doubles,
    count: int,
    start: Values,
    out: Floats,
    size: int,
    total: float,
    sums: Doubles,
    weights: Doubles,
    tile: int,
) -> int:
    """Do ``add_weighted`` for all vectors and then ``add_mean``, with the sums of only one tile."""
    fits, begin = True, 0
    while begin < size:
        width = min(tile, size - begin)
        for k in range(width):
            sums[k] = weights[k] = 0.0
        for index in range(count):
            _add_weighted(vectors[index], begin, sums, weights, width, factors[index])
        fits &= _add_mean(start, begin, sums, weights, out, width, total)
        begin += width
    return fits


def weighted_mean(
    vectors: ValueVectors,
    weights: Doubles,
    count: int,
    out: Floats,
    size: int,
    sums: Doubles,
    tile: int,
) -> int:
    """Write the weighted mean, and return whether it is finite. ``sums`` has room for a tile."""
    is_finite, begin = True, 0
    while begin < size:
        width, values, total = min(tile, size - begin), vectors[0], weights[0]
        for k in range(width):
            sums[k] = _float(values[begin + k]) * total
        for index in range(1, count):
            values, weight = vectors[index], weights[index]
            for k in range(width):
                sums[k] += _float(values[begin + k]) * weight
            total += weight
        for k in range(width):
            out[begin + k] = mean = sums[k] / total
            is_finite &= abs(mean) < np.inf
        begin += width
    return is_finite


def sum_columns(values: Values, factors: Doubles, sums: Doubles, rows: int) -> None:
    """Add each row times each of its four factors, and its squares, to five rows of sums.

    The number of rows must be a multiple of four: so many are added before a sum is stored.
    """
    for block in range(rows >> 2):
        begin = 4 * block * _COLUMNS
        first = _four(factors, 16 * block, 4)
        second = _four(factors, 16 * block + 1, 4)
        third = _four(factors, 16 * block + 2, 4)
        fourth = _four(factors, 16 * block + 3, 4)
        for k in range(_COLUMNS):
            column = _four(values, begin + k, _COLUMNS)
            sums[k] += _dot_of_four(first, column)
            sums[_COLUMNS + k] += _dot_of_four(second, column)
            sums[2 * _COLUMNS + k] += _dot_of_four(third, column)
            sums[3 * _COLUMNS + k] += _dot_of_four(fourth, column)
            sums[4 * _COLUMNS + k] += _dot_of_four(column, column)


@_helper
def _four(values: Values, begin: int, stride: int) -> Any:
    return (
        np.float64(_float(values[begin])),
        np.float64(_float(values[begin + stride])),
        np.float64(_float(values[begin + 2 * stride])),
        np.float64(_float(values[begin + 3 * stride])),
    )


@njit(forceinline=True, fastmath={"contract"})
def _dot_of_four(x: Any, y: Any) -> Any:
    return x[0] * y[0] + x[1] * y[1] + x[2] * y[2] + x[3] * y[3]


def nesterov_step(
    start: Floats,
    mean: Floats,
    before: Floats,
    after: Floats,
    out: Floats,
    size: int,
    rate: float,
    beta: float,
    bound: float,
) -> int:
    """Write the new momentum and weights. Returns whether weights and changes are in the bound."""
    fits = True
    for k in range(size):
        weight = np.float64(start[k])
        change = mean[k] - weight
        after[k] = momentum = before[k] * beta + change
        out[k] = stepped = weight + rate * (change + beta * momentum)
        fits &= (abs(change) <= bound) & (abs(stepped) <= bound)
    return fits


# --- sums in a fixed order -------------------------------------------------------------------


@_helper
def _sum_in_place(values: Floats, begin: int, size: int) -> None:
    while size > 1:
        half = (size + 1) >> 1
        for k in range(begin, begin + size - half):
            values[k] += values[half + k]
        size = half


def measure_sizes(change: Floats, sizes: Floats, squares: Floats, size: int) -> Float:
    """Return the largest size. Leaves the sums in the first values of the two buffers."""
    bits = np.int32(0)  # sizes have the order of their bits, and integers are compared faster
    for k in range(size):
        bits = max(bits, np.float32(abs(change[k])).view(np.int32))
    largest = np.int32(bits).view(np.float32)
    divisor, half = largest if bits else np.float32(1), (size + 1) >> 1
    middle = abs(change[half - 1]) / divisor  # it has no partner if the size is odd
    sizes[half - 1], squares[half - 1] = middle, middle * middle
    for k in range(size - half):
        low, high = abs(change[k]) / divisor, abs(change[half + k]) / divisor
        sizes[k], squares[k] = low + high, low * low + high * high
    _sum_in_place(sizes, 0, half)
    _sum_in_place(squares, 0, half)
    return largest


def coded_dots(change: Floats, rest: Floats, size: int, sums: Floats) -> None:
    """Sum x * x, x * y and y * y for y = x - rest, in the order of ``tiles.sum_in_place``.

    Args:
        sums: three rows of half the size, rounded up. Their first values get the results.
    """
    half = (size + 1) >> 1
    x = change[half - 1]  # it has no partner if the size is odd
    y = x - rest[half - 1]
    sums[half - 1] = x * x
    sums[2 * half - 1] = x * y
    sums[3 * half - 1] = y * y
    for k in range(size - half):
        x = change[k]
        y = x - rest[k]
        other_x = change[half + k]
        other_y = other_x - rest[half + k]
        sums[k] = x * x + other_x * other_x
        sums[half + k] = x * y + other_x * other_y
        sums[2 * half + k] = y * y + other_y * other_y
    for row in range(3):
        _sum_in_place(sums, row * half, half)


@_intrinsic
def _eight_dots(typing: Any, x: Any, y: Any, begin: Any, count: Any) -> Any:
    """Return the sums of every eighth product, for ``count`` times eight values from ``begin``.

    This is written in LLVM's vectors, since the compiler would add the products one by one.
    """

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        *addresses, first, steps = arguments
        eight = ir.VectorType(ir.FloatType(), 8)
        rows = [
            builder.bitcast(builder.gep(each, [first]), eight.as_pointer()) for each in addresses
        ]
        zeros = eight([-0.0] * 8)  # adding to them keeps the sign of a zero
        sums = cgutils.alloca_once_value(builder, zeros)
        with cgutils.for_range(builder, steps) as loop:
            factors = [builder.load(builder.gep(row, [loop.index]), align=1) for row in rows]
            builder.store(builder.fadd(builder.load(sums), builder.fmul(*factors)), sums)
        found = [builder.extract_element(builder.load(sums), ir.IntType(32)(k)) for k in range(8)]
        return context.make_tuple(builder, signature.return_type, found)

    return types.UniTuple(types.float32, 8)(x, y, types.int64, types.int64), generate


@_helper
def _block_dot(x: Floats, y: Floats, begin: int, end: int) -> Float:
    count = (end - begin) >> 3
    a, b, c, d, e, f, g, h = _eight_dots(x, y, begin, count)
    total = ((a + b) + (c + d)) + ((e + f) + (g + h))
    for last in range(begin + 8 * count, end):
        total += x[last] * y[last]
    return total


def pairwise_dot(first: Floats, second: Floats, size: int, rights: Longs, lefts: Floats) -> Float:
    """Return the dot product, summed in the order of ``np.add.reduceat``.

    That adds the first term to the sum of the others. These are halved, at multiples of 8, until a
    block has at most 128 terms.

    Args:
        rights: a stack for the size of each open right half; 0 once that has begun.
        lefts: a stack for the sum of the left half beside it.
    """
    begin, count, depth = 1, size - 1, 0
    while True:
        while count > 128:
            left = count >> 4 << 3
            rights[depth], count = count - left, left
            depth += 1
        total = _block_dot(first, second, begin, begin + count)
        begin += count
        while depth and not rights[depth - 1]:
            depth -= 1
            total = lefts[depth] + total
        if not depth:
            return first[0] * second[0] + total
        lefts[depth - 1], count, rights[depth - 1] = total, rights[depth - 1], 0


# --- layers ----------------------------------------------------------------------------------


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


@_helper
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
                out[k] = _ZERO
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
                is_finite &= abs(value) <= _LARGEST
            begin = end
    return is_finite
