"""Finds an optimizer's copies of the weights, which would undo an average."""

import re
from collections.abc import Collection, Sequence
from typing import Any

import torch
from torch import nn, optim

from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.learning.program_watch import (
    attached_memory,
    instances_of,
    parameters_of,
    with_subclasses,
)
from p2pfl_torrent.learning.tensor_bytes import is_sharded
from p2pfl_torrent.learning.tensor_memory import TensorMemory
from p2pfl_torrent.learning.weight_sample import spaced_values
from p2pfl_torrent.learning.wrappers import parameters_by_name

COMPARED = 64  # values of each parameter
TOLERANCE = 2.0**-7  # relative; a float32 copy differs from bfloat16 weights by half of this

# These keep weights of their own, such as the first ones or slow ones, and their steps return to
# them. Prodigy and DoG keep the first weights too, but only to measure a distance.
KEEPING_CLASSES = re.compile(
    "ScheduleFree|Lookahead|LookAhead|^Ranger(21|25|QH|VA|Lars)?$|MADGRAD|DAdaptSGD|COCOB|Mechanic"
    "|AccSGD|FTRL"
)
KEEPING_OPTIONS = {"weight_lr_power", "lookahead_k", "lookahead_alpha"}  # of their variants

HALVES = (torch.float16, torch.bfloat16)

Pair = tuple[torch.Tensor, torch.Tensor]
"""A parameter, and its copy."""


def keeps_weights(optimizer: object) -> bool:
    """Whether an optimizer is known to move the model towards weights in its state."""
    options = getattr(optimizer, "defaults", None) or {}
    if options.get("use_schedulefree") is False:
        return False
    return _is_keeping_class(type(optimizer)) or not KEEPING_OPTIONS.isdisjoint(options)


def _is_keeping_class(kind: type) -> bool:
    return any(KEEPING_CLASSES.search(base.__name__) for base in kind.__mro__)


def find_keeping_optimizers(model: nn.Module) -> list[Any]:
    """Return the program's optimizers of a model that are of such a class.

    A model has no reference to its optimizers, so this searches the heap if such a class exists.
    """
    kinds = filter(_is_keeping_class, with_subclasses([optim.Optimizer]))
    if not (found := instances_of(*kinds)):
        return []
    own = TensorMemory(model.parameters())
    return [each for each in found if any(tensor in own for tensor in parameters_of([each]))]


def sample_state(optimizer: Any) -> bytes:
    """Return a few values of each tensor of an optimizer's state that has its parameter's shape."""
    samples = [
        spaced_values(value).double().numpy().tobytes()
        for parameter, state in getattr(optimizer, "state", {}).items()
        if _has_state(parameter, state)
        for value in state.values()
        if _is_like(value, parameter)
    ]
    return b"".join(samples)


def not_optimized(optimizers: Sequence[Any], model: nn.Module, spec: ModelSpec) -> list[str]:
    """Return the exchanged parameters that need a gradient, and that no optimizer has."""
    optimized = TensorMemory(parameters_of(optimizers))
    parameters = parameters_by_name(model)
    exchanged = {t.name: parameters[t.name][1] for t in spec.tensors if t.name in parameters}
    return [n for n, p in exchanged.items() if p.requires_grad and p not in optimized]


def names_in_training(
    model: nn.Module, names: Collection[str], optimizers: Sequence[Any]
) -> list[str]:
    """Return those of these parameters that have a gradient, or are in one of the optimizers."""
    if not names:
        return []
    optimized = TensorMemory(parameters_of(optimizers))
    parameters = {name: p for name, (_, p) in parameters_by_name(model).items() if name in names}
    return [name for name, p in parameters.items() if p.grad is not None or p in optimized]


def has_foreign_tensors(optimizers: Sequence[Any], model: nn.Module) -> bool:
    """Whether an optimizer has tensors that are not the model's."""
    own = TensorMemory(model.parameters())
    return any(each not in own for each in parameters_of(optimizers))


def tensors_outside(optimizer: Any, model: nn.Module) -> list[torch.Tensor]:
    """Return the tensors that an optimizer can train, and that no peer of this process has."""
    own = TensorMemory([*model.parameters(), *model.buffers()])
    outside = [
        each for each in parameters_of([optimizer]) if each.requires_grad and each not in own
    ]
    if not outside:
        return []
    attached = attached_memory()
    return [each for each in outside if each not in attached]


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
    is_whole = isinstance(parameter, torch.Tensor) and not is_sharded(parameter)
    return is_whole and isinstance(state, dict) and bool(state)


def _is_like(value: Any, parameter: torch.Tensor) -> bool:
    is_dense = type(value) is torch.Tensor and not (value.is_sparse or value.is_complex())
    return is_dense and value.shape == parameter.shape


def _is_copy(value: Any, parameter: torch.Tensor) -> bool:
    if not _is_like(value, parameter):
        return False
    ours, theirs = (t.detach().flatten()[:COMPARED].cpu().double() for t in (parameter, value))
    return torch.allclose(theirs, ours, rtol=TOLERANCE, atol=0)
