"""Loops that add up in NumPy's order, since every peer must get the same bits."""

from collections.abc import Callable
from typing import Any

import numpy as np
from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic

from p2pfl_torrent.kernels.loops.elements import (
    Float,
    Floats,
    Longs,
    inlined,
)

_intrinsic: Callable[[Any], Any] = intrinsic


@inlined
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


@inlined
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
