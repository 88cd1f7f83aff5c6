"""Notices forward passes, which show that a program works although it makes no call of a peer."""

import functools
import threading
from collections.abc import Callable

import torch

from p2pfl_torrent.learning.forward_passes import ForwardHook


class ForwardSensor:
    """A ``WorkSensor``; see there for the methods.

    It watches all modules, since a program may validate a copy of its model. Its hook is called
    only once, so it costs no time.
    """

    def __init__(self) -> None:
        self._hook: ForwardHook | None = None
        self._has_noticed = False
        self._compiled_calls = 0

    def has_noticed_work(self) -> bool:
        if self._hook is None:
            self._hook = ForwardHook(self._notice)
            _compiled_calls.watch()
            self._compiled_calls = _compiled_calls.count
        elif self._has_noticed or _compiled_calls.count > self._compiled_calls:
            self.stop()
            return True
        return False

    def stop(self) -> None:
        if self._hook is not None:
            self._hook.remove()
            _compiled_calls.unwatch()
        self._hook = None
        self._has_noticed = False

    def _notice(self, module: torch.nn.Module, inputs: object) -> None:
        if torch.compiler.is_compiling():
            return  # inside a checkpoint, torch cannot compile any side effect
        self._has_noticed = True
        if (hook := self._hook) is not None:
            hook.disable()


_GuardHook = Callable[[bool], bool]


class _CompiledCalls:
    """Counts the calls of compiled functions, which skip hooks, while any sensor watches.

    The counter is a cache of size 0, because that runs no Python code. In Python code, a signal's
    handler could raise an exception, on which torch would abort the process.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._watchers = 0
        self._previous: _GuardHook | None = None
        self._counter = functools.lru_cache(0)(bool)

    @property
    def count(self) -> int:
        """A number that grows with each call."""
        return self._counter.cache_info().misses

    def watch(self) -> None:
        """Count until ``unwatch``."""
        with self._lock:
            self._watchers += 1
            if self._watchers == 1:
                self._previous = _swap_guard_hook(None)
                self._counter = functools.lru_cache(0)(self._previous or bool)
                _swap_guard_hook(self._counter)

    def unwatch(self) -> None:
        """Give torch the program's own hook back, unless another sensor still watches."""
        with self._lock:
            self._watchers -= 1
            if not self._watchers:
                current = _swap_guard_hook(self._previous)
                if current is not self._counter:  # the program has replaced it meanwhile
                    _swap_guard_hook(current)


def _swap_guard_hook(hook: _GuardHook | None) -> _GuardHook | None:
    """Set torch's only hook for compiled calls, and return the last."""
    set_hook: Callable[..., _GuardHook | None] = torch._C._dynamo.eval_frame.set_guard_complete_hook
    return set_hook(hook)


_compiled_calls = _CompiledCalls()


def has_other_ranks() -> bool:
    """Whether this process is one of several that train together."""
    distributed = torch.distributed
    return distributed.is_available() and distributed.is_initialized()
