"""Moves the tensors of a model that is spread over several ranks to rank 0, and back."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import compress
from typing import Any

import torch
from torch import nn

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.learning.device_copies import DeviceCopies, read_tensors
from p2pfl_torrent.learning.norm_layers import RUNNING_STATISTICS
from p2pfl_torrent.learning.ranks.rank_group import RankGroup, count_ranks
from p2pfl_torrent.learning.state import named_tensors, trainable_names
from p2pfl_torrent.learning.tensor_bytes import checksums, is_sharded, whole_tensor
from p2pfl_torrent.learning.wrappers import (
    CHECKPOINTED,
    name_unwrapper,
    unwrap_model,
    without_opacus,
)

DRIFT = 1e-5  # relative; replicas differ by less if a GPU has added in another order


class SpreadModel:
    """A model with DDP, FSDP2 or neither. Every rank must make the same calls.

    One tensor at a time is whole on a device.

    Args:
        patterns: as for ``without_opacus``.

    Attributes:
        model: the model that is trained.
        whole: the model as one process would have it. If it is sharded, this is a copy on the CPU
            that cannot be run. Only rank 0 writes its tensors, and only those that are gathered;
            the others take no memory.
        outline: the names, types and shapes of the tensors, and which are trained, to compare
            them between ranks.

    Raises:
        ConfigError: the model is sharded in another way.
    """

    def __init__(self, model: nn.Module, group: RankGroup, patterns: Sequence[str] = ()) -> None:
        is_fsdp1 = _has_fsdp1(model)
        if is_fsdp1 or any(hasattr(parameter, "ds_id") for parameter in model.parameters()):
            raise ConfigError(
                f"The model is sharded by {'FSDP1' if is_fsdp1 else 'DeepSpeed'}, whose shards a "
                "peer cannot read: use FSDP2 (fully_shard) or DDP."
            )
        self._outer, self._group = model, group
        self.model = model = without_opacus(model, patterns)
        tensors = named_tensors(model)  # also makes FSDP2 put its shards back into the modules
        has_shards = any(map(is_sharded, tensors.values()))
        self.whole = _unwritten_copy(model, {}) if has_shards else model
        trained = trainable_names(model)
        self.outline = str([(n, t.dtype, t.shape, n in trained) for n, t in tensors.items()])

    def run[T](self, function: Callable[[nn.Module], T]) -> T:
        """Call a function that runs the model, and leave the model with its shards.

        After a pass without gradients, FSDP2 keeps whole parameters, which no optimizer may get.
        """
        result = function(self._outer)
        if self.whole is not self.model:
            self.model.state_dict()
        return result

    @torch.no_grad()
    def gather(self, names: Iterable[str]) -> None:
        """Copy tensors from the model to ``whole`` at rank 0."""
        if self.whole is not self.model:
            tensors = named_tensors(self.model)
            wholes = named_tensors(self.whole)
            with DeviceCopies() as copies:
                for name in names:
                    tensor = whole_tensor(tensors[name])
                    if self._group.is_first:
                        copies.add(wholes[name], tensor)

    @torch.no_grad()
    def scatter(self, names: Iterable[str]) -> None:
        """Copy tensors from ``whole`` at rank 0 into the model at every rank."""
        tensors = named_tensors(self.model)
        wholes = named_tensors(self.whole)
        sources = ((name, wholes[name]) for name in names)
        with DeviceCopies() as copies:
            for name, source in read_tensors(sources) if self._group.is_first else sources:
                target: Any = tensors[name]
                values = self._from_first_rank(source)
                if is_sharded(target):
                    whole = copies.to_device(values, target.device_mesh.device_type, values.dtype)
                    copies.add(target.to_local(), _own_shard(whole, target))
                else:
                    copies.add(target, values)

    def _from_first_rank(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return rank 0's tensor on the CPU. Of the other ranks' only shape and dtype count."""
        if self._group.is_first:
            values = tensor.cpu().contiguous()
        else:
            values = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
        self._group.broadcast(values)
        return values

    @torch.no_grad()
    def differing(self, names: Sequence[str]) -> list[str]:
        """Return those tensors that the ranks should have copies of, and that differ.

        Running statistics may differ, and so may buffers that DDP takes from rank 0 anyway.
        """
        tensors, synced = named_tensors(self.model), _broadcast_buffers(self.model)
        names = [n for n in names if n not in synced and _has_copies(n, tensors[n])]
        sums = checksums((name, whole_tensor(tensors[name])) for name in names)
        codes = [int(sums[name], 16) >> 1 for name in names]
        names = list(compress(names, self._group.differ(codes)))
        wholes = (whole_tensor(tensors[name]).cpu() for name in names)
        apart = [not _is_close(ours, self._from_first_rank(ours)) for ours in wholes]
        return list(compress(names, self._group.at_any_rank(apart)))

    def not_replicated(self) -> set[str]:
        """Return the plain tensors that torch is told not to keep equal at all ranks.

        These are what DDP ignores, what it copies among some ranks only, and the shards that
        tensor parallelism leaves for DDP.
        """
        unwrapped = name_unwrapper(self.model)
        paths = [path for path, each in self.model.named_parameters() if hasattr(each, "_st_info")]
        for prefix, ddp in _ddp_wrappers(self.model):
            is_partial = ddp.process_group.size() < count_ranks()
            names = ddp.module.state_dict() if is_partial else ddp.parameters_to_ignore
            paths += [prefix + name for name in names]
        return set(map(unwrapped, paths))

    def at_any_rank(self, found: Iterable[str], names: Sequence[str]) -> list[str]:
        """Return those of the names that any rank has found."""
        own = set(found)
        return list(compress(names, self._group.at_any_rank([name in own for name in names])))


def _has_fsdp1(model: nn.Module) -> bool:
    """Whether FSDP1 has sharded a model. Its wrapper may be outside, as in Lightning."""
    return any(
        type(part).__name__ == "FullyShardedDataParallel"
        or any(getattr(each, "_fsdp_flattened", False) for each in part._parameters.values())
        or "_flat_param" in part._parameters
        for part in model.modules()
    )


def _own_shard(values: torch.Tensor, target: Any) -> torch.Tensor:
    """Return this rank's part of values that every rank has.

    By default torch takes them from the first rank of the tensor's mesh, which need not be rank 0.
    """
    from torch.distributed.tensor import distribute_tensor  # slow to import

    whole = distribute_tensor(values, target.device_mesh, target.placements, src_data_rank=None)
    return whole.to_local()


def _has_copies(name: str, tensor: Any) -> bool:
    """Whether several ranks have the same part of a tensor, and are meant to keep it equal."""
    if is_sharded(tensor):
        is_replicated = any(placement.is_replicate() for placement in tensor.placements)
        return is_replicated or bool(tensor.device_mesh.size() < count_ranks())
    return name.rpartition(".")[2] not in RUNNING_STATISTICS


def _broadcast_buffers(model: nn.Module) -> set[str]:
    """Return the names of the buffers that DDP overwrites with those of rank 0."""
    unwrapped = name_unwrapper(model)
    return {
        unwrapped(prefix + name)
        for prefix, ddp in _ddp_wrappers(model)
        if ddp.broadcast_buffers
        for name, _ in ddp.module.named_buffers()
        if name not in ddp.parameters_to_ignore
    }


def _ddp_wrappers(model: nn.Module) -> Iterator[tuple[str, Any]]:
    """Yield each DDP wrapper in a model, after the prefix of the paths inside it."""
    for path, part in model.named_modules():
        if isinstance(part, nn.parallel.DistributedDataParallel):
            yield f"{path}.module.".removeprefix("."), part


def _is_close(ours: torch.Tensor, first: torch.Tensor) -> bool:
    if not ours.is_floating_point():
        return torch.equal(ours, first)
    tolerance = max(DRIFT, torch.finfo(ours.dtype).eps / 8)
    ours, first = (each.float().nan_to_num(0, 0, 0) for each in (ours, first))
    return bool((ours - first).norm() <= tolerance * first.norm())


def _unwritten_copy(module: nn.Module, copies: dict[int, Any]) -> nn.Module:
    """Return the same tree of modules without wrappers, so that it is cut into the same chunks.

    Args:
        copies: the tensors made so far by the ids of their originals, which keeps tied weights.
    """
    module = unwrap_model(module)
    if (inner := module._modules.get(CHECKPOINTED)) is not None:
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
