"""Converts an owner's change of a chunk to 32-bit words, and a sum of such words to an average.

A float becomes its change since the start of the round, times the owner's weight, in steps. So does
an integer of the model, exactly and in two words. A boolean becomes its change, unweighted. Two
more words follow: the weight, and a 1 whose sum shows whether all masks have cancelled.

The change of a buffer is rounded towards zero. So its mean lies between the start and the owners'
values, and a variance cannot become negative.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.model.chunk_values import has_diverged
from p2pfl_torrent.core.model.chunking import Layout, slice_of
from p2pfl_torrent.core.model.control_variates import SHARES
from p2pfl_torrent.core.model.tensors import Array, Arrays, Role, TensorSpec
from p2pfl_torrent.core.model.tiles import float64_change, widened, write_rounded
from p2pfl_torrent.core.secure_sums.masks import TILE_WORDS, WORD, Words

TRAILING_WORDS = 2
NOTABLE_CHANGE = 0.01  # of a buffer's value; a smaller change may be lost
ALMOST_ONE = 1 - 2.0**-40  # keeps float64's own rounding from carrying a buffer past zero


@dataclass(slots=True)
class Rounding:
    """What encoding has done to the changes of an update. Values are counted by tensor.

    Attributes:
        weight: the factor on the changes.
        cut: changes that were cut to the range.
        changed: changes that were not 0; for a buffer, notable ones.
        lost: those of them that were rounded to 0.
    """

    weight: int = 0
    cut: Counter[str] = field(default_factory=Counter)
    changed: Counter[str] = field(default_factory=Counter)
    lost: Counter[str] = field(default_factory=Counter)

    @property
    def mostly_lost(self) -> list[str]:
        """The tensors of which most changes were rounded to 0.

        The bias of a layer whose weight learns is left out. Softmax or a norm layer often cancels
        such a bias, and its changes are then only rounding errors.
        """
        lost = [name for name, count in self.changed.items() if 2 * self.lost[name] > count]
        learned = {name for name, count in self.changed.items() if count}.difference(lost)
        return [name for name in lost if f"{name.removesuffix('.bias')}.weight" not in learned]


@dataclass(frozen=True, slots=True)
class FixedPoint:
    """The encoding that all members of a swarm use.

    Attributes:
        members: how many values a sum can have.
        range: as ``SecureSumTerms.range``.
    """

    layout: Layout
    members: int
    range: float

    @property
    def max_steps(self) -> int:
        """The largest magnitude of a word, so that no sum overflows."""
        return (2**31 - 1) // self.members

    @property
    def step(self) -> float:
        """The weighted change that 1 stands for."""
        return self.range / self.max_steps

    def count_words(self, chunk: int) -> int:
        """Return the number of words of a chunk."""
        return self.layout.count_words(chunk) + TRAILING_WORDS

    def unfit_buffer(self, arrays: Arrays, start: Arrays) -> str | None:
        """Return why a buffer's change cannot be encoded, with its name; None if all can."""
        spec = self.layout.spec
        for tensor in (each for each in spec.tensors if each.size and not spec.is_trained(each)):
            values, before = arrays[tensor.name], start[tensor.name]
            if not tensor.is_float:
                if np.abs(_change(tensor, values, before)).max() > self.max_steps:
                    return (
                        f"The counter {tensor.name!r} has changed by more than {self.max_steps:,}"
                    )
            elif has_diverged(tensor.dtype, before, values):
                return f"The buffer {tensor.name!r} has changed from infinity or NaN to a number"
        return None

    def encode(
        self,
        chunk: int,
        arrays: Arrays,
        start: Arrays | None,
        weight: int,
        rounding: Rounding | None = None,
    ) -> Words:
        """Return the words of an owner's chunk. Without ``start``, ``arrays`` are the changes.

        Args:
            rounding: gets what was cut or lost.
        """
        words = np.empty(self.count_words(chunk), WORD)
        words[-TRAILING_WORDS:] = weight, 1
        offset, rounding = 0, rounding or Rounding()
        for tensor, values, before in self._tiles(chunk, arrays, start):
            steps = _change(tensor, values, before)
            role, is_changed = self.layout.spec.role(tensor), steps != 0
            with np.errstate(over="ignore"):  # infinity is cut like any other large value
                if role is Role.MEASURED:
                    is_changed = np.abs(steps) > NOTABLE_CHANGE * np.abs(widened(values))
                    np.trunc(steps * (ALMOST_ONE * weight / self.step), out=steps)
                elif role is not Role.COUNTED:
                    steps *= weight / self.step
                    np.rint(steps, out=steps)
            rounding.changed[tensor.name] += int(np.count_nonzero(is_changed))
            rounding.lost[tensor.name] += int(np.count_nonzero(is_changed & (steps == 0)))
            if max(steps.max(), -steps.min()) > self.max_steps:
                rounding.cut[tensor.name] += int(np.count_nonzero(np.abs(steps) > self.max_steps))
                np.clip(steps, -self.max_steps, self.max_steps, out=steps)
            values = self._in_two(steps, weight) if self.layout.spec.is_count(tensor) else steps
            words.view("<i4")[offset : offset + len(values)] = values
            offset += len(values)
            if tensor.name in self.layout.spec.controls and SHARES in self.layout.spec.controls:
                # Mean gradients need no warning: their owner keeps what ``as_summed`` returns.
                del rounding.lost[tensor.name], rounding.cut[tensor.name]
        return words

    def _in_two(self, changes: Array, weight: int) -> Array:
        """Return the quotient and the remainder of each weighted change by ``max_steps``."""
        return np.stack(np.divmod(changes.astype(np.int64) * weight, self.max_steps), 1).reshape(-1)

    def as_summed(self, values: Array, before: Array, weight: int) -> Array:
        """Return a parameter's values as a sum has them, with their change rounded and cut."""
        change = float64_change(values.reshape(-1), before.reshape(-1))
        with np.errstate(over="ignore"):
            steps = np.rint(change * (weight / self.step)).clip(-self.max_steps, self.max_steps)
        return _add_floats(before, steps, self.step / weight)

    def decode(
        self, chunk: int, total: Words, start: Arrays, owners: int, round: int = 0
    ) -> list[Array] | None:
        """Return the slices of a chunk's average; None if ``total`` is no sum of so many owners."""
        weight, count = map(int, total[-TRAILING_WORDS:])
        if count != owners or weight < owners:
            return None
        averages, offset = [], 0
        slices = self._slices(self.layout.means, chunk, start)
        for part, (tensor, before) in zip(self.layout.chunks[chunk].slices, slices, strict=True):
            if self.layout.spec.is_count(tensor):
                pairs = total.view("<i4")[offset : offset + 2 * before.size].astype(np.int64)
                offset += len(pairs)
                whole, rest = np.divmod(pairs[::2] * self.max_steps + pairs[1::2], weight)
                is_carried = np.add(rest / weight, self.layout.integer_offsets(part, round)) >= 1
                averages.append(_add_integers(before, whole + is_carried))
                continue
            sums = total.view("<i4")[offset : offset + before.size]
            offset += before.size
            if not tensor.is_float:
                change = (2 * sums.astype(np.int64) + owners) // (2 * owners)  # half rounds up
                averages.append(_add_integers(before, change))
                continue
            averages.append(_add_floats(before, sums, self.step / weight))
            if self.layout.has_thresholds:  # adding 0 has turned -0.0 into 0.0
                np.copyto(averages[-1], before, where=(sums == 0).reshape(before.shape))
            if has_diverged(tensor.dtype, averages[-1], before):
                return None
        return averages

    @staticmethod
    def _slices(layout: Layout, chunk: int, arrays: Arrays) -> Iterator[tuple[TensorSpec, Array]]:
        for part in layout.chunks[chunk].slices:
            yield layout.spec.tensors[part.tensor], layout.rows(arrays, part)

    def _tiles(
        self, chunk: int, arrays: Arrays, start: Arrays | None
    ) -> Iterator[tuple[TensorSpec, Array, Array | None]]:
        for part in self.layout.chunks[chunk].slices:
            tensor = self.layout.spec.tensors[part.tensor]
            values = slice_of(np.asarray(arrays[tensor.name]), part).reshape(-1)
            before = None if start is None else self.layout.rows(start, part).reshape(-1)
            for begin in range(0, values.size, TILE_WORDS):
                tile = slice(begin, begin + TILE_WORDS)
                yield tensor, values[tile], None if before is None else before[tile]


def _change(tensor: TensorSpec, values: Array, before: Array | None) -> npt.NDArray[np.float64]:
    if before is None:
        return widened(values)
    if tensor.is_float:
        return float64_change(values, before)
    return np.subtract(values.astype(np.int64), before.astype(np.int64)).astype(np.float64)


def _add_integers(before: Array, change: Array) -> Array:
    return np.add(before.reshape(-1), change).astype(before.dtype).reshape(before.shape)


def _add_floats(before: Array, sums: Array, factor: float) -> Array:
    result = np.empty(before.shape, before.dtype)
    for begin in range(0, before.size, TILE_WORDS):
        tile = slice(begin, begin + TILE_WORDS)
        values = widened(before.reshape(-1)[tile]) + np.multiply(sums[tile], factor)
        with np.errstate(over="ignore"):
            write_rounded(result.reshape(-1)[tile], values)
    return result
