"""Notices forward passes, which show that a program works although it makes no call of a peer."""

from __future__ import annotations

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.hooks import RemovableHandle


class ForwardSensor:
    """A ``WorkSensor``; see there for the methods.

    Its hook is for all modules, since a program may validate a copy of its model, and a hook on the
    model would be saved with it. The hook removes itself at its first call, so it costs no time.
    """

    def __init__(self) -> None:
        self._hook: RemovableHandle | None = None
        self._has_noticed = False

    def has_noticed_work(self) -> bool:
        if self._has_noticed:
            self.stop()
            return True
        if self._hook is None:
            self._hook = register_module_forward_pre_hook(self._notice)
        return False

    def stop(self) -> None:
        if self._hook is not None:
            self._hook.remove()
        self._hook, self._has_noticed = None, False

    def _notice(self, module: torch.nn.Module, inputs: object) -> None:
        self._has_noticed = True
        if not torch.compiler.is_compiling() and (hook := self._hook) is not None:
            hook.remove()
