"""Resets optimizers, without freeing memory on which a CUDA graph may replay their steps."""

from typing import Any

import torch
from torch import optim

from p2pfl_torrent.learning.optimizers import (
    all_optimizers,
    call_before_updates,
    has_state,
    records_cuda_graph,
    uncompiled,
)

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
    if kind.__name__ not in KNOWN or kind is not getattr(optim, kind.__name__):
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
