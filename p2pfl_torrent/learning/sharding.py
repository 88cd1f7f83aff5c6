"""Moves the tensors of a model that is spread over several ranks to rank 0, and back."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TypeVar

import torch
from torch import nn

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.learning.rank_group import RankGroup
from p2pfl_torrent.learning.state import named_tensors
from p2pfl_torrent.learning.wrappers import unwrap_model

T = TypeVar("T")

_CHECKPOINTED = "_checkpoint_wrapped_module"  # in activation checkpointing's wrapper


class SpreadModel:
    """A model with DDP, FSDP2 or neither. Every rank must make the same calls.

    One tensor at a time is whole on a device.

    Attributes:
        whole: the model as one process would have it. If it is sharded, this is a copy on the CPU
            that cannot be run. Only rank 0 writes its tensors, and only those that are gathered;
            the others take no memory.
        outline: the names, types and shapes of the tensors, to compare them between ranks.

    Raises:
        ConfigError: the model is sharded in another way.
    """

    def __init__(self, model: nn.Module, group: RankGroup) -> None:
        is_fsdp1 = any(
            type(part).__name__ == "FullyShardedDataParallel" for part in model.modules()
        )
        if is_fsdp1 or any(hasattr(parameter, "ds_id") for parameter in model.parameters()):
            raise ConfigError(
                f"The model is sharded by {'FSDP1' if is_fsdp1 else 'DeepSpeed'}, whose shards a "
                "peer cannot read: use FSDP2 (fully_shard) or DDP."
            )
        self._model, self._group = model, group
        tensors = named_tensors(model)  # also makes FSDP2 put its shards back into the modules
        is_sharded = any(map(_is_sharded, tensors.values()))
        self.whole = _unwritten_copy(model, {}) if is_sharded else model
        self.outline = str([(name, each.dtype, each.shape) for name, each in tensors.items()])

    def run(self, function: Callable[[nn.Module], T]) -> T:
        """Call a function that runs the model, and leave the model with its shards.

        After a pass without gradients, FSDP2 keeps whole parameters, which no optimizer may get.
        """
        result = function(self._model)
        if self.whole is not self._model:
            self._model.state_dict()
        return result

    @torch.no_grad()
    def gather(self, names: Iterable[str]) -> None:
        """Copy tensors from the model to ``whole`` at rank 0."""
        if self.whole is not self._model:
            tensors, copies = named_tensors(self._model), named_tensors(self.whole)
            for name in names:
                tensor = whole_tensor(tensors[name])
                if self._group.is_first:
                    copies[name].copy_(tensor)

    @torch.no_grad()
    def scatter(self, names: Iterable[str]) -> None:
        """Copy tensors from ``whole`` at rank 0 into the model at every rank."""
        tensors, copies = named_tensors(self._model), named_tensors(self.whole)
        for name in names:
            target: Any = tensors[name]
            device = target.device if _is_sharded(target) else "cpu"
            if self._group.is_first:
                values = copies[name].to(device).contiguous()
            else:
                values = torch.empty(target.shape, dtype=target.dtype, device=device)
            if _is_sharded(target):
                from torch.distributed.tensor import distribute_tensor  # since torch 2.5

                values = distribute_tensor(values, target.device_mesh, target.placements)
            else:
                self._group.broadcast(values)
            target.copy_(values)


def whole_tensor(tensor: Any) -> torch.Tensor:
    """Return all values of a tensor. If it is sharded, every rank must call this."""
    whole: torch.Tensor = tensor.full_tensor() if _is_sharded(tensor) else tensor
    return whole


def _is_sharded(tensor: torch.Tensor) -> bool:
    return hasattr(tensor, "device_mesh")


def _unwritten_copy(module: nn.Module, copies: dict[int, Any]) -> nn.Module:
    """Return the same tree of modules without wrappers, so that it is cut into the same chunks.

    Args:
        copies: the tensors made so far by the ids of their originals, which keeps tied weights.
    """
    module = unwrap_model(module)
    if (inner := module._modules.get(_CHECKPOINTED)) is not None:
        return _unwritten_copy(inner, copies)
    copy: nn.Module = object.__new__(type(module))
    copy.__dict__.update(module.__dict__)
    nn.Module.__init__(copy)  # forgets hooks, tensors and children
    copy._non_persistent_buffers_set.update(module._non_persistent_buffers_set)
    for kind in ("_parameters", "_buffers"):
        for name, tensor in getattr(module, kind).items():
            if tensor is not None and id(tensor) not in copies:
                empty = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
                is_parameter = kind == "_parameters"
                copies[id(tensor)] = (
                    nn.Parameter(empty, tensor.requires_grad) if is_parameter else empty
                )
            getattr(copy, kind)[name] = copies.get(id(tensor))
    for name, child in module._modules.items():
        copy._modules[name] = None if child is None else _unwritten_copy(child, copies)
    return copy
