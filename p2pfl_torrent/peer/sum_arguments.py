"""Checks and copies the arguments of ``Peer.sum``, and gives the sums their types again."""

import hashlib
import math
from collections.abc import Mapping, Sequence
from numbers import Real
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.config import PeerConfig, SiteNames
from p2pfl_torrent.core.errors import SumError, quoted
from p2pfl_torrent.core.parsing.number_conversion import as_float
from p2pfl_torrent.core.parsing.user_input import is_printable_name
from p2pfl_torrent.core.value_sums.exact import check_size, unpack
from p2pfl_torrent.core.value_sums.messages import MAX_DIMENSIONS, MAX_NAME, MAX_SHOWN, Result
from p2pfl_torrent.core.value_sums.origins import (
    HASH_BYTES,
    Origin,
)
from p2pfl_torrent.learning.summed_tensors import array_to_tensor, is_tensor, tensor_to_array
from p2pfl_torrent.peer.sum_result import SumResult


class SumArguments:
    """The arguments of one call of ``sum``, as copies.

    Raises:
        SumError: they are not names with numbers.
    """

    def __init__(self, values: object, show: object, origin: Origin) -> None:
        given = _named(values, "values")
        check_size([count_numbers(value) for value in given.values()])
        self.origin = origin
        self.arrays = {name: to_array(name, value) for name, value in given.items()}
        self.labels = {name: hash_labels(value) for name, value in given.items()}
        self.shown = _shown({} if show is None else _named(show, "show"))
        self._tensors = {name for name, value in given.items() if is_tensor(value)}

    def digest(self) -> str:
        """Return a hash of the values to sum."""
        hasher = hashlib.sha256(repr((self.origin.name, sorted(self.labels.items()))).encode())
        for name, array in sorted(self.arrays.items()):
            hasher.update(repr((name, array.shape, array.dtype.str)).encode() + array.tobytes())
        return hasher.hexdigest()

    def convert(self, result: Result, config: PeerConfig) -> SumResult:
        """Return a result with the types that were passed, and the sites' names."""
        names = SiteNames(config)
        return SumResult(
            self.with_types(unpack(result.fields, result.data)),
            tuple(sorted(map(names.of, result.owners))),
            dict(sorted((names.of(peer), shown) for peer, shown in result.shown.items())),
        )

    def with_types(self, arrays: Mapping[str, npt.NDArray[Any]]) -> dict[str, Any]:
        """Return sums with the types and in the order of the values that were passed."""
        order = [name for name in self.arrays if name in arrays] or arrays
        return {name: self._convert(name, arrays[name]) for name in order}

    def _convert(self, name: str, array: npt.NDArray[Any]) -> Any:
        if name in self._tensors:
            return array_to_tensor(array)
        return array if array.ndim else array.item()


def _named(given: object, argument: str) -> Mapping[str, Any]:
    if not isinstance(given, Mapping) or not all(isinstance(name, str) for name in given):
        raise SumError(
            f"The argument {argument} of sum is {quoted(given)}: it must be names with numbers, "
            "such as {'n': 120}."
        )
    # Subclasses, such as numpy's strings and enums, cannot be encoded.
    return {str.__str__(name): value for name, value in given.items()}


def _shown(given: Mapping[str, Any]) -> dict[str, float]:
    shown = {
        name: number
        for name, value in given.items()
        if (number := as_float(value)) is not None
        if 0 < len(name) <= MAX_NAME and is_printable_name(name)
    }
    if not len(given) == len(shown) <= MAX_SHOWN:
        raise SumError(
            f"show is {quoted(given)}: it must be at most {MAX_SHOWN} single numbers, with names "
            f"of at most {MAX_NAME} characters."
        )
    return shown


def count_numbers(value: Any) -> int:
    """Return how many numbers a value has, without copying it. Lists count as rectangular."""
    count = 1
    for _ in range(MAX_DIMENSIONS):
        if isinstance(value, Sequence) and not isinstance(value, (str, bytes, memoryview)):
            count, value = count * len(value), next(iter(value), 0)
    try:
        return count * int(math.prod(value.shape))
    except AttributeError, RuntimeError, TypeError, ValueError:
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
    except RuntimeError, TypeError, ValueError:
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
