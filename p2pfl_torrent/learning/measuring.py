"""Runs the user's ``evaluate`` so that the training goes on as it would without it."""

from collections.abc import Callable

import torch
from torch import nn

from p2pfl_torrent.learning.norm_layers import local_tensors
from p2pfl_torrent.learning.tensor_bytes import has_values


def measure[T](evaluate: Callable[[nn.Module], T], model: nn.Module) -> T:
    """Return ``evaluate(model)``, and undo its side effects.

    These are restored: each module's mode, the running statistics of norm layers, torch's random
    generators, and whether gradients are enabled.
    """
    modes = [(module, module.training) for module in model.modules()]
    statistics = {name: tensor.clone() for name, tensor in _statistics(model).items()}
    has_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    gpus = {each.device for each in model.parameters() if each.is_cuda} if has_gpu else ()
    torch.clear_autocast_cache()  # it may have casts of the weights before the last step
    try:
        with torch.random.fork_rng(list(gpus)), torch.set_grad_enabled(torch.is_grad_enabled()):
            return evaluate(model)
    finally:
        torch.clear_autocast_cache()  # casts without a gradient would keep the next step from one
        for module, is_training in modes:  # parents come first
            if module.training != is_training:
                module.train(is_training)  # which may do more, such as unmerging an adapter
        with torch.inference_mode():  # in which tensors that were made in it can be written, too
            for name, tensor in _statistics(model).items():
                tensor.copy_(statistics.get(name, tensor))


def _statistics(model: nn.Module) -> dict[str, torch.Tensor]:
    found = local_tensors(model, "recalibrate")
    return {name: tensor for name, tensor in found.items() if has_values(tensor)}
