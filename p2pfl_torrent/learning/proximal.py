"""FedProx's penalty on the distance between the trained weights and the start of the round."""

from collections.abc import Mapping

import torch

from p2pfl_torrent.core.errors import ConfigError


def proximal_term(
    model: torch.nn.Module, start: Mapping[str, torch.Tensor], mu: float
) -> torch.Tensor:
    """Return mu / 2 times the squared distance of the parameters from ``start`` (Li et al. 2020).

    Add it to the loss of each batch. Its gradient for a parameter w is mu (w - start).

    Args:
        start: a copy of the parameters, made at the start of the round: ``{name:
            parameter.detach().clone() for name, parameter in model.named_parameters()}``.
            Parameters that are not trained can be left out.
        mu: 0 or more; the paper uses 0.001 to 1.

    Returns:
        A scalar on the parameters' device.

    Raises:
        ConfigError: mu is negative, or a trained parameter is missing in ``start``.
    """
    if not mu >= 0:
        raise ConfigError(f"mu is {mu}: the proximal term's factor must be 0 or more.")
    squares = []
    for name, parameter in model.named_parameters():
        if not parameter.requires_grad:
            continue
        if name not in start:
            raise ConfigError(f"Parameter {name!r} is not in start: copy all when a round begins.")
        squares.append((parameter - start[name].detach().to(parameter.device)).pow(2).sum())
    if not squares:
        raise ConfigError("The model has no parameter that is trained.")
    return torch.stack(squares).sum() * (mu / 2)
