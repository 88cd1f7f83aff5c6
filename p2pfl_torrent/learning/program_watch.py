"""Observes how a program trains its model. The checks of a program only read these facts."""

import gc
import sys
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any

import torch
from torch import nn, optim
from torch.nn.parameter import is_lazy
from torch.optim.optimizer import register_optimizer_step_pre_hook

from p2pfl_torrent.learning.optimizers import records_cuda_graph
from p2pfl_torrent.learning.tensor_bytes import shapes_of
from p2pfl_torrent.learning.tensor_memory import TensorMemory
from p2pfl_torrent.learning.weight_sample import is_plain, spaced_values


class ProgramWatch:
    """Sees the steps of torch's optimizers in this process, until ``close``.

    It keeps no optimizer alive. Only an optimizer's first step in a round costs more than a
    look-up. Steps inside ``torch.compile`` or a CUDA graph are not seen.

    Attributes:
        on_optimizer: called once with each optimizer of the model, before its first step.
        before_training: called in each round before the first step of an optimizer of the model.
        before_optimizer: called in each round with each such optimizer, before its first step.
        has_trained: whether an optimizer of the model has taken a step in this round.
        has_ever_trained: the same, in any round.
        other_shapes: of the tensors that other optimizers have trained in this round, and that no
            peer was given. These optimizers may no longer exist.
        has_fresh_copy: whether one of them began with a copy of the model's present weights.
    """

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        self.on_optimizer: Callable[[optim.Optimizer], object] = _ignore
        self.before_training: list[Callable[[], object]] = []
        self.before_optimizer: Callable[[optim.Optimizer], object] = _ignore
        self._optimizers = WeakObjects()
        self._stepped = WeakObjects()  # in this round, on any tensors
        self.other_shapes: Counter[tuple[int, ...]] = Counter()
        self.has_fresh_copy = False
        self.has_trained = False
        self.has_ever_trained = False
        self._writes = count_writes(model.parameters())
        _install_hook()
        _watches.add(self)

    @property
    def optimizers(self) -> list[optim.Optimizer]:
        """The optimizers that have taken a step with parameters of the model."""
        return self._optimizers.alive()

    @property
    def stepped(self) -> list[optim.Optimizer]:
        """All optimizers of this process that have taken a step in this round."""
        return self._stepped.alive()

    @property
    def is_written(self) -> bool:
        """Whether the program has written the model's parameters in this round, in any way."""
        return count_writes(self.model.parameters()) > self._writes

    def begin_round(self) -> None:
        """Forget the steps so far."""
        self._writes = count_writes(self.model.parameters())
        self._stepped = WeakObjects()
        self.other_shapes = Counter()
        self.has_fresh_copy = False
        self.has_trained = False

    def close(self) -> None:
        """Stop watching."""
        _watches.discard(self)
        self.on_optimizer = _ignore
        self.before_optimizer = _ignore
        self.before_training = []

    def record_step(self, optimizer: optim.Optimizer, *, has_closure: bool) -> None:
        """Record that an optimizer is about to take a step."""
        if optimizer in self._stepped:
            return
        self._stepped.add(optimizer)
        if optimizer not in self._optimizers:
            own = TensorMemory(self.model.parameters())
            tensors = parameters_of([optimizer])
            if not any(tensor in own for tensor in tensors):
                if has_closure or any(each.is_leaf and each.grad is not None for each in tensors):
                    attached = attached_memory()
                    self.other_shapes.update(shapes_of(t for t in tensors if t not in attached))
                    self.has_fresh_copy = self.has_fresh_copy or _has_copy(tensors, self.model)
                return
            self._optimizers.add(optimizer)
            self.on_optimizer(optimizer)
        self.before_optimizer(optimizer)
        if not self.has_trained:
            self.has_trained = True
            self.has_ever_trained = True
            for function in self.before_training:
                function()


def _has_copy(tensors: Iterable[torch.Tensor], model: nn.Module) -> bool:
    """Whether one of the tensors seems to equal the model's largest trainable parameter."""
    trainable = [each for each in model.parameters() if each.requires_grad and is_plain(each)]
    if not trainable:
        return False
    largest = max(trainable, key=torch.numel)
    alike = [each for each in tensors if is_plain(each) and each.shape == largest.shape]
    return any(
        spaced_values(each).to(largest.dtype).equal(spaced_values(largest)) for each in alike
    )


def count_writes(tensors: Iterable[torch.Tensor]) -> int:
    """Return a number that grows whenever one of the tensors is written. It reads no values."""
    return sum(each._version for each in tensors if not (is_lazy(each) or each.is_inference()))


def parameters_of(optimizers: Iterable[Any]) -> list[torch.Tensor]:
    """Return the tensors that these optimizers train."""
    groups = (group for each in optimizers for group in getattr(each, "param_groups", ()))
    return [parameter for group in groups for parameter in group["params"]]


def attached_memory() -> TensorMemory:
    """Return the parameters of all watched models. One process may run several sites."""
    return TensorMemory(each for watch in _watches.alive() for each in watch.model.parameters())


def has_several_sites() -> bool:
    """Whether this process has more than one watched model."""
    return len(_watches.alive()) > 1


def instances_of(*bases: type) -> list[Any]:
    """Return the program's objects of these classes, including garbage that is not collected yet.

    A model has no reference to its copies and optimizers, so this searches the heap, in about 0.1
    seconds. Each object refers to its class, so the search is repeated only if the number of other
    references to one of the classes has changed.
    """
    with _search_lock:
        kinds = with_subclasses(bases)
        counts = _unexplained_references(kinds)
        if not counts.items() <= _references_at_search.items():
            referrers = gc.get_referrers(*kinds)
            new = [each for each in referrers if type(each) in kinds and each not in _found]
            _found.add(*new)
            # To count again would hide an object that another thread has created meanwhile.
            for each in new:
                counts[id(type(each))] -= 1
            _references_at_search.update(counts)
        return [each for each in _found.alive() if type(each) in kinds]


def with_subclasses(bases: Iterable[type]) -> list[type]:
    """Return these classes, and all that derive from them."""
    kinds = list(bases)
    for kind in kinds:
        kinds += kind.__subclasses__()
    return kinds


def _unexplained_references(kinds: Iterable[type]) -> dict[int, int]:
    known = Counter(id(type(each)) for each in _found.alive())
    return {id(kind): sys.getrefcount(kind) - known[id(kind)] for kind in kinds}


@cache
def _install_hook() -> None:
    """Add one hook for good.

    Removing it would make torch compile steps again, and could break another thread's step.
    """
    register_optimizer_step_pre_hook(_before_any_step)


def _before_any_step(
    optimizer: optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> None:
    # A side effect would break a compiled graph, and reading a value would end a capture.
    if not (torch.compiler.is_compiling() or records_cuda_graph()):
        for watch in _watches.alive():
            # A closure computes the gradients later. The first argument is the optimizer.
            watch.record_step(
                optimizer, has_closure=any(map(callable, [*args[1:], *kwargs.values()]))
            )


def _ignore(*_: object) -> None:
    pass


class WeakObjects:
    """A set by identity that keeps nothing alive. Any thread may use it."""

    def __init__(self) -> None:
        self._references: dict[int, weakref.ref[Any]] = {}

    def __contains__(self, item: object) -> bool:
        reference = self._references.get(id(item))
        return reference is not None and reference() is item

    def add(self, *items: object) -> None:
        for key, reference in self._references.copy().items():
            if reference() is None:
                self._references.pop(key, None)
        self._references.update({id(item): weakref.ref(item) for item in items})

    def discard(self, item: object) -> None:
        self._references.pop(id(item), None)

    def alive(self) -> list[Any]:
        items = (reference() for reference in self._references.copy().values())
        return [item for item in items if item is not None]


_watches = WeakObjects()
_found = WeakObjects()  # by all searches of the heap
_references_at_search: dict[int, int] = {}  # by the id of a class
_search_lock = threading.Lock()
