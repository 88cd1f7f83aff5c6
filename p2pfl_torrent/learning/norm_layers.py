"""Norm layers in federated averaging: what is exchanged, and how statistics are recomputed."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, Literal, cast, get_args

import torch
from torch import nn

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.learning.wrappers import name_unwrapper

NormPolicy = Literal["average", "local", "recalibrate", "restate", "auto"]
"""What happens to norm layers:

- ``average``: they are exchanged like all other tensors, buffers included;
- ``local``: they are not exchanged (FedBN, Li et al., ICLR 2021). This helps if the peers' inputs
  look different, but the peers then have no common model;
- ``recalibrate``: weights are averaged. Running statistics are not exchanged, but recomputed with
  the merged weights by `recalibrate`;
- ``restate`` and ``auto``: they are exchanged, and a peer corrects BatchNorm while its site trains.
"""

RUNNING_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")

# Matched with class names, which finds norm layers of other libraries (LlamaRMSNorm, T5LayerNorm,
# FrozenBatchNorm2d).
_NORM_KINDS = ("BatchNorm", "LayerNorm", "GroupNorm", "InstanceNorm", "RMSNorm")

Batch = torch.Tensor | tuple[torch.Tensor, ...] | list[torch.Tensor]


def is_norm(module: nn.Module) -> bool:
    """Whether this is a single norm layer, by the name of its class or a base class."""
    return next(module.children(), None) is None and _is_named_as_norm(module)


def _is_named_as_norm(module: nn.Module, kinds: Sequence[str] = _NORM_KINDS) -> bool:
    names = [cls.__name__ for cls in type(module).__mro__]
    names.append(getattr(module, "original_name", ""))  # of modules that TorchScript compiled
    return any(kind in name for name in names for kind in kinds)


def batch_norms(model: nn.Module) -> dict[str, nn.Module]:
    """Return a model's BatchNorm layers, by the prefix of their tensors' names.

    A layer that shares a tensor with another module is left out.
    """
    unwrapped = name_unwrapper(model)
    owners = Counter(tensor for module in model.modules() for tensor in _own_tensors(module))
    return {
        unwrapped(f"{path}.".removeprefix(".")): module
        for path, module in model.named_modules()
        if _is_named_as_norm(module, ["BatchNorm"]) and hasattr(module, "eps")
        if all(owners[tensor] == 1 for tensor in _own_tensors(module))
    }


def _own_tensors(module: nn.Module) -> list[torch.Tensor]:
    return [*module.parameters(recurse=False), *module.buffers(recurse=False)]


def exchanged_norms(model: nn.Module, spec: ModelSpec, tensors: Sequence[str]) -> dict[str, float]:
    """Return the ``eps`` of each of ``batch_norms`` whose tensors of these names are exchanged."""
    vectors = {t.name: t.shape for t in spec.tensors if t.is_float and len(t.shape) == 1}
    found = {}
    for prefix, module in batch_norms(model).items():
        shapes = {vectors.get(prefix + name) for name in tensors}
        if len(shapes) == 1 and None not in shapes:
            found[prefix] = float(cast(Any, module).eps)
    return found


def local_tensors(model: nn.Module, policy: NormPolicy) -> dict[str, torch.Tensor]:
    """Return the tensors that this policy excludes from the exchange, by their paths."""
    if policy not in get_args(NormPolicy):
        raise ConfigError(
            f"Unknown norm_policy {policy!r}: choose average, local, recalibrate, restate or auto."
        )
    excluded: dict[str, torch.Tensor] = {}
    for prefix, module in model.named_modules(remove_duplicate=False):
        # A norm layer may have children, such as an activation or parametrizations.
        if policy in ("local", "recalibrate") and _is_named_as_norm(module):
            # state_dict() would copy tensors, run hooks and include the children.
            own = {**module._parameters, **module._buffers}
            if isinstance(inner := getattr(module, "parametrizations", None), nn.Module):
                own |= dict(inner.named_parameters("parametrizations"))
                own |= dict(inner.named_buffers("parametrizations"))
            for name, tensor in own.items():
                if tensor is not None and (policy == "local" or name in RUNNING_STATISTICS):
                    excluded[f"{prefix}.{name}" if prefix else name] = tensor
    return excluded


def unset_ranges(model: nn.Module) -> list[str]:
    """Return the paths of the buffers in which running quantisation observers begin at infinity."""
    paused = [
        f"{path}."
        for path, part in model.named_modules()
        if not getattr(part, "observer_enabled", 1)
    ]
    return [
        path
        for path, buffer in model.named_buffers()
        if path.endswith((".min_val", ".max_val"))
        and not path.startswith(tuple(paused))
        and torch.isinf(buffer).any()
    ]


@torch.no_grad()
def recalibrate(model: nn.Module, batches: Iterable[Batch]) -> int:
    """Recompute the running statistics of all norm layers from forward passes.

    The statistics become the mean over all batches, which count alike, so batches should be of
    similar size. Only norm layers with running statistics run in train mode, so dropout is off.
    Modes and momenta are restored afterwards, and no gradients are computed.

    Args:
        model: called with one tensor.
        batches: tensors, or tuples whose first entry is the input; moved to the model's device.

    Returns:
        The number of batches used. If no layer has running statistics, this is 0 and the batches
        are not read.

    Raises:
        ConfigError: there was no batch. In this case, and if a forward pass fails, the statistics
            do not change.
    """
    layers = [module for module in model.modules() if _has_statistics(module)]
    if not layers:
        return 0
    tensor = next(model.parameters(), None)
    device = tensor.device if tensor is not None else torch.device("cpu")
    count = 0
    # Buffers that were made in inference mode can be written only in it.
    is_inference = any(buffer.is_inference() for layer in layers for buffer in layer.buffers())
    with torch.inference_mode() if is_inference else nullcontext(), _recomputing(model, layers):
        for batch in batches:
            count += 1
            for layer in layers:
                if isinstance(layer, nn.modules.instancenorm._InstanceNorm):
                    layer.momentum = 1 / count  # None would do the same, but is not supported here
            _forward(model, _input(batch).to(device))
        if not count:
            raise ConfigError(
                "Cannot recalibrate norm layers without a batch: pass data that can be gone "
                "through again each round, such as a list or a DataLoader, no generator."
            )
    return count


def _input(batch: object) -> torch.Tensor:
    x = batch[0] if isinstance(batch, (tuple, list)) and batch else batch
    if not isinstance(x, torch.Tensor):
        raise ConfigError(
            f"A batch to recalibrate norm layers with must be a tensor, or a tuple with the input "
            f"first, not {type(x).__name__}."
        )
    return x


def _forward(model: nn.Module, x: torch.Tensor) -> None:
    try:
        model(x)
    except ValueError as error:  # raised by torch for one value per channel: it has no variance
        raise ConfigError(
            f"A batch {list(x.shape)} to recalibrate norm layers with does not go through the "
            f"model: {error}"
        ) from error


def _has_statistics(module: nn.Module) -> bool:
    return (
        isinstance(module, nn.modules.batchnorm._NormBase)
        and module.track_running_stats
        and module.running_mean is not None
    )


@contextmanager
def _recomputing(model: nn.Module, layers: list[nn.Module]) -> Iterator[None]:
    """Let norm layers accumulate new statistics, and restore the old ones on failure."""
    modes = [(module, module.training) for module in model.modules()]
    typed_layers = [cast(Any, layer) for layer in layers]
    momenta = [norm.momentum for norm in typed_layers]
    before = [
        {name: buffer.clone() for name, buffer in norm.named_buffers()} for norm in typed_layers
    ]
    torch.clear_autocast_cache()  # it may have casts of earlier weights
    model.eval()
    for norm in typed_layers:
        norm.reset_running_stats()
        norm.momentum = None  # a cumulative average
        norm.train()
    try:
        yield
    except BaseException:
        for norm, old in zip(typed_layers, before, strict=True):
            for name, buffer in norm.named_buffers():
                buffer.copy_(old[name])
        raise
    finally:
        torch.clear_autocast_cache()  # casts without a gradient would keep the next step from one
        for norm, momentum in zip(typed_layers, momenta, strict=True):
            norm.momentum = momentum
        for module, training in modes:
            module.training = training
