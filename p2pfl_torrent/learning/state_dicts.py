"""Turns the swarm's arrays into a ``state_dict``."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.tensors import Arrays, ModelSpec
from p2pfl_torrent.learning.state import array_to_tensor, named_tensors
from p2pfl_torrent.learning.wrappers import OPACUS_PREFIX, name_unwrapper
from p2pfl_torrent.wording import some_of


@dataclass(frozen=True, slots=True)
class ModelOutline:
    """What a checkpoint does not show of a model.

    Attributes:
        names: of its tensors, with at least all that are not exchanged.
        complex_names: of those that are exchanged as pairs of floats.
    """

    names: tuple[str, ...] = ()
    complex_names: frozenset[str] = frozenset()


def outline_of(model: nn.Module) -> ModelOutline:
    """Return a model's outline, which does not refer to the model."""
    tensors = named_tensors(model)
    complex_names = frozenset(name for name, tensor in tensors.items() if tensor.is_complex())
    return ModelOutline(tuple(tensors), complex_names)


def to_state_dict(spec: ModelSpec, arrays: Arrays, outline: ModelOutline) -> dict[str, Any]:
    """Return copies of the arrays as tensors. Tied names share one tensor."""
    tensors = {}
    for name in (tensor.name for tensor in spec.tensors):
        tensor = array_to_tensor(arrays[name])
        tensors[name] = torch.view_as_complex(tensor) if name in outline.complex_names else tensor
    return tensors | {alias: tensors[name] for alias, name in spec.aliases}


def state_dict_for(model: nn.Module, tensors: Mapping[str, Any]) -> dict[str, Any]:
    """Return a model's own ``state_dict`` with these tensors, whatever wrappers the model has.

    Raises:
        ConfigError: the model lacks one of the tensors.
    """
    state: dict[str, Any] = model.state_dict()  # it has the layers' versions, which loading needs
    unwrapped = name_unwrapper(model)
    keys = {unwrapped(key): key for key in state}
    keys = {name.removeprefix(OPACUS_PREFIX): key for name, key in keys.items()} | keys
    lacking = []
    for name, tensor in tensors.items():
        if (key := keys.get(name) or keys.get(name.removeprefix(OPACUS_PREFIX))) is None:
            lacking.append(name)
        else:
            state[key] = tensor
    if lacking:
        raise ConfigError(
            f"The swarm's weights have {some_of(lacking)}, which this model lacks: pass a model "
            "with the same layers as the one that the peer trains."
        )
    return state
