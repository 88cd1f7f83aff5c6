"""Gives a site its part of a data set, for experiments in which all sites load the same one."""

from collections.abc import Mapping, Sized
from contextlib import suppress
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.parsing.number_conversion import as_int
from p2pfl_torrent.learning.demo.partition import parse_scheme, partition


def split_indices(
    labels: npt.ArrayLike | Sized, part: int, parts: int, scheme: str = "iid", seed: int = 0
) -> list[int]:
    """Return the indices of the samples in one part of a data set, in ascending order::

        mine = split_indices(labels, config.task.part, config.task.parts, "dirichlet(0.3)", seed)

    Each sample is in exactly one part, if all sites give the same labels, scheme and seed, and have
    the same version of NumPy. The built-in recipes split their data in the same way.

    Args:
        labels: the class of each sample: a list, an array, a tensor on the CPU, or a table with one
            column. ``iid`` only counts the labels, so it accepts any kind.
        part: which part, from 1 to ``parts``.
        scheme: ``iid`` draws parts of equal size. ``dirichlet(0.3)`` divides each class by random
            shares, which differ more for smaller numbers, and gives each part at least ten samples.
            ``label_skew(2)`` gives each part two classes. An empty text, the default of
            ``task.partition``, means ``iid``.

    Raises:
        ConfigError: an argument is wrong, a sample has no class although the scheme needs it, or
            there are too few samples for the parts.
    """
    parts = _whole_number("parts", parts, 1)
    part = _whole_number("part", part, 1)
    if part > parts:
        raise ConfigError(f"part is {part}, but there are {parts} parts: count from 1 to {parts}.")
    rng = np.random.default_rng(_whole_number("seed", seed, 0))
    count = _count_samples(labels)
    if scheme == "":
        scheme = "iid"
    classes = np.zeros(count) if parse_scheme(scheme)[0] == "iid" else _classes(labels, scheme)
    indices: list[int] = partition(scheme, classes, parts, rng)[part - 1].tolist()
    return indices


def _count_samples(labels: Any) -> int:
    if not isinstance(labels, str | bytes | Mapping):
        with suppress(TypeError):
            return len(labels)
        if shape := np.shape(labels):  # a sparse matrix has no length
            return int(shape[0])
    raise ConfigError(f"labels is {quoted(labels)}: give a list with one class for each sample.")


def _classes(labels: Any, scheme: str) -> npt.NDArray[Any]:
    """Return a class for each sample; ConfigError if a sample has none, or several."""
    no_classes = ConfigError(
        f"labels must have one class for each sample, to be split by {scheme}: give whole "
        "numbers or names, such as the argmax of one-hot labels, or the bins of a measurement."
    )
    try:
        classes = np.asarray(labels)
    except ValueError:  # rows of different lengths
        raise no_classes from None
    if not classes.ndim or classes.size != len(classes):
        raise no_classes
    if classes.dtype.kind in "OUS":  # in an array of text, NaN has become "nan"
        values = np.asarray(labels, dtype=object).ravel()
        if any(isinstance(value, list | set | dict | np.ndarray) for value in values):
            raise no_classes
        is_missing = np.array([_is_missing(value) for value in values])
    else:
        is_missing = classes != classes
    if len(gaps := np.flatnonzero(is_missing)):
        raise ConfigError(
            f"labels has no class for {len(gaps)} of {len(classes)} samples, first at index "
            f"{gaps[0]}: leave those samples out, give them a class of their own, or split by iid."
        )
    if classes.dtype.kind == "f" and (classes != classes.round()).any():
        raise no_classes
    try:
        np.unique(classes)
    except TypeError:  # numbers among names cannot be sorted
        raise no_classes from None
    return classes.ravel()


def _is_missing(label: object) -> bool:
    try:
        return label is None or bool(label != label)  # NaN and NaT differ from themselves
    except TypeError:  # pandas' NA is neither true nor false
        return True


def _whole_number(name: str, value: object, least: int) -> int:
    number = as_int(value)
    if number is None or number < least:
        raise ConfigError(f"{name} is {quoted(value)}: give a whole number from {least} on.")
    return number
