"""Finds the user's optimizers, and reads their state and the gradients that a step will use."""

import re
import sys
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from typing import Any, cast

import torch
from torch import optim
from torch.utils.hooks import RemovableHandle

from p2pfl_torrent.core.parsing.user_input import is_sequence
from p2pfl_torrent.learning.wrappers import unwrap_optimizer

Optimizers = optim.Optimizer | Sequence[optim.Optimizer]
"""One optimizer, or all of a model that has several."""


OWN_RATE_CLASSES = re.compile("Prodigy|DAdapt|DoW?G|COCOB|Mechanic|Momo")
OWN_RATE_OPTIONS = {"d0", "growth_rate", "reps_rel"}  # of Prodigy, D-Adaptation and DoG


def all_optimizers(given: object) -> list[Any]:
    """Return the given optimizers, and those inside them, as in ``ZeroRedundancyOptimizer``."""
    found: dict[int, Any] = {}
    if isinstance(given, Mapping):
        given = list(given.values())
    if given is not None:
        for each in given if is_sequence(given) else [given]:
            _collect(each, found)
    return list(found.values())


def _collect(optimizer: object, found: dict[int, Any]) -> None:
    # As a nested function, this would be a cycle that keeps the optimizers alive.
    if id(optimizer) not in found:
        found[id(optimizer)] = optimizer
        for value in getattr(optimizer, "__dict__", {}).values():
            for inner in filter(_is_optimizer, _members(value)):
                _collect(inner, found)


def stepping_optimizers(given: object) -> list[Any]:
    """Return the optimizers whose ``step`` sees the final gradients: those inside all wrappers.

    Inside Opacus, the gradients have their noise. ``ZeroRedundancyOptimizer`` counts as no wrapper,
    because the optimizer in it has only one rank's parameters.
    """
    found = all_optimizers(given)
    shards = [each.optim for each in found if _is_zero_redundancy(each) and hasattr(each, "optim")]
    return [
        each
        for each in found
        if _is_zero_redundancy(each) or (len(all_optimizers(each)) == 1 and each not in shards)
    ]


def _is_zero_redundancy(optimizer: object) -> bool:
    return any(kind.__name__ == "ZeroRedundancyOptimizer" for kind in type(optimizer).__mro__)


def _members(value: object) -> Iterator[object]:
    if isinstance(value, dict):
        return iter(value.values())
    return iter(value if isinstance(value, (list, tuple)) else [value])


def _is_optimizer(value: object) -> bool:
    has_parameters = hasattr(value, "param_groups") or hasattr(value, "param_group")
    return has_parameters and callable(getattr(value, "step", None))


def finds_own_rate(optimizer: object) -> bool:
    """Whether an optimizer is known to estimate its learning rate from the gradients."""
    if any(OWN_RATE_CLASSES.search(kind.__name__) for kind in type(optimizer).__mro__):
        return True
    return not OWN_RATE_OPTIONS.isdisjoint(getattr(optimizer, "defaults", None) or ())


def has_state(optimizer: object) -> bool:
    """Whether an optimizer keeps its state as torch's optimizers do."""
    return isinstance(getattr(optimizer, "state", None), MutableMapping)


def uncompiled[T](hook: Callable[..., T]) -> Callable[..., T]:
    """Return a hook that ``torch.compile`` leaves out of a compiled step."""
    if "torch._dynamo" not in sys.modules:  # then nothing is compiled, and importing is slow
        return hook
    return cast("Callable[..., T]", torch.compiler.disable(hook))  # type: ignore[no-untyped-call]


def records_cuda_graph() -> bool:
    """Whether this thread's operations are being captured, to be replayed on the same memory."""
    has_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    return bool(has_gpu and torch.cuda.is_current_stream_capturing())


def call_before_updates(optimizer: Any, function: Callable[[Any], object]) -> RemovableHandle:
    """Call ``function(optimizer)`` in each step, when the gradients exist and are not used yet.

    A step with a closure, as in Lightning, computes the gradients itself. The function then
    follows the closure's first call.
    """

    def hook(inner: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        is_positional = len(args) > 1  # args[0] is the optimizer
        closure = args[1] if is_positional else kwargs.get("closure")
        if not callable(closure):
            function(inner)
            return None
        is_first = True

        def followed() -> object:
            nonlocal is_first
            loss = closure()
            if is_first:
                is_first = False
                function(inner)
            return loss

        if is_positional:
            return (args[0], followed, *args[2:]), kwargs
        return args, {**kwargs, "closure": followed}

    handle: RemovableHandle = unwrap_optimizer(optimizer).register_step_pre_hook(hook)
    return handle


def gradient_scale(optimizer: object) -> torch.Tensor | None:
    """Return the factor that the gradients still have in this step; None if they are unscaled.

    A ``GradScaler`` leaves it to a fused optimizer to unscale them, and to skip the step.
    """
    return getattr(optimizer, "grad_scale", None)


def skips_step(optimizer: object) -> bool:
    """Whether a fused optimizer will skip this step, because a scaled gradient has overflowed."""
    return bool(getattr(optimizer, "found_inf", False))
