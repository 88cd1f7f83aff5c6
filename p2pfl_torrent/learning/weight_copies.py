"""Finds copies of the weights in an optimizer, with which its next step would undo an average."""

from __future__ import annotations

import torch
from torch import nn, optim

from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.learning.wrappers import parameters_by_name

COMPARED = 64  # values of each parameter
TOLERANCE = 2.0**-7  # relative; a float32 copy differs from bfloat16 weights by half of this


def trains_copies(optimizer: optim.Optimizer, model: nn.Module, spec: ModelSpec) -> bool:
    """Whether an optimizer has tensors of its own in place of the model's exchanged parameters."""
    optimized = {_memory(each) for group in optimizer.param_groups for each in group["params"]}
    parameters = parameters_by_name(model)
    own = {_memory(parameter) for _, parameter in parameters.values()}
    exchanged = (parameters[t.name][1] for t in spec.tensors if t.name in parameters)
    trainable = {_memory(parameter) for parameter in exchanged if parameter.requires_grad}
    return bool(optimized - own) and bool(trainable - optimized)


def copy_in_state(optimizer: optim.Optimizer) -> str | None:
    """Return the key under which an optimizer's state has a copy of every parameter, if any."""
    keys: set[str] | None = None
    for parameter, state in optimizer.state.items():
        if _has_state(parameter, state) and parameter.any():  # zeros equal any fresh state
            copies = {key for key, value in state.items() if _is_copy(value, parameter)}
            if not (keys := copies if keys is None else keys & copies):
                break
    return min(keys) if keys else None


def _has_state(parameter: object, state: object) -> bool:
    """Whether an entry of the state is about a parameter. Some optimizers add others."""
    return isinstance(parameter, torch.Tensor) and isinstance(state, dict) and bool(state)


def _memory(tensor: torch.Tensor) -> int:
    """Return a number that is equal for tensors that share their values."""
    try:
        return tensor.untyped_storage().data_ptr()
    except (RuntimeError, ValueError):  # sharded, or without a shape yet
        return id(tensor)


def _is_copy(value: object, parameter: torch.Tensor) -> bool:
    if type(value) is not torch.Tensor or value.shape != parameter.shape or value.is_sparse:
        return False
    ours, theirs = (t.detach().flatten()[:COMPARED].cpu().double() for t in (parameter, value))
    return torch.allclose(theirs, ours, rtol=TOLERANCE, atol=0)
