"""Gives a site its part of a data set, for experiments in which all sites load the same one."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.number_conversion import as_int
from p2pfl_torrent.learning.demo.partition import parse_scheme, partition


def split_indices(
    labels: npt.ArrayLike, part: int, parts: int, scheme: str = "iid", seed: int = 0
) -> list[int]:
    """Return the indices of the samples in one part of a data set, in ascending order::

        mine = split_indices(labels, config.task.part, config.task.parts, "dirichlet(0.3)", seed)

    Each sample is in exactly one part, if all sites give the same labels, scheme and seed, and have
    the same version of NumPy. The built-in recipes split their data in the same way.

    Args:
        labels: the class of each sample: a list, an array, or a tensor on the CPU.
        part: which part, from 1 to ``parts``.
        scheme: ``iid`` draws parts of equal size. ``dirichlet(0.3)`` divides each class by random
            shares, which differ more for smaller numbers, and gives each part at least ten samples.
            ``label_skew(2)`` gives each part two classes.

    Raises:
        ConfigError: an argument is wrong, or there are too few samples for the parts.
    """
    parts = _whole_number("parts", parts, 1)
    part = _whole_number("part", part, 1)
    if part > parts:
        raise ConfigError(f"part is {part}, but there are {parts} parts: count from 1 to {parts}.")
    rng = np.random.default_rng(_whole_number("seed", seed, 0))
    classes = np.asarray(labels)
    if classes.ndim and parse_scheme(scheme)[0] == "iid":
        classes = np.zeros(len(classes))  # only their number matters
    if classes.ndim != 1 or (classes.dtype.kind == "f" and (classes != classes.round()).any()):
        raise ConfigError(
            f"labels must have one class for each sample, to be split by {scheme}: give whole "
            "numbers or names, such as the argmax of one-hot labels, or the bins of a measurement."
        )
    indices: list[int] = partition(scheme, classes, parts, rng)[part - 1].tolist()
    return indices


def _whole_number(name: str, value: object, least: int) -> int:
    number = as_int(value)
    if number is None or number < least:
        raise ConfigError(f"{name} is {quoted(value)}: give a whole number from {least} on.")
    return number
