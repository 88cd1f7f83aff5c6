"""The types of the loops' arguments, and the conversions of single values that loops inline."""

from typing import Any

import numpy as np
from numba import njit, types
from numba.extending import overload

# The compiler reads these names in the annotations.
type Float = Any  # float32
type Floats = Any
type Doubles = Any
type Bytes = Any
type Halves = Any  # the bits of bfloat16 or float16 values
type Words = Any  # uint64, or eight bytes at a time
type Ints = Any  # int32
type Longs = Any  # int64
type Vectors = Any  # the addresses of several Floats
# A loop with one of these is compiled for each dtype. Bits are uint16 for BF16, and int16 for F16.
type Values = Any  # F32, BF16 or F16
type ValueVectors = Any  # the addresses of several Values
ZERO, LARGEST = np.float32(0), np.finfo(np.float32).max
SIGN = 0x8000  # of a value of 16 bits
_FLOAT16_INFINITY = 0x7C00
_FLOAT16_OVERFLOW = np.float32(65520)  # the smallest value that is rounded to infinity
_FLOAT16_NORMAL = np.float32(2.0**-14)  # the smallest value that is not subnormal
_FLOAT16_STEP = np.float32(2.0**-24)  # between subnormals, and between float32 values above 0.5
_EXPONENT_OFFSET = (127 - 15) << 23  # between the biases of float32 and float16
# A call that is not inlined would need numba's handling of exceptions.
inlined = njit(forceinline=True)


@inlined
def widened(half: Any, is_bfloat: int) -> Float:
    """Return the value of these bits. A float16 that is NaN becomes infinite."""
    if is_bfloat:
        return np.uint32(half << 16).view(np.float32)
    unsigned = np.int32(half & ~SIGN)
    normal = np.uint32((unsigned << 13) + _EXPONENT_OFFSET).view(np.float32)
    size = normal if normal >= _FLOAT16_NORMAL else np.float32(unsigned) * _FLOAT16_STEP
    size = size if unsigned < _FLOAT16_INFINITY else np.float32(np.inf)
    return -size if half & SIGN else size


def as_float(value: Any) -> Float:
    """Return an element of Values as a float."""
    raise NotImplementedError("only compiled loops can call this")


@overload(as_float, jit_options={"forceinline": True}, strict=False)
def _as_float_by_type(value: Any) -> Any:
    if isinstance(value, types.Float):
        return lambda value: value
    is_bfloat = value == types.uint16
    return lambda value: widened(np.uint16(value), is_bfloat)


@inlined
def narrowed(value: Float, is_bfloat: int) -> Any:
    """Return the bits of the nearest value, with ties to even. The value must not be NaN."""
    bits: Any = np.float32(value).view(np.uint32)
    if is_bfloat:
        return np.uint16(np.uint32(bits + 0x7FFF + ((bits >> 16) & 1)) >> 16)
    size = abs(value)
    normal = np.uint16(np.uint32(bits - _EXPONENT_OFFSET + 0xFFF + ((bits >> 13) & 1)) >> 13)
    subnormal = np.uint16(np.float32(size + np.float32(0.5)).view(np.uint32))  # adding rounds it
    finite = normal if size >= _FLOAT16_NORMAL else subnormal
    unsigned = finite if size < _FLOAT16_OVERFLOW else np.uint16(_FLOAT16_INFINITY)
    return np.uint16(unsigned | ((bits >> 16) & SIGN))


@inlined
def rounded(value: Float, threshold: int, is_bfloat: int) -> Any:
    """Return the bits of a value that is rounded by a threshold. It must be within the range."""
    bits: Any = np.float32(value).view(np.uint32)
    if not is_bfloat:
        size = abs(value)
        normal = np.uint32((bits - _EXPONENT_OFFSET) << 3)
        subnormal = np.uint32(np.int32(min(size, _FLOAT16_NORMAL) * np.float32(2.0**40)))
        bits = np.uint32((normal if size >= _FLOAT16_NORMAL else subnormal) | (bits & 0x8000_0000))
    return np.uint16(np.uint32(bits + np.uint16(~threshold)) >> 16)
