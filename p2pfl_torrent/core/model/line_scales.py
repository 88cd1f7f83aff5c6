"""Scales for the rows and columns of an average, so that layers do not round small ones away.

A row that only a small site trains is small in the average, however much that site has changed it.
Layers name the largest values first, so the row would lose its change in every round. It is
therefore multiplied by a power of two before it is coded, and divided by that afterwards.

A *line* is a row or a column of a slice. All results are the same on every machine: sizes are
maxima, sums have a fixed order, and factors are exact. docs/specs/progressive.md has the format.
"""

import math
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.model.codecs.layered_codec import Vector
from p2pfl_torrent.core.model.tiles import sum_in_place

MARK = np.array(-3, "<f4").tobytes()  # layers begin with another number
LEAST_EXPONENT = 2  # a line is scaled if it is below a quarter of a large one
EXPONENT_BITS = 3
MOST_EXPONENT = LEAST_EXPONENT + (1 << EXPONENT_BITS) - 1
VALUES_PER_BIT = 2  # of a table, at least; so it never adds more than a sixth to the usual layers

Shape = tuple[int, ...]
Exponents = npt.NDArray[np.uint8]
Axis = tuple[int, int]
"""A slice's place among the changed ones, and 0 for its rows or 1 for its columns."""

LineScales = dict[Axis, Exponents]
"""The exponent of each line, for the axes in which any is not 0."""


def enlarge_small_lines(changes: Sequence[Vector], shapes: Sequence[Shape]) -> LineScales:
    """Scale the small rows and then columns of flat changes in place, and return the scales."""
    scales: LineScales = {}
    room = sum(change.size for change in changes) // VALUES_PER_BIT
    for place, axis in _axes(shapes):
        lines = _lines(changes[place], shapes[place], axis)
        if len(lines) >= room:
            continue
        exponents = _exponents(np.maximum(lines.max(axis=1), -lines.min(axis=1)))
        bits = len(lines) + EXPONENT_BITS * int(np.count_nonzero(exponents))
        if len(lines) < bits <= room:
            room -= bits
            scales[place, axis] = exponents
            _multiply(lines, exponents, 1)
    return scales


def apply_scales(
    changes: Sequence[Vector], shapes: Sequence[Shape], scales: LineScales, sign: int
) -> None:
    """Enlarge the lines of flat changes in place, or with the sign -1 undo that."""
    for (place, axis), exponents in scales.items():
        _multiply(_lines(changes[place], shapes[place], axis), exponents, sign)


def _axes(shapes: Sequence[Shape]) -> list[Axis]:
    return [(place, axis) for place, shape in enumerate(shapes) if shape[1:] for axis in (0, 1)]


def _count(shape: Shape, axis: int) -> int:
    return math.prod(shape[1:]) if axis else shape[0]


def _lines(change: Vector, shape: Shape, axis: int) -> Vector:
    """Return a view of a flat change with one line in each row."""
    matrix = change.reshape(shape[0], -1)
    return matrix.T if axis else matrix


def _exponents(sizes: Vector) -> Exponents:
    """Return how often each line's size can be doubled without exceeding that of a large line.

    That size is the mean of all sizes, weighted by their squares. So it does not depend on how many
    lines are small, or have not changed.
    """
    wide = sizes.astype(np.float64)
    squares = wide * wide
    cubes = sum_in_place(squares * wide)
    large = cubes / (sum_in_place(squares) or 1.0)
    ratios = np.divide(large, wide, out=np.ones_like(wide), where=wide > 0)
    doublings = np.minimum(np.frexp(ratios)[1] - 1, MOST_EXPONENT)
    return np.where(doublings < LEAST_EXPONENT, 0, doublings).astype(np.uint8)


def _multiply(lines: Vector, exponents: Exponents, sign: int) -> None:
    lines *= np.ldexp(np.float32(1), sign * exponents.astype(np.int32))[:, None]


# --- the table in a file -----------------------------------------------------------------------


def encode_scales(scales: LineScales, shapes: Sequence[Shape]) -> bytes:
    """Return the table that precedes the layers; it is empty without scales."""
    if not scales:
        return b""
    has_scales = np.array([axis in scales for axis in _axes(shapes)])
    exponents = np.concatenate(list(scales.values()))
    codes = exponents[exponents > 0] - np.uint8(LEAST_EXPONENT)
    planes = [codes & np.uint8(1 << bit) for bit in range(EXPONENT_BITS)]
    return MARK + b"".join(np.packbits(bits).tobytes() for bits in (has_scales, exponents, *planes))


def decode_scales(data: memoryview, shapes: Sequence[Shape]) -> tuple[LineScales, memoryview]:
    """Return the scales of a table at the beginning, if there is one, and the data after it.

    Raises:
        RemoteProtocolError: the table is cut off.
    """
    if data[: len(MARK)] != MARK:
        return {}, data
    possible = _axes(shapes)
    has_scales, data = _take_bits(data[len(MARK) :], len(possible))
    axes = [axis for axis, bit in zip(possible, has_scales, strict=True) if bit]
    counts = [_count(shapes[place], axis) for place, axis in axes]
    exponents, data = _take_bits(data, sum(counts))
    scaled = np.flatnonzero(exponents)
    exponents[scaled] = LEAST_EXPONENT
    for bit in range(EXPONENT_BITS):
        plane, data = _take_bits(data, scaled.size)
        exponents[scaled] += plane << np.uint8(bit)
    parts = np.split(exponents, np.cumsum(counts, dtype=np.intp))
    return dict(zip(axes, parts, strict=False)), data


def _take_bits(data: memoryview, count: int) -> tuple[npt.NDArray[np.uint8], memoryview]:
    size = -(-count // 8)
    if len(data) < size:
        raise RemoteProtocolError("a table of scales that is cut off")
    return np.unpackbits(np.frombuffer(data[:size], np.uint8), count=count), data[size:]


def max_table_bytes(values: int, num_slices: int) -> int:
    """Return the most bytes that a chunk's table can have. Each of its lists is padded."""
    return len(MARK) + (2 * num_slices + values // VALUES_PER_BIT) // 8 + 2 + EXPONENT_BITS
