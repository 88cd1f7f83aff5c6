"""Notices forward passes, which show that a program works although it makes no call of a peer."""

from __future__ import annotations

import warnings
from collections.abc import Callable

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.hooks import RemovableHandle

# torch warns that a hook is called once more for a compiled module, which does no harm here.
EXTRA_CALL = r"Using `torch\.compile\(module\)` when there are global hooks"


class ForwardSensor:
    """A ``WorkSensor``; see there for the methods.

    Its hook is for all modules, since a program may validate a copy of its model, and a hook on the
    model would be saved with it. The hook removes itself at its first call, so it costs no time.
    """

    def __init__(self) -> None:
        self._hook: RemovableHandle | None = None
        self._has_noticed = False
        self._compiled_calls = 0

    def has_noticed_work(self) -> bool:
        if self._hook is None:
            warnings.filterwarnings("ignore", EXTRA_CALL, UserWarning)
            self._hook = register_module_forward_pre_hook(self._notice)
            _compiled_calls.watch()
            self._compiled_calls = _compiled_calls.count
        elif self._has_noticed or _compiled_calls.count > self._compiled_calls:
            self.stop()
            return True
        return False

    def stop(self) -> None:
        if self._hook is not None:
            self._hook.remove()
        self._hook, self._has_noticed = None, False

    def _notice(self, module: torch.nn.Module, inputs: object) -> None:
        if torch.compiler.is_compiling():
            return  # inside a checkpoint, torch cannot compile any side effect
        self._has_noticed = True
        if (hook := self._hook) is not None:
            hook.remove()


class _CompiledCalls:
    """Counts the calls of compiled functions, which skip hooks that were added after compiling.

    torch has one place for this in a process, which is private, and missing in older versions.
    """

    def __init__(self) -> None:
        self.count = 0
        self._previous: Callable[[bool], bool] | None = None

    def watch(self) -> None:
        """Count from now on, if torch allows it."""
        frames = getattr(getattr(torch._C, "_dynamo", None), "eval_frame", None)
        set_hook = getattr(frames, "set_guard_complete_hook", None)
        if set_hook is not None and (previous := set_hook(self)) is not self:
            self._previous = previous

    def __call__(self, is_cached: bool) -> bool:
        self.count += 1
        return is_cached if self._previous is None else self._previous(is_cached)


_compiled_calls = _CompiledCalls()


def has_other_ranks() -> bool:
    """Whether this process is one of several that train together."""
    distributed = torch.distributed
    return distributed.is_available() and distributed.is_initialized()
