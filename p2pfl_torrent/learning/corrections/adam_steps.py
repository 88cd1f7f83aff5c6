"""Measures Adam's gradients for ``federate.adam_correction``, and notices when that is unsafe."""

from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
from torch import nn, optim
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks

from p2pfl_torrent.core.model.adam_correction import Floats, count_sizes
from p2pfl_torrent.learning.device_copies import read_tensors

ADAMS = (optim.Adam, optim.AdamW, optim.NAdam, optim.RAdam, optim.SparseAdam)
"""The classes whose steps are known to add no noise. A subclass might."""

SAMPLED_VALUES = 64  # of each parameter
SLICE = 1 << 19  # values whose roots are in memory at a time
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}  # by their bytes


class AdamSteps:
    """Watches whether anything but one optimizer's steps changes its parameters.

    A program that clips, masks or adds noise in that way relies on sending nothing else, and
    scaling would undo its work. Torch counts writes to a tensor, except for those through
    ``.data``, so the values are compared too. Reading all of them after every step would be slow.
    That is done after a round's first step, and after each step that may be its last. After the
    other steps, a sample is compared. No step waits for the device.

    Args:
        usual_steps: of a round; 0 if that is not known.
    """

    def __init__(self, optimizer: Any, exchanged: Iterable[torch.Tensor], usual_steps: int) -> None:
        self._optimizer = optimizer
        trained = {p for group in optimizer.param_groups for p in group["params"]}
        self.parameters = {p for p in exchanged if p in trained and _is_plain(p)}
        self._usual_steps = usual_steps
        self._versions: list[int] = []
        self._read = _checksum
        self._values: torch.Tensor | None = None
        self._was_written = False
        self._has_other_values: torch.Tensor | None = None  # on the device

    def record(self, steps: int) -> None:
        """Record the parameters for ``compare``, after so many steps of the round."""
        if self.parameters:
            self._read = _sample if 1 < steps < self._usual_steps else _checksum
            self._versions = [parameter._version for parameter in self.parameters]
            self._values = self._read_all()

    def compare(self) -> None:
        """Note whether the parameters have changed since ``record``."""
        if self._values is None:
            return
        self._was_written |= self._versions != [parameter._version for parameter in self.parameters]
        values = self._read_all()
        is_changed = (values != self._values.to(values.device)).any()
        if self._has_other_values is not None:
            is_changed |= self._has_other_values.to(values.device)
        self._has_other_values = is_changed

    @property
    def has_other_changes(self) -> bool:
        """Whether ``compare`` has found a change. This waits for the device."""
        return self._was_written or bool(self._has_other_values)

    def _read_all(self) -> torch.Tensor:
        parts = [self._read(parameter.detach()) for parameter in self.parameters]
        return torch.cat([part.to(parts[0].device) for part in parts])

    def sizes(self) -> dict[torch.Tensor, Floats | None]:
        """Return the result of ``MeasureSizes`` for each of ``parameters``."""
        means = read_tensors((each, self._mean_roots(each)) for each in self.parameters)
        return {parameter: _relative(values, parameter) for parameter, values in means}

    @torch.no_grad()
    def _mean_roots(self, parameter: torch.Tensor) -> torch.Tensor:
        """Return the mean root of the second moments in each row, and then in each column."""
        state = self._optimizer.state.get(parameter, {})
        squares = state.get("max_exp_avg_sq", state.get("exp_avg_sq"))
        if squares is None:
            return torch.zeros(count_sizes(tuple(parameter.shape)), device="cpu")
        rows = []
        column_sums: torch.Tensor | float = 0.0
        squares = torch.atleast_1d(squares)  # type: ignore[no-untyped-call]
        parts = squares.split(max(1, SLICE * len(squares) // squares.numel()))
        buffer = squares.new_empty(parts[0].shape, dtype=torch.float32)
        for part in parts:
            roots = buffer[: len(part)].copy_(part).sqrt_().view(len(part), -1)
            rows.append(roots.mean(1))
            column_sums = column_sums + roots.sum(0)
        columns = [torch.as_tensor(column_sums) / len(squares)] if squares.ndim > 1 else []
        return torch.cat([*rows, *columns])


def _relative(mean_roots: torch.Tensor, parameter: torch.Tensor) -> Floats | None:
    """Divide ``_mean_roots`` by the mean of the whole parameter; None unless all are finite."""
    means = mean_roots.double().numpy()
    if not np.isfinite(means).all():
        return None
    rows = len(parameter) if parameter.ndim else 1
    return np.asarray(means / (means[:rows].mean() or 1.0), np.float32)


def has_foreign_hooks(optimizer: Any) -> bool:
    """Whether the program's own code runs within this optimizer's step."""
    hooks = (
        *optimizer._optimizer_step_pre_hooks.values(),
        *optimizer._optimizer_step_post_hooks.values(),
        *_global_optimizer_pre_hooks.values(),
        *_global_optimizer_post_hooks.values(),
    )
    packages = {str(getattr(hook, "__module__", "")).partition(".")[0] for hook in hooks}
    return not packages <= {"torch", "p2pfl_torrent"}


def _is_plain(parameter: torch.Tensor) -> bool:
    is_dense = type(parameter) is nn.Parameter and parameter.layout is torch.strided
    return is_dense and parameter.is_floating_point() and parameter.numel() > 0


def _sample(values: torch.Tensor) -> torch.Tensor:
    stride = values.numel() // SAMPLED_VALUES | 1  # odd, so that it seldom stays in one column
    return values.as_strided([values.numel() // stride], [stride])


def _checksum(values: torch.Tensor) -> torch.Tensor:
    integers = _INTEGERS[values.element_size()]
    return values.view(integers).sum(dtype=integers).reshape(1)  # a wider sum would copy them
