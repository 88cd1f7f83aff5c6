"""Reads and resets the state of the user's optimizers, and the gradients that a step will use."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from typing import Any, TypeVar, cast

import torch
from torch import optim
from torch.utils.hooks import RemovableHandle

from p2pfl_torrent.core.parsing.user_input import is_sequence
from p2pfl_torrent.learning.wrappers import unwrap_optimizer

Optimizers = optim.Optimizer | Sequence[optim.Optimizer]
"""One optimizer, or all of a model that has several."""

_T = TypeVar("_T")

OWN_RATE_CLASSES = re.compile("Prodigy|DAdapt|DoW?G|COCOB|Mechanic|Momo")
OWN_RATE_OPTIONS = {"d0", "growth_rate", "reps_rel"}  # of Prodigy, D-Adaptation and DoG

# The optimizers of torch whose state is all zeros before the first step, apart from `_first_value`.
KNOWN = frozenset(
    "Adadelta Adafactor Adam Adamax AdamW ASGD Muon NAdam RAdam RMSprop Rprop SGD".split()
)

# Entries of the state that only the constructor creates, by the optimizer's class. Other
# classes of these names, such as timm's Lookahead, create their state in a step.
MADE_BY_CONSTRUCTOR = {
    "Lookahead": {"slow_params", "cached_params"},
    "SaRA": {"mask"},
    "SPAM": {"total_step"},
}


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


def uncompiled(hook: Callable[..., _T]) -> Callable[..., _T]:
    """Return a hook that ``torch.compile`` leaves out of a compiled step."""
    if "torch._dynamo" not in sys.modules:  # then nothing is compiled, and importing is slow
        return hook
    return cast("Callable[..., _T]", torch.compiler.disable(hook))  # type: ignore[no-untyped-call]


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


# Resets optimizers, without freeing memory on which a CUDA graph may replay their steps.


def fails_after_reset(optimizer: Any) -> bool:
    """Whether an optimizer is known to need state that none of its steps would create again."""
    names = (kind.__name__ for kind in type(optimizer).__mro__)
    needed = {key for name in names for key in MADE_BY_CONSTRUCTOR.get(name, ())}
    if not needed or not has_state(optimizer):
        return False
    states = [optimizer.state, *optimizer.state.values()]
    return any(isinstance(state, dict) and not needed.isdisjoint(state) for state in states)


def reset_optimizers(given: object) -> None:
    """Give all optimizers the state that they had when they were created."""
    optimizers = list(filter(has_state, all_optimizers(given)))
    # A wrapper may offer the state of the optimizer inside as its own.
    in_place = {id(each.state): each for each in optimizers if _resets_in_place(each)}
    for optimizer in optimizers:
        if id(optimizer.state) not in in_place:
            optimizer.state.clear()
    for optimizer in in_place.values():
        _overwrite_state(optimizer)


def _resets_in_place(optimizer: Any) -> bool:
    if isinstance(optimizer, optim.Adagrad):  # its steps expect its state to exist
        return True
    # A graph may have been captured before the peer was created, so any process with CUDA counts.
    has_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    return has_gpu and _has_known_state(optimizer)


def _has_known_state(optimizer: Any) -> bool:
    kind = type(optimizer)
    if kind.__name__ not in KNOWN or kind is not getattr(optim, kind.__name__, None):
        return False
    # SGD does not dampen the step that creates its momentum.
    return not any(group.get("dampening") for group in optimizer.param_groups)


@torch.inference_mode()  # tensors that were made in this mode can be written only in it
def _overwrite_state(optimizer: Any) -> None:
    if isinstance(optimizer, optim.Adagrad):
        for state in optimizer.state.values():
            state["step"].zero_()
            state["sum"].fill_(optimizer.defaults["initial_accumulator_value"])
        return
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            for key, value in optimizer.state.get(parameter, {}).items():
                if isinstance(value, torch.Tensor):
                    value.fill_(_first_value(key, group))


def _first_value(key: str, group: dict[str, Any]) -> float:
    if key in ("eta", "step_size"):  # of ASGD and Rprop
        return float(group["lr"])
    return 1.0 if key in ("mu", "mu_product") else 0.0  # of ASGD and NAdam


class GraphWatch:
    """Notices if a CUDA graph has the step of an optimizer that cannot be reset in place."""

    def __init__(self, given: object) -> None:
        optimizers = [each for each in all_optimizers(given) if len(all_optimizers(each)) == 1]
        others = [each for each in optimizers if not isinstance(each, optim.Adagrad)]
        self._unknown = [each for each in others if not _has_known_state(each)]
        self._captured: list[Any] = []
        hook = uncompiled(self._before_step)
        hooked = (each for each in self._unknown if hasattr(each, "_optimizer_step_pre_hooks"))
        self._hooks = [call_before_updates(each, hook) for each in hooked]

    def _before_step(self, optimizer: Any) -> None:
        if records_cuda_graph():
            self._captured.append(optimizer)

    def captured(self) -> str | None:
        """Return the class name of such an optimizer, if there is one."""
        if not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            return None
        flagged = [each for each in self._unknown if _is_capturable(each)]
        return next((type(each).__name__ for each in [*self._captured, *flagged]), None)

    def close(self) -> None:
        """Remove the hooks, and forget the optimizers."""
        while self._hooks:
            self._hooks.pop().remove()
        self._unknown = []
        self._captured = []


def _is_capturable(optimizer: Any) -> bool:
    options = [*getattr(optimizer, "param_groups", ()), getattr(optimizer, "__dict__", {})]
    return any(each.get("capturable") for each in options)
