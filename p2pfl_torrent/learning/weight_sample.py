"""Keeps a few of a model's values, to notice later that other weights were loaded or trained."""

import weakref
from collections.abc import Collection, Iterable
from typing import Any

import torch
from torch import nn

from p2pfl_torrent.learning.tensor_bytes import has_values
from p2pfl_torrent.learning.wrappers import name_unwrapper

VALUES = 64  # of each parameter
CASTS = (torch.float64, torch.float32, torch.float16, torch.bfloat16)


class WeightSample:
    """Values of the parameters with these names. It does not keep the model alive."""

    def __init__(self, model: nn.Module, names: Collection[str]) -> None:
        self._model = weakref.ref(model)
        self._values = _read(model, names)

    def is_changed(self) -> bool:
        """Whether the model still exists, and has values that no move or cast explains."""
        if (model := self._model()) is None:
            return False
        return not all(
            any(self._values[name].to(cast).double().equal(values) for cast in CASTS)
            for name, values in _read(model, self._values).items()
        )


def is_plain(tensor: Any) -> bool:
    """Whether this is a dense tensor of floats, whose values one process can read."""
    is_dense = type(tensor) in (torch.Tensor, nn.Parameter) and tensor.layout == torch.strided
    return is_dense and tensor.is_floating_point() and not tensor.is_meta


def spaced_values(tensor: torch.Tensor) -> torch.Tensor:
    """Return a copy of evenly spaced values of a tensor, on the CPU."""
    return tensor.detach().flatten()[:: tensor.numel() // VALUES + 1].to("cpu", copy=True)


def sample_values(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """Return the ``spaced_values`` of several tensors, as one vector of float64."""
    return torch.cat([spaced_values(each).double() for each in tensors])


def _read(model: nn.Module, names: Collection[str]) -> dict[str, torch.Tensor]:
    unwrapped = name_unwrapper(model)
    found = {}
    for path, parameter in model.named_parameters():
        is_dense = type(parameter) is nn.Parameter and parameter.layout is torch.strided
        if (
            unwrapped(path) in names
            and is_dense
            and has_values(parameter)
            and parameter.dtype in CASTS
        ):
            found[unwrapped(path)] = spaced_values(parameter).double().nan_to_num()
    return found
