"""Notices whether a program goes on by training its model, or by validating it."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from enum import Enum, auto

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_hook
from torch.utils.hooks import RemovableHandle

from p2pfl_torrent.learning.forward_sensor import EXTRA_CALL


class Pass(Enum):
    """What a forward pass was for."""

    TRAINING = auto()  # in training mode, and followed by a backward pass
    VALIDATION = auto()  # in evaluation mode, and without gradients
    UNUSED = auto()  # any other pass without a backward pass: a validation, or part of the training
    UNKNOWN = auto()


class ValidationSensor:
    """Classifies the next forward pass through a trainable layer of a model.

    The hook is for all modules, because one on the model would be saved with it. Compiled models
    are not watched, because each new hook could make torch compile them again.
    """

    def __init__(self, model: nn.Module) -> None:
        self._layers = [
            module
            for module in model.modules()
            if any(each.requires_grad for each in module._parameters.values() if each is not None)
        ]
        self._is_compiled = any(hasattr(module, "_orig_mod") for module in model.modules())
        self._watched: set[int] = set()
        self._hook: RemovableHandle | None = None
        self._seen = Pass.UNKNOWN
        self._has_watched = False

    def layers_in_evaluation(self) -> list[nn.Module]:
        """Return the trainable layers that are in evaluation mode."""
        return [layer for layer in self._layers if not layer.training]

    def watch(self, layers: Sequence[nn.Module] = ()) -> None:
        """Look at the next forward pass through one of some layers; by default, through any."""
        self.take()
        if self._is_compiled:
            return
        if not self._has_watched:
            warnings.filterwarnings("ignore", EXTRA_CALL, UserWarning)
        self._watched, self._has_watched = set(map(id, layers or self._layers)), True
        self._hook = register_module_forward_hook(self._notice)

    def take(self) -> Pass:
        """Stop watching, and return what was seen."""
        if self._hook is not None and len(self._watched) == len(self._layers):
            self._is_compiled = True  # only compiled code trains without a call of the hook
        self._remove_hook()
        seen, self._seen = self._seen, Pass.UNKNOWN
        return seen

    def _remove_hook(self) -> None:
        hook, self._hook = self._hook, None
        if hook is not None:
            hook.remove()

    def _notice(self, module: nn.Module, inputs: object, output: object) -> None:
        if torch.compiler.is_compiling():
            return  # inside a checkpoint, torch cannot compile any side effect
        if id(module) in self._watched and isinstance(output, torch.Tensor):
            self._remove_hook()
            self._seen = Pass.UNUSED if module.training or output.requires_grad else Pass.VALIDATION
            trained = Pass.TRAINING if module.training else Pass.UNKNOWN
            if output.grad_fn is not None:
                output.grad_fn.register_prehook(lambda _: setattr(self, "_seen", trained))
