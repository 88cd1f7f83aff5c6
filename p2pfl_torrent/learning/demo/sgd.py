"""Stochastic gradient descent, as ``torch.optim.SGD`` computes it."""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle


class SGD:
    """The optimizer of the built-in recipes.

    torch's own optimizers import its compiler when they are created. That takes 1.2 CPU-seconds
    and 70 MB in every process, and is not used here.

    Args:
        momentum: 0 for none. It has no dampening, and is not Nesterov's.
    """

    def __init__(self, parameters: Iterable[torch.Tensor], *, lr: float, momentum: float) -> None:
        self._parameters = list(parameters)
        self._lr = lr
        self._momentum = momentum
        self._velocity: dict[int, torch.Tensor] = {}  # by the parameter's index
        self._optimizer_step_pre_hooks: OrderedDict[int, Callable[..., None]] = OrderedDict()

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The parameters and settings, in the form of torch's optimizers. Read-only."""
        return [{"params": self._parameters, "lr": self._lr, "momentum": self._momentum}]

    def zero_grad(self) -> None:
        """Delete the gradients."""
        for parameter in self._parameters:
            parameter.grad = None

    def register_step_pre_hook(self, hook: Callable[..., None]) -> RemovableHandle:
        """Call ``hook(optimizer, args, kwargs)`` before every step, as torch's optimizers do."""
        handle = RemovableHandle(self._optimizer_step_pre_hooks)
        self._optimizer_step_pre_hooks[handle.id] = hook
        return handle

    @torch.no_grad()
    def step(self) -> None:
        """Update the parameters that have a gradient."""
        for hook in self._optimizer_step_pre_hooks.values():
            hook(self, (self,), {})
        for index, parameter in enumerate(self._parameters):
            if parameter.grad is not None:
                parameter.add_(self._direction(index, parameter.grad), alpha=-self._lr)

    def reset(self) -> None:
        """Forget the momentum."""
        self._velocity.clear()

    def _direction(self, index: int, gradient: torch.Tensor) -> torch.Tensor:
        if not self._momentum:
            return gradient
        velocity = self._velocity.get(index)
        if velocity is None:
            velocity = self._velocity[index] = gradient.clone()
        else:
            velocity.mul_(self._momentum).add_(gradient)
        return velocity
