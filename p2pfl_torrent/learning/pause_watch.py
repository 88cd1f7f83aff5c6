"""Observes where a loop validates or saves its model, and what shows the length of its epochs.

Nothing of this becomes part of a saved, copied or compiled model.
"""

import inspect
import linecache
import re
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from typing import Any

import torch
from torch import nn

from p2pfl_torrent.core.program.pauses import EpochLengths, Pause
from p2pfl_torrent.learning.epoch_lengths import FirstBatches, loader_lengths
from p2pfl_torrent.learning.forward_passes import ForwardHook
from p2pfl_torrent.learning.program_watch import WeakObjects

HOOKS = "_state_dict_pre_hooks"
MAX_PASSES = 256  # of the first step; with more, it is no batch with accumulated gradients
CALLERS = 3  # frames outside torch, in which a call that saves is looked for
SAVING_CALL = re.compile(r"save\w*\(")
COPYING_CALL = re.compile(r"(copy|clone|cpu)\(")
FIRST_OF_TAGGERS = 7  # torch's own have priorities from 10 on, and no two may have the same


class PauseWatch:
    """Sees what a program does with its model between ``resume`` and ``take``.

    Args:
        is_own: returns whether the model has training that no round has averaged.
        sees_passes: whether to watch forward passes too, which takes a global hook.

    Attributes:
        has_saved_own: whether the program has saved such a model, or kept it as its best.
    """

    def __init__(self, model: nn.Module, is_own: Callable[[], bool], *, sees_passes: bool) -> None:
        self.has_saved_own = False
        self._is_own = is_own
        self._pauses: set[Pause] | None = None  # None while the library uses the model
        trained = [each for each in model.modules() if _is_trained(each, recurse=True)]
        self._entries = set(map(id, trained))
        self._trains_in_mode = any(each.training for each in trained)
        self._trains_with_gradients = False
        self._is_first_pass = True  # since the last step
        self._batches: FirstBatches | None = FirstBatches()  # until the first step
        self._hook = ForwardHook(self._before_pass) if sees_passes else None
        layers = [each for each in trained if _is_trained(each, recurse=False)]
        layers = [each for each in layers if not vars(each).get(HOOKS, True)]
        self._layers = layers[:1] + layers[1:][-1:]  # a program may save either half
        self._seen_training: set[int] = set()  # the ids of those that a step has had in that mode
        for layer in self._layers:
            vars(layer)[HOOKS] = _NoHooks(self, layer)
        _install_tagger()
        _watches.add(self)
        self.resume()

    def resume(self) -> None:
        """Watch until the next step. Only the first forward pass calls the hook."""
        self._pauses = set()
        self._is_first_pass = True
        if self._hook is not None:
            self._hook.enable()

    def take(self) -> set[Pause]:
        """Stop watching, and return what the program has done."""
        pauses = self._pauses or set()
        self._pauses = None
        self._seen_training.update(id(each) for each in self._layers if each.training)
        self._end_passes()
        return pauses

    def epoch_lengths(self, samples: int | None, ranks: int) -> EpochLengths:
        """Return the steps that an epoch may have; none without samples.

        Call this at the first step.
        """
        batches = self._batches
        self._batches = None
        if not samples or batches is None:
            return EpochLengths()
        of_loaders = loader_lengths(samples, of_any_data=batches.has_trained)
        of_tokens = [] if of_loaders else list(batches.token_lengths(samples, ranks))
        return EpochLengths([*of_loaders, *batches.lengths(samples, ranks)], of_tokens)

    def close(self) -> None:
        """Leave the model and torch as they were."""
        self.take()
        if self._hook is not None:
            self._hook.remove()
        _watches.discard(self)
        for layer in self._layers:
            if not vars(layer)[HOOKS]:  # otherwise the program's handle refers to it
                vars(layer)[HOOKS] = OrderedDict()
        self._layers = []

    def _before_pass(self, module: nn.Module, arguments: object) -> None:
        if torch.compiler.is_compiling() or self._pauses is None:
            return
        if type(module).__name__ == "OptimizedModule":  # the wrapper of torch.compile
            module = next(module.children())
        if id(module) not in self._entries:
            return
        has_gradients = torch.is_grad_enabled()
        if self._is_first_pass:
            self._is_first_pass = False
            self._trains_with_gradients |= has_gradients
            self._trains_in_mode |= module.training
            if (self._trains_with_gradients and not has_gradients) or self._is_resting(module):
                self._pauses.add(Pause.VALIDATION)
        if self._batches is None or self._batches.passes >= MAX_PASSES:
            self._end_passes()
        elif has_gradients:
            self._batches.add(module, arguments)

    def _end_passes(self) -> None:
        if self._hook is not None:
            self._hook.disable()

    def _is_resting(self, module: nn.Module) -> bool:
        return self._trains_in_mode and not module.training

    def record_copy(self) -> None:
        """Record that the program copies or pickles the model."""
        if self._pauses is not None:
            self._pauses.add(Pause.COPY)

    def record_state_dict(self, layer: nn.Module) -> None:
        """Record a call of ``state_dict``, which many programs also make for a second network."""
        self.record_copy()
        if self._pauses is not None and not self.has_saved_own and self._is_own():
            lines = list(_calling_lines())
            self.has_saved_own = self._is_kept(layer, lines) or any(map(SAVING_CALL.search, lines))

    def _is_kept(self, layer: nn.Module, lines: list[str]) -> bool:
        """Whether these lines take a ``state_dict`` to keep a model that has been validated."""
        if not self._is_resting(layer) or any("load_state_dict" in each for each in lines):
            return False
        # A moving average is always in evaluation mode, and its update may read its state_dict.
        return id(layer) in self._seen_training or any(map(COPYING_CALL.search, lines))

    def record_storage(self, storage: Any) -> None:
        """Record that ``torch.save`` writes a storage."""
        with suppress(RuntimeError):  # a sharded tensor has no memory of its own
            tensors = (each for layer in self._layers for each in layer.parameters(recurse=False))
            addresses = {each.untyped_storage().data_ptr() for each in tensors}
            if self._pauses is not None and storage.data_ptr() in addresses:
                self.record_copy()
                self.has_saved_own |= self._is_own()


def _is_trained(module: nn.Module, *, recurse: bool) -> bool:
    return any(each.requires_grad for each in module.parameters(recurse=recurse))


class _NoHooks(OrderedDict[int, Any]):
    """Stands for a layer's empty hooks of ``state_dict``. A real hook would be saved with it."""

    def __init__(self, watch: PauseWatch, layer: nn.Module) -> None:
        super().__init__()
        self._watch = weakref.ref(watch)
        self._layer = weakref.ref(layer)

    def values(self) -> Any:
        if (watch := self._watch()) is not None and (layer := self._layer()) is not None:
            watch.record_state_dict(layer)
        return super().values()

    def __reduce__(self) -> tuple[Any, ...]:
        if (watch := self._watch()) is not None:
            watch.record_copy()
        return OrderedDict, (), None, None, iter(self.items())

    def copy(self) -> Any:
        return OrderedDict(self)


def _calling_lines() -> Iterator[str]:
    frame = inspect.currentframe()
    left = CALLERS
    while frame is not None and left:
        name = str(frame.f_globals.get("__name__"))
        if name != __name__ and not name.startswith("torch."):
            left -= 1
            yield linecache.getline(frame.f_code.co_filename, frame.f_lineno or 0)
        frame = frame.f_back


_watches = WeakObjects()


@cache
def _install_tagger() -> None:
    """Let ``torch.save`` ask for the device of each storage here first. That cannot be undone."""

    def tag(storage: Any) -> None:
        for watch in _watches.alive():
            watch.record_storage(storage)

    torch.serialization.register_package(FIRST_OF_TAGGERS, tag, lambda storage, location: None)
