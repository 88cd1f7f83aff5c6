"""Wraps loose tensors in a module, so that a peer can exchange them."""

import torch

Tensors = dict[str, torch.Tensor]


def may_have_unnamed_variances(tensors: Tensors) -> bool:
    """Whether the tensors are only numbered, and some look like those of BatchNorm.

    These are a mean and a variance in front of a counter, as in torch, or behind a weight and a
    bias, as in Keras. Only shapes count, since all sites must get the same answer.
    """
    if not all(key.rpartition("_")[2].isdigit() for key in tensors):
        return False
    shapes = [tuple(tensor.shape) for tensor in tensors.values()]
    return any(
        len(shape) == 1
        and shapes[index + 1 : index + 2] == [shape]
        and (shapes[index + 2 : index + 3] == [()] or shapes[index + 2 : index + 4] == [shape] * 2)
        for index, shape in enumerate(shapes)
    )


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
