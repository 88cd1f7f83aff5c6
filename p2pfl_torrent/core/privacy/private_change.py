"""Clips an update's change and adds Gaussian noise: DP-FedAvg (McMahan et al., ICLR 2018)."""

import math
from collections.abc import Callable, Iterator
from typing import Annotated

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, is_changed
from p2pfl_torrent.core.model.tiles import TILE, float64_change, widened, write_rounded

MAX_DEVIATIONS = 9.0  # ``standard_normal`` stays below this, because its inputs have 53 bits

GRID_BITS = 24  # the grid of changes and noise is this many bits below the deviation

RandomBytes = Callable[[int], bytes]
"""Returns so many random bytes. A real peer must use ``os.urandom``."""


class PrivacyTerms(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The part of a genesis about differential privacy.

    Attributes:
        clip_norm: the largest L2 norm of an update's change.
        noise_multiplier: standard deviation of the noise that hides an update, over ``clip_norm``.
        noise_shares: how many members' noise adds up to that; 1 without secure sums.
    """

    clip_norm: Annotated[float, msgspec.Meta(gt=0, le=1e9)]
    noise_multiplier: Annotated[float, msgspec.Meta(ge=0, le=1e6)]
    noise_shares: Annotated[int, msgspec.Meta(ge=1, le=1024)]

    @property
    def deviation(self) -> float:
        """Standard deviation of the noise that one member adds to each value."""
        return self.noise_multiplier * self.clip_norm / math.sqrt(self.noise_shares)

    @property
    def largest_change(self) -> float:
        """An upper bound on the change of a single value, with its noise."""
        return self.clip_norm + MAX_DEVIATIONS * self.deviation


def standard_normal(count: int, random_bytes: RandomBytes) -> npt.NDArray[np.float64]:
    """Return independent standard normal values, by the Box-Muller transform.

    numpy's generators are not used, because their state can be computed from their output.
    """
    pairs = (count + 1) // 2
    bits = np.frombuffer(random_bytes(16 * pairs), "<u8") >> np.uint64(11)
    uniform = (bits + 1.0) * 2.0**-53  # above 0, up to 1
    radius, angle = np.sqrt(-2 * np.log(uniform[:pairs])), 2 * np.pi * uniform[pairs:]
    return np.concatenate([radius * np.cos(angle), radius * np.sin(angle)])[:count]


def changed_buffer(spec: ModelSpec, arrays: Arrays, start: Arrays) -> str | None:
    """Return the name of a tensor that is no parameter and differs from ``start``, if any.

    Noise would ruin such a tensor: a variance could become negative.
    """
    for tensor in spec.tensors:
        name = tensor.name
        if not spec.is_trained(tensor) and is_changed(arrays[name], start[name]):
            return name
    return None


def privatize(
    spec: ModelSpec,
    arrays: Arrays,
    start: Arrays,
    terms: PrivacyTerms,
    random_bytes: RandomBytes,
    *,
    as_change: bool = False,
) -> dict[str, Array]:
    """Return ``start`` plus the clipped change of all parameters, plus noise.

    Other tensors have the values of ``start``, and so have frozen parameters that did not change.
    One that did gets all of the noise from this peer, since other members may add none to it.

    Args:
        as_change: return only the changes, as float64; those of other tensors are 0. Adding
            ``start``, which a dishonest lead can make huge, could round a share of the noise away.
    """
    names = [tensor.name for tensor in spec.tensors if spec.is_trained(tensor)]
    names = [n for n in names if n not in spec.frozen or is_changed(arrays[n], start[n])]
    changes = (change for name in names for _, change in _changes(arrays[name], start[name]))
    with np.errstate(over="ignore"):  # an infinite norm gives the factor 0
        norm = math.sqrt(sum(float(np.square(change).sum()) for change in changes))
    factor = terms.clip_norm / max(norm, terms.clip_norm)
    result: dict[str, Array] = {
        tensor.name: np.zeros(tensor.shape) if as_change else start[tensor.name]
        for tensor in spec.tensors
    }
    for name in names:
        before = start[name]
        deviation = terms.deviation * (math.sqrt(terms.noise_shares) if name in spec.frozen else 1)
        result[name] = np.empty(before.shape, result[name].dtype)
        for tile, change in _changes(arrays[name], before):
            change *= factor
            if terms.noise_multiplier:
                _add_noise(change, deviation, random_bytes)
            values = change if as_change else widened(before.reshape(-1)[tile]) + change
            with np.errstate(over="ignore"):
                write_rounded(result[name].reshape(-1)[tile], values)
    return result


def _add_noise(change: npt.NDArray[np.float64], deviation: float, random: RandomBytes) -> None:
    """Add noise in place, with change and noise on a common grid, so that their sum is exact.

    The low bits of a rounded sum would show whether the change was 0 (Mironov 2012). The change is
    rounded towards zero, which keeps it within its norm.
    """
    grid = math.ldexp(1.0, math.frexp(deviation)[1] - GRID_BITS)
    np.trunc(change / grid, out=change)
    change += np.rint(standard_normal(len(change), random) * (deviation / grid))
    change *= grid
    change += 0.0  # the sign of a zero would show that of the change


def _changes(array: Array, before: Array) -> Iterator[tuple[slice, npt.NDArray[np.float64]]]:
    for begin in range(0, array.size, TILE):
        tile = slice(begin, begin + TILE)
        yield tile, float64_change(array.reshape(-1)[tile], before.reshape(-1)[tile])
