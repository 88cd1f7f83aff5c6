"""Finds the moving averages that a program keeps beside its model."""

import sys
from collections.abc import Collection
from typing import Any

import torch
from torch import nn

from p2pfl_torrent.learning.program_watch import attached_memory, instances_of, with_subclasses
from p2pfl_torrent.learning.tensor_bytes import shapes_of

CLASSES = (
    ("torch.optim.swa_utils", "AveragedModel"),
    ("timm.utils.model_ema", "ModelEmaV2"),
    ("timm.utils.model_ema", "ModelEmaV3"),
    ("diffusers.training_utils", "EMAModel"),
)
ROUNDING = 1e-6  # relative; of a few operations in float32


def _imported_classes() -> list[type]:
    classes = (getattr(sys.modules.get(module), name, None) for module, name in CLASSES)
    return [kind for kind in classes if kind is not None]


def average_class_names() -> set[str]:
    """Return the names by which ``chunk.exclude`` can declare moving averages private."""
    imported = with_subclasses(_imported_classes())
    return {name for _, name in CLASSES} | {kind.__name__ for kind in imported}


def outside_averages(private: Collection[str]) -> list[Any]:
    """Return the moving averages that no peer was given, except those of the private classes."""
    averages = [
        each
        for each in instances_of(*_imported_classes())
        if not any(kind.__name__ in private for kind in type(each).__mro__)
    ]
    if not averages:
        return []
    attached = attached_memory()
    return [each for each in averages if not any(t in attached for t in tensors_of(each))]


def is_average_of(average: Any, module: nn.Module) -> bool:
    """Whether a moving average has a tensor for each of the module's parameters."""
    return shapes_of(tensors_of(average)) == shapes_of(module.parameters())


def has_moved_towards(before: torch.Tensor, after: torch.Tensor, target: torch.Tensor) -> bool:
    """Whether samples of an average have moved straight towards a target, apart from rounding."""
    way = target - before
    share = way.dot(after - before) / way.dot(way).clamp(min=torch.finfo(way.dtype).tiny)
    deviation = after - (before + share * way)
    return bool(deviation.norm() <= ROUNDING * after.norm())


def tensors_of(average: Any) -> list[torch.Tensor]:
    """Return the tensors in which a moving average keeps the parameters."""
    if isinstance(average, nn.Module):  # another thread may still be constructing it
        return list(average.parameters()) if "_modules" in vars(average) else []
    return list(getattr(average, "shadow_params", ()))
