"""Finds a moving average that a program keeps beside its model."""

from __future__ import annotations

import gc
import sys
from typing import Any

from torch import nn

CLASSES = (
    ("torch.optim.swa_utils", "AveragedModel"),
    ("timm.utils.model_ema", "ModelEmaV2"),
    ("timm.utils.model_ema", "ModelEmaV3"),
    ("diffusers.training_utils", "EMAModel"),
)


def outside_average(model: nn.Module) -> str | None:
    """Return the class name of a moving average of the whole model, if the program has one.

    A model has no reference to its copies, so this searches the heap, in about 0.1 seconds.
    """
    if _search(model) is None:
        return None
    gc.collect()  # it may be left from an earlier training
    return _search(model)


def _search(model: nn.Module) -> str | None:
    classes = (getattr(sys.modules.get(module), name, None) for module, name in CLASSES)
    known = [each for kind in classes if kind for each in (kind, *kind.__subclasses__())]
    averages = (each for each in gc.get_referrers(*known) if type(each) in known)
    return next((type(each).__name__ for each in averages if _follows(each, model)), None)


def _follows(average: Any, model: nn.Module) -> bool:
    if not getattr(average, "n_averaged", 1):  # it may only ever average the swarm's models
        return False
    copies = list(average.parameters() if isinstance(average, nn.Module) else average.shadow_params)
    own = list(model.parameters())
    return len(copies) == len(own) and all(
        copy is not each and copy.shape == each.shape
        for copy, each in zip(copies, own, strict=True)
    )
