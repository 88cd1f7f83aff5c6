"""Wraps loose tensors in a module, so that a peer can exchange them."""

from __future__ import annotations

import torch

Tensors = dict[str, torch.Tensor]


def as_module(tensors: Tensors) -> torch.nn.Module:
    """Return a module that shares the tensors' memory."""
    module = torch.nn.Module()
    for key, tensor in tensors.items():
        name = "arrays/" + key.replace(".", "/")
        if tensor.is_floating_point() and not key.endswith(("running_mean", "running_var")):
            module.register_parameter(name, torch.nn.Parameter(tensor))
        else:  # buffers are never coded lossily, so a variance stays positive
            module.register_buffer(name, tensor)
    return module
