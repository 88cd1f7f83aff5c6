"""Converts the arguments of ``Peer.sum``, and holds its result."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from typing import Any

import numpy.typing as npt

from p2pfl_torrent.config import PeerConfig, SiteNames
from p2pfl_torrent.core.errors import SumError, quoted
from p2pfl_torrent.core.number_conversion import as_float
from p2pfl_torrent.core.value_sums.exact import check_size, unpack
from p2pfl_torrent.core.value_sums.messages import MAX_NAME, MAX_SHOWN, Result
from p2pfl_torrent.core.value_sums.origins import Origin
from p2pfl_torrent.learning.summed_tensors import array_to_tensor, is_tensor
from p2pfl_torrent.peer.summed_values import count_numbers, hash_labels, to_array


class SumResult(Mapping[str, Any]):
    """The result of ``sum``: a mapping from each name to its sum, the same at every member.

    A sum is a tensor on the CPU if this site passed a tensor. Otherwise it is a number, or a numpy
    array if it has dimensions. It is int64 if all members passed integers, and otherwise float64.

    Attributes:
        members: whose values it contains: their names in ``swarm.sites``, or else their PeerIds.
        by_site: for each member that passed ``show``, those numbers.
    """

    def __init__(
        self,
        sums: Mapping[str, Any],
        members: tuple[str, ...],
        by_site: Mapping[str, Mapping[str, float]],
    ) -> None:
        self._sums = dict(sums)
        self.members = members
        self.by_site = by_site

    def __getitem__(self, name: str) -> Any:
        return self._sums[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._sums)

    def __len__(self) -> int:
        return len(self._sums)

    def __repr__(self) -> str:
        return f"SumResult({self._sums!r}, members={self.members!r}, by_site={self.by_site!r})"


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
        if 0 < len(name) <= MAX_NAME and name.isprintable()
    }
    if not len(given) == len(shown) <= MAX_SHOWN:
        raise SumError(
            f"show is {quoted(given)}: it must be at most {MAX_SHOWN} single numbers, with names "
            f"of at most {MAX_NAME} characters."
        )
    return shown
