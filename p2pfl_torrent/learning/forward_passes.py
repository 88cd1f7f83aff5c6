"""Observes forward passes, without becoming part of a saved or a compiled model."""

from __future__ import annotations

import functools
import hashlib
import sys
import threading
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress

import torch
from torch import nn
from torch.nn.modules.module import _global_forward_pre_hooks

from p2pfl_torrent.core.round_report import CHECKSUM_MODULUS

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


# Notices forward passes, which show that a program works although it makes no call of a peer.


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
    """Set torch's only hook for compiled calls, and return the last. Older versions have none."""
    frames = getattr(getattr(torch._C, "_dynamo", None), "eval_frame", None)
    set_hook = getattr(frames, "set_guard_complete_hook", None)
    return None if set_hook is None else set_hook(hook)


_compiled_calls = _CompiledCalls()


def has_other_ranks() -> bool:
    """Whether this process is one of several that train together."""
    distributed = torch.distributed
    return distributed.is_available() and distributed.is_initialized()


class InputChecksum:
    """Adds up the hashes of the rows of a model's first input tensor.

    So the order and the batches do not matter, and the checksums of parts add up to the whole's.

    Attributes:
        samples: the number of rows; 0 if no input could be read, as in compiled code.
    """

    def __init__(self) -> None:
        self.samples = self.value = 0
        self._entries: set[int] = set()  # the ids of the modules whose inputs count

    @contextmanager
    def watching(self, model: nn.Module) -> Iterator[None]:
        """Add the inputs during the block: the model's, or those of the first part to be called."""
        self._entries = {id(model), *map(id, model.children())}
        hook = ForwardHook(self._add)
        try:
            yield
        finally:
            hook.remove()

    def _add(self, module: nn.Module, arguments: object) -> None:
        if torch.compiler.is_compiling() or id(module) not in self._entries:
            return
        keywords = sys._getframe(1).f_locals.get("kwargs")  # torch gives a global hook none
        if (batch := next(tensors_in((arguments, keywords)), None)) is None:
            return
        self._entries = {id(module)}
        with suppress(RuntimeError, TypeError):  # such as a sparse tensor
            for row in batch.detach().cpu().to(torch.promote_types(batch.dtype, torch.float32)):
                # Without a copy, numpy() would make the program's tensor unresizable.
                digest = hashlib.sha256(row.clone().numpy().tobytes()).digest()
                self.value = (self.value + int.from_bytes(digest, "big")) % CHECKSUM_MODULUS
                self.samples += 1


def tensors_in(value: object) -> Iterator[torch.Tensor]:
    """Yield the tensors with dimensions in a module's arguments."""
    if isinstance(value, torch.Tensor) and value.dim():
        yield value
    elif isinstance(value, (list, tuple, Mapping)):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from tensors_in(each)
