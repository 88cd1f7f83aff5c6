"""Sums of gradients per chunk, kept on the device of the parameters.

For a small model, the time is spent on calling torch, not on adding up. So each slice of a
parameter is summed without copying it, and all later steps handle the sums of all slices in one
call.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import torch


@dataclass(frozen=True, slots=True)
class ParameterSlice:
    """The rows of one parameter that belong to one chunk."""

    chunk: int
    rows: slice | None  # None: a 0-d parameter
    size: int  # elements

    def select(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return these rows of the parameter, or of a tensor with the same shape."""
        return tensor if self.rows is None else tensor[self.rows]


class DeviceSums:
    """Adds up sums over the slices of one device's parameters, without waiting for the device.

    Args:
        pieces: the slices of each parameter by its number. Parameters on other devices are
            included, but never added here.
        width: number of sums per slice.
    """

    def __init__(
        self, pieces: Sequence[Sequence[ParameterSlice]], width: int, device: torch.device
    ) -> None:
        self._pieces, self._width = pieces, width
        numbers = [number for number, each in enumerate(pieces) for _ in each]
        self._numbers = torch.tensor(numbers, device=device)  # the parameter of each slice
        self._dtype = dtype = widest_float(device)
        self._no_sum = torch.full((), torch.nan, dtype=dtype, device=device)
        self._steps = torch.zeros(len(numbers), 1, dtype=dtype, device=device)
        self._sums = torch.zeros(len(numbers), width, dtype=dtype, device=device)

    def add(
        self, slice_sums: Mapping[int, Sequence[torch.Tensor]], *, replace: bool = False
    ) -> None:
        """Add one observation of the gradients.

        A parameter with a sum that is not finite is left out of this observation.

        Args:
            slice_sums: number of a parameter -> 0-d sums of its slices, one slice after another.
            replace: whether to replace the previous sums instead of adding to them.
        """
        rows: list[torch.Tensor] = []
        for number, each in enumerate(self._pieces):
            rows += slice_sums.get(number) or [self._no_sum] * (len(each) * self._width)
        sums = torch.stack(rows).to(self._dtype).view(-1, self._width)
        invalid = torch.isfinite(sums.sum(1)).logical_not_().to(self._dtype)
        invalid_slices = invalid.new_zeros(len(self._pieces)).index_add_(0, self._numbers, invalid)
        counts = (invalid_slices == 0)[self._numbers].unsqueeze(1)
        if replace:
            self._sums = torch.where(counts, sums, self._sums)
            self._steps = torch.maximum(self._steps, counts.to(self._dtype))
        else:
            self._sums += torch.where(counts, sums, 0.0)
            self._steps += counts

    def forget(self, numbers: Collection[int]) -> None:
        """Drop the sums of the parameters with these numbers."""
        for number in numbers:
            is_other = (self._numbers != number).unsqueeze(1)
            self._sums *= is_other
            self._steps *= is_other

    def add_to(self, totals: Sequence[list[float]]) -> None:
        """Add each chunk's element count and sums to ``totals``. Waits for the device once."""
        pieces = [piece for each in self._pieces for piece in each]
        fetched = torch.cat([self._steps, self._sums], 1).tolist()
        for piece, (steps, *sums) in zip(pieces, fetched, strict=True):
            total = totals[piece.chunk]
            total[0] += steps * piece.size
            for index, value in enumerate(sums, 1):
                total[index] += value


def widest_float(device: torch.device) -> torch.dtype:
    """Return float64, or float32 if a device lacks it."""
    try:
        return torch.zeros(1, dtype=torch.float64, device=device).dtype
    except TypeError, RuntimeError:  # Apple's GPUs and some of Intel's lack it
        return torch.float32


def widen_half(tensor: torch.Tensor) -> torch.Tensor:
    """Convert half-precision values to float32, in which their squares and sums do not overflow."""
    return tensor if tensor.dtype in (torch.float32, torch.float64) else tensor.float()


def moment_sums(g: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Return the sums of abs(g), g and g * g."""
    absolute = g.abs()
    return absolute.sum(), g.sum(), absolute.square_().sum()
