"""Small networks for the demo, the benchmarks and the tests, built from a seed."""

import math
from collections import OrderedDict
from collections.abc import Callable
from typing import Literal

import torch
from torch import nn

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.wording import suggest

Norm = Literal["none", "batch", "group"]

GROUPS = 4  # groups of channels in GroupNorm; divides every width used here
MIN_SIDE = 2  # images are not pooled to fewer pixels per side than this


class Conv2d(nn.Conv2d):
    """A convolution without initial weights: `initialise_weights` draws them."""

    def reset_parameters(self) -> None:
        """Draw nothing, so that torch's global random state does not change."""


class Linear(nn.Linear):
    """A linear layer without initial weights: `initialise_weights` draws them."""

    def reset_parameters(self) -> None:
        """Draw nothing."""


def small_cnn(
    in_shape: tuple[int, int, int],
    classes: int,
    norm: Norm = "none",
    width: int = 16,
    hidden: int = 64,
) -> nn.Sequential:
    """Return a network of two 3x3 convolutions, each pooled by two, and two linear layers.

    It has 13,706 weights for digits (1 x 8 x 8, 10 classes), and 105,866 for MNIST (1 x 28 x 28).

    Args:
        in_shape: (channels, height, width) of one image.
        classes: number of labels; the output is [n, classes] logits.
        norm: norm layer after each convolution.
        width: channels of the first convolution, a multiple of 4; the second has twice as many.
        hidden: units between the two linear layers.
    """
    if width % GROUPS:
        raise ConfigError(f"small_cnn needs a width that is a multiple of {GROUPS}, got {width}.")
    channels, height, breadth = in_shape
    layers: OrderedDict[str, nn.Module] = OrderedDict()
    for number, out in ((1, width), (2, 2 * width)):
        layers[f"conv{number}"] = Conv2d(channels, out, 3, padding=1)
        if norm != "none":
            layers[f"norm{number}"] = _norm(norm, out)
        layers[f"relu{number}"] = nn.ReLU()
        if min(height, breadth) >= 2 * MIN_SIDE:
            layers[f"pool{number}"] = nn.MaxPool2d(2)
            height, breadth = height // 2, breadth // 2
        channels = out
    layers["flatten"] = nn.Flatten()
    layers["linear1"] = Linear(channels * height * breadth, hidden)
    layers["relu3"] = nn.ReLU()
    layers["linear2"] = Linear(hidden, classes)
    return nn.Sequential(layers)


def logistic(in_shape: tuple[int, int, int], classes: int) -> nn.Sequential:
    """Return multinomial logistic regression, a convex model with a single best solution."""
    linear = Linear(math.prod(in_shape), classes)
    return nn.Sequential(OrderedDict(flatten=nn.Flatten(), linear=linear))


MODELS: dict[str, Callable[[tuple[int, int, int], int], nn.Module]] = {
    "small_cnn": small_cnn,
    "small_cnn_batch_norm": lambda in_shape, classes: small_cnn(in_shape, classes, "batch"),
    "small_cnn_group_norm": lambda in_shape, classes: small_cnn(in_shape, classes, "group"),
    "logistic": logistic,
}
"""Name in a configuration -> function that makes the model, without initial weights."""


def build_model(name: str, in_shape: tuple[int, int, int], classes: int, seed: int) -> nn.Module:
    """Return a model of `MODELS` on the CPU, with start weights that depend on the seed only.

    It neither reads nor changes torch's global random state. So a model can be built in a thread
    while the user's code trains.

    Raises:
        ConfigError: no model has this name.
    """
    architecture = MODELS.get(name)
    if architecture is None:
        raise ConfigError(f"Unknown model {name!r}: {suggest(name, MODELS)}")
    # The meta device would also avoid drawing weights, but imports sympy (0.4 CPU-seconds, 34 MB).
    model = architecture(in_shape, classes)
    initialise_weights(model, torch.Generator().manual_seed(seed))
    return model


@torch.no_grad()
def initialise_weights(model: nn.Module, generator: torch.Generator) -> None:
    """Draw start weights: uniform, with variance 2/fan_in (He et al., ICCV 2015), and zero biases.

    The last linear layer, which no ReLU follows, has variance 1/fan_in. With torch's defaults (1/3
    of 1/fan_in), the accuracy of six peers on digits is 20 to 50 points lower after the first
    round, and 4 to 6 points after the eighth.
    """
    layers = [layer for layer in model.modules() if isinstance(layer, (nn.Linear, nn.Conv2d))]
    for layer in layers:
        variance = (1 if layer is layers[-1] else 2) / layer.weight[0].numel()
        bound = math.sqrt(3 * variance)
        layer.weight.uniform_(-bound, bound, generator=generator)
        if layer.bias is not None:
            layer.bias.zero_()
    for module in model.modules():
        if isinstance(module, (nn.BatchNorm2d, nn.GroupNorm)):
            module.reset_parameters()


def _norm(norm: Norm, channels: int) -> nn.Module:
    if norm == "batch":
        return nn.BatchNorm2d(channels)
    if norm == "group":
        return nn.GroupNorm(GROUPS, channels)
    raise ConfigError(f"Unknown norm {norm!r}: choose none, batch or group.")
