"""SCAFFOLD's local part: corrects the gradients, and computes the peer's control variate."""

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
import torch
from torch import nn, optim

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.control_variates import CONTROL_SUFFIX
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.learning.demo.sgd import SGD
from p2pfl_torrent.learning.device_copies import DeviceCopies, read_tensors
from p2pfl_torrent.learning.optimizers import (
    call_before_updates,
    gradient_scale,
    records_cuda_graph,
    skips_step,
)
from p2pfl_torrent.learning.wrappers import real_parameters, unwrap_optimizer


@dataclass(slots=True)
class _TrackedParameter:
    """A trained parameter.

    Attributes:
        correction: c - c_i, which is added to each gradient.
        start: its values at the start of the round.
        rate_sum: sum of the learning rates of all steps, which is K lr for a constant rate.
    """

    correction: torch.Tensor
    start: torch.Tensor
    rate_sum: float = 0.0


class Scaffold:
    """For ``federate.aggregator: scaffold``. Pass it to ``Peer(..., controls=...)``.

    A hook corrects the gradients just before each step of the optimizer, so the training loop needs
    no change. ``core.model.control_variates`` has the formulas. It needs the memory of two more
    models on the parameters' device.

    Args:
        optimizer: plain SGD, of torch or the built-in recipes; weight decay counts as part of the
            gradient. Other optimizers take steps that are not gradients times the learning rate, so
            control variates cannot be computed from them.

    Raises:
        ConfigError: the optimizer has momentum, adapts its steps, or maximizes.
    """

    def __init__(self, model: nn.Module, optimizer: optim.Optimizer | SGD) -> None:
        optimizer = unwrap_optimizer(optimizer)
        _check_plain(optimizer)
        self._model = model
        self._parameters: dict[str, nn.Parameter] = {}
        self._tracked: dict[nn.Parameter, _TrackedParameter] = {}
        self._server: dict[str, Array] = {}
        self._own: dict[str, Array] = {}
        call_before_updates(optimizer, self._before_step)

    @torch.no_grad()
    def begin(self, state: Arrays, own: Arrays | None) -> None:
        """Start a round. Call this when the model has its start weights.

        Args:
            state: the tensors at the start of the round, with the control variates c.
            own: this peer's c_i; None for zeros.
        """
        self._server = {
            name: np.array(array) for name, array in state.items() if name.endswith(CONTROL_SUFFIX)
        }
        self._own = {
            name: np.zeros_like(array) if own is None else np.array(own[name])
            for name, array in self._server.items()
        }
        self._tracked = {}
        self._parameters = {name: p for name, (_, p) in real_parameters(self._model).items()}
        with DeviceCopies() as copies:
            for name, server in self._server.items():
                parameter = self._parameters.get(name.removesuffix(CONTROL_SUFFIX))
                if parameter is not None:
                    values = torch.from_numpy(np.asarray(np.subtract(server, self._own[name])))
                    correction = copies.to_device(values, parameter.device, parameter.dtype)
                    start = parameter.detach().clone()
                    self._tracked[parameter] = _TrackedParameter(correction, start)

    @torch.no_grad()
    def _before_step(self, optimizer: optim.Optimizer | SGD) -> None:
        _check_plain(optimizer)  # a scheduler may have set a momentum
        # A graph's replays would use this round's corrections after they are freed.
        if records_cuda_graph() or skips_step(optimizer):
            return
        scale = gradient_scale(optimizer)
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                tracked = self._tracked.get(parameter)
                if tracked is not None and parameter.grad is not None:
                    if parameter.grad.is_sparse:  # the correction applies to all rows
                        parameter.grad = parameter.grad.to_dense()
                    change = tracked.correction = tracked.correction.to(parameter.device)
                    parameter.grad.add_(
                        change if scale is None else change * scale.to(change.device)
                    )
                    tracked.rate_sum += float(group["lr"])

    @torch.no_grad()
    def problem(self) -> str | None:
        """Return a warning if a parameter was trained in this round without the correction."""
        for name, parameter in self._parameters.items():
            tracked = self._tracked.get(parameter)
            if tracked is None or tracked.rate_sum or not parameter.requires_grad:
                continue
            if not torch.equal(tracked.start.to(parameter), parameter):
                return (
                    f"{name!r} has changed without a step of the optimizer that Scaffold was "
                    "given, so it is averaged as by fedavg. Keep one optimizer for all parameters "
                    "and rounds, give Scaffold that one, and keep its steps out of CUDA graphs."
                )
        return None

    @torch.no_grad()
    def controls(self) -> Mapping[str, Array]:
        """Return this peer's new c_i by name. Those of tensors without a step do not change."""
        result = dict(self._own)
        stepped = {}
        for name in self._own:
            parameter = self._parameters.get(name.removesuffix(CONTROL_SUFFIX))
            if parameter in self._tracked and self._tracked[parameter].rate_sum:
                stepped[name] = parameter
        starts = read_tensors((name, self._tracked[each].start) for name, each in stepped.items())
        for (name, before), (_, now) in zip(starts, read_tensors(stepped.items()), strict=True):
            own = self._own[name]
            rate_sum = self._tracked[stepped[name]].rate_sum
            mean = ((before.double() - now.double()) / rate_sum).numpy()
            new = own.astype(np.float64) - self._server[name].astype(np.float64) + mean
            result[name] = np.asarray(new, own.dtype)
        return result


def _check_plain(optimizer: optim.Optimizer | SGD) -> None:
    for group in optimizer.param_groups:
        is_plain = isinstance(optimizer, (optim.SGD, SGD)) and not group["momentum"]
        if not is_plain or group.get("maximize"):
            raise ConfigError(
                "Scaffold needs steps that are gradients times a learning rate: give it "
                "torch.optim.SGD with momentum=0, not maximizing."
            )
