"""Reads a value that is passed to ``sum``: its size, its numbers and its labels."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping, Sequence
from numbers import Real
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.errors import SumError, quoted
from p2pfl_torrent.core.value_sums.messages import MAX_DIMENSIONS
from p2pfl_torrent.core.value_sums.origins import HASH_BYTES
from p2pfl_torrent.learning.summed_tensors import is_tensor, tensor_to_array


def count_numbers(value: Any) -> int:
    """Return how many numbers a value has, without copying it. Lists count as rectangular."""
    count = 1
    for _ in range(MAX_DIMENSIONS):
        if isinstance(value, Sequence) and not isinstance(value, (str, bytes, memoryview)):
            count, value = count * len(value), next(iter(value), 0)
    try:
        return count * int(math.prod(value.shape))
    except (AttributeError, RuntimeError, TypeError, ValueError):
        return count  # a number, or something that `to_array` refuses


def to_array(name: str, value: Any) -> npt.NDArray[Any]:
    """Return a copy of a value's numbers; SumError if it has anything else, or masked entries."""
    try:
        if _is_masked(value):
            raise SumError(
                f"{quoted(name)} has masked entries, which a sum would count: pass "
                "value.filled(0), and ~value.mask under another name to count the valid entries."
            )
        array = np.array(tensor_to_array(value) if is_tensor(value) else value)
        if array.dtype.kind == "O":  # as from a table whose columns have different types
            array = np.array(array.tolist())
        if array.dtype.kind in "biuf":
            return array
    except SumError:
        raise
    except (RuntimeError, TypeError, ValueError):
        pass  # such as a ragged list, or a tensor without data
    raise SumError(
        f"{quoted(name)} is {quoted(value)}, which cannot be summed: pass a real number, a numpy "
        "array or a tensor."
    )


def _is_masked(value: Any) -> bool:
    if isinstance(value, (list, tuple)):
        return any(map(_is_masked, value))
    return isinstance(value, np.ma.MaskedArray) and bool(np.any(value.mask))


def hash_labels(value: Any) -> bytes:
    """Return a hash of a value's labels in their order; empty if it has none."""
    labels = _labels(value)
    return hashlib.sha256(ascii(labels).encode()).digest()[:HASH_BYTES] if labels else b""


def _labels(value: Any) -> list[object]:
    """Return the labels of each axis. No library is imported for that, since all are optional."""
    if isinstance(value, (list, tuple)):
        own = [_plain(value._fields)] if hasattr(value, "_fields") else []
        return [*own, *filter(None, map(_labels, value))]
    if isinstance(axes := getattr(value, "axes", None), list):  # pandas
        return [_plain(tuple(axis)) for axis in axes]
    if isinstance(indexes := getattr(value, "indexes", None), Mapping):  # xarray
        return [_plain((name, *indexes.get(name, ()))) for name in value.dims]
    for attribute in ("column_names", "columns", "names"):  # Arrow, Polars, named tensors
        if isinstance(names := getattr(value, attribute, None), (list, tuple)) and any(names):
            return [_plain(tuple(names))]
    return []


def _plain(label: object) -> object:
    """Return a label as text. 1 equals 1.0, since one missing entry turns a column into floats."""
    if isinstance(label, tuple):
        return [_plain(part) for part in label]
    if isinstance(label, (Real, np.bool_)) and float(label).is_integer():
        return str(int(label))  # type: ignore[arg-type]
    return str(label)
