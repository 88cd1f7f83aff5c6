"""Converts the tensors that a program passes to ``sum`` to arrays, and their sums back."""

from typing import Any

import numpy.typing as npt
import torch


def is_tensor(value: object) -> bool:
    """Whether a value is a torch tensor."""
    return isinstance(value, torch.Tensor)


def tensor_to_array(tensor: torch.Tensor) -> npt.NDArray[Any]:
    """Return the values of a tensor of any device and layout; floats as float64."""
    values = tensor.detach().cpu().to_dense()
    dtype = torch.float64 if values.is_floating_point() else values.dtype
    return values.to(dtype, copy=True).numpy()  # numpy() makes its tensor unresizable


def array_to_tensor(array: npt.NDArray[Any]) -> torch.Tensor:
    """Return an array as a tensor on the CPU."""
    return torch.from_numpy(array)
