"""Measures Adam's gradients for ``federate.adam_correction``, and notices when that is unsafe."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
from torch import nn, optim
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks

from p2pfl_torrent.core.model.adam_correction import Floats, count_sizes

ADAMS = (optim.Adam, optim.AdamW, optim.NAdam, optim.RAdam, optim.SparseAdam)
"""The classes whose steps are known to add no noise. A subclass might."""

SAMPLED_VALUES = 64  # of each parameter
SLICE = 1 << 19  # values whose roots are in memory at a time


class AdamSteps:
    """Watches whether anything but one optimizer's steps changes its parameters.

    A program that clips, masks or adds noise in that way relies on sending nothing else, and
    scaling would undo its work. Torch counts writes to a tensor, except for those through
    ``.data``. So a sample of the values is compared too. No step waits for the device.
    """

    def __init__(self, optimizer: Any, exchanged: Iterable[torch.Tensor]) -> None:
        self._optimizer = optimizer
        trained = {p for group in optimizer.param_groups for p in group["params"]}
        self.parameters = {p for p in exchanged if p in trained and _is_plain(p)}
        self._addresses: list[int] = []
        self._views: list[torch.Tensor] = []
        self._versions: list[int] = []
        self._sample: torch.Tensor | None = None
        self._has_other_changes: torch.Tensor | bool = False

    def remember(self) -> None:
        """Take the parameters as they are now for those that the next ``compare`` expects."""
        if self.parameters:
            self._versions = [parameter._version for parameter in self.parameters]
            self._sample = self._take_sample()

    def compare(self) -> None:
        """Record whether the parameters have changed since ``remember``, and forget them."""
        if self._sample is None:
            return
        if self._versions != [parameter._version for parameter in self.parameters]:
            self._has_other_changes = True
        sample = self._take_sample()
        is_changed = (sample != self._sample.to(sample)).any()
        earlier = self._has_other_changes
        is_tensor = isinstance(earlier, torch.Tensor)
        self._has_other_changes = is_changed | (earlier.to(sample.device) if is_tensor else earlier)
        self._sample = None

    def has_other_changes(self) -> bool:
        """Whether the parameters have changed outside of a step. This waits for the device."""
        self.compare()
        self.remember()
        return bool(self._has_other_changes)

    def _take_sample(self) -> torch.Tensor:
        addresses = [parameter.data_ptr() for parameter in self.parameters]
        if addresses != self._addresses:  # the program has moved the model
            self._addresses = addresses
            self._views = [_sampling_view(parameter) for parameter in self.parameters]
        device = self._views[0].device
        return torch.cat([view.to(device) for view in self._views])

    @torch.no_grad()
    def sizes(self, parameter: torch.Tensor) -> Floats | None:
        """As ``MeasureSizes``, for one of ``parameters``."""
        state = self._optimizer.state.get(parameter, {})
        squares = state.get("max_exp_avg_sq", state.get("exp_avg_sq"))
        if squares is None:
            return np.zeros(count_sizes(tuple(parameter.shape)), np.float32)
        rows = []
        column_sums: torch.Tensor | float = 0.0
        squares = torch.atleast_1d(squares)  # type: ignore[no-untyped-call]
        for part in squares.split(max(1, SLICE * len(squares) // squares.numel())):
            roots = part.reshape(len(part), -1).float().sqrt()
            rows.append(roots.mean(1))
            column_sums = column_sums + roots.sum(0)
        columns = [torch.as_tensor(column_sums) / len(squares)] if squares.ndim > 1 else []
        means = torch.cat([*rows, *columns]).cpu().double().numpy()
        if not np.isfinite(means).all():
            return None
        return np.asarray(means / (means[: len(squares)].mean() or 1.0), np.float32)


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


def _sampling_view(parameter: torch.Tensor) -> torch.Tensor:
    stride = parameter.numel() // SAMPLED_VALUES | 1  # odd, so that it seldom stays in one column
    return parameter.detach().as_strided([parameter.numel() // stride], [stride])
