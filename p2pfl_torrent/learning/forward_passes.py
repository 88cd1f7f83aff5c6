"""Observes forward passes, without becoming part of a saved or a compiled model."""

import sys
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress

import torch
from torch import nn
from torch.nn.modules.module import _global_forward_pre_hooks

# torch warns that a hook is called once more for a compiled module, which does no harm here.
EXTRA_CALL = r"Using `torch\.compile\(module\)` when there are global hooks"


class ForwardHook:
    """Calls a function before each forward pass of any module, until ``remove``.

    The hook is global, because one on a model would be saved and copied with it. It is withdrawn
    while torch compiles: code that was compiled with a hook is compiled again when the hook goes.
    Any thread may call the methods.
    """

    def __init__(self, function: Callable[[nn.Module, object], None]) -> None:
        self._function = function
        self._is_enabled = True
        self._compiler = getattr(sys.modules.get("torch._dynamo"), "callback_handler", None)
        warnings.filterwarnings("ignore", EXTRA_CALL, UserWarning)
        if self._compiler is not None:
            self._compiler.register_start_callback(self._withdraw)
            self._compiler.register_end_callback(self._install)
        if not torch.compiler.is_compiling():
            self._install()

    def enable(self) -> None:
        """Begin the calls again after ``disable``."""
        self._is_enabled = True
        self._install()

    def disable(self) -> None:
        """End the calls. The function itself may do this."""
        self._is_enabled = False
        self._withdraw()

    def remove(self) -> None:
        """End the calls, and leave nothing in torch."""
        self.disable()
        if self._compiler is not None:
            with suppress(ValueError):  # torch.compiler.reset() has removed them
                self._compiler.remove_start_callback(self._withdraw)
                self._compiler.remove_end_callback(self._install)

    def _install(self, *_: object) -> None:
        _global_forward_pre_hooks[id(self)] = self._function
        if not self._is_enabled:  # checked afterwards, so that no lock is needed
            self._withdraw()

    def _withdraw(self, *_: object) -> None:
        _global_forward_pre_hooks.pop(id(self), None)


def tensors_in(value: object) -> Iterator[torch.Tensor]:
    """Yield the tensors with dimensions in a module's arguments."""
    if isinstance(value, torch.Tensor) and value.dim():
        yield value
    elif isinstance(value, (list, tuple, Mapping)):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from tensors_in(each)
