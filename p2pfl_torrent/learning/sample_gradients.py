"""Computes gradients of given samples, apart from the user's training."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import nn
from torch.func import functional_call, grad, vmap

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.learning.wrappers import unwrap_model

AT_A_TIME = 8  # per-sample gradients in memory at once; each needs as much as the model

LossFunction = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
"""(output of a batch, targets) -> scalar mean loss, like the functions of torch.nn.functional."""

Weights = Mapping[str, torch.Tensor]
"""Parameters or gradients, by the parameter's name in the model without wrappers."""

_REMEDY = {
    "fisher": "leave out its loss= and samples=, so that fisher reads the gradients of training",
    "snip": "make chunk.importance_config.snip.use_cached true, to read the gradients of training",
}


class SampleGradients:
    """Samples for gradients: each round uses the next ones, and starts again after the last.

    The model is not changed. It runs in evaluation mode, without its wrappers, and with copies of
    its buffers.

    Args:
        model: the peer's model.
        loss: see `LossFunction`.
        inputs, targets: equally many, at least one, along the first dimension.
    """

    def __init__(
        self, model: nn.Module, loss: LossFunction, inputs: torch.Tensor, targets: torch.Tensor
    ) -> None:
        self._model = unwrap_model(model)
        self._loss = loss
        self._inputs = inputs
        self._targets = targets
        self._next_index = 0

    def check(self, method: str) -> None:
        """Compute the gradient of the first sample, as "snip" or "fisher" do.

        Raises:
            ConfigError: the model does not support it.
        """
        weights = dict(self._model.named_parameters())
        if method == "fisher":
            self._sample_gradients(weights, *self._select(torch.zeros(1, dtype=torch.long)))
        else:
            self._batch_gradients(weights, *self._select(torch.zeros(1, dtype=torch.long)))

    def batch_gradients(self, weights: Weights, count: int) -> Weights:
        """Return the gradients of the next samples' mean loss, for weights that have one.

        Raises:
            ConfigError: the model does not support it.
        """
        return self._batch_gradients(weights, *self._next(count))

    def sample_gradients(self, weights: Weights, count: int) -> Iterator[Weights]:
        """Yield the next samples' gradients in batches, with samples along the first dimension.

        Raises:
            ConfigError: the model does not support it.
        """
        inputs, targets = self._next(count)
        for begin in range(0, len(inputs), AT_A_TIME):
            batch = slice(begin, begin + AT_A_TIME)
            yield self._sample_gradients(weights, inputs[batch], targets[batch])

    def _next(self, count: int) -> tuple[torch.Tensor, torch.Tensor]:
        index = (torch.arange(min(count, len(self._inputs))) + self._next_index) % len(self._inputs)
        self._next_index = int(index[-1] + 1) % len(self._inputs)
        return self._select(index)

    def _select(self, index: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the samples at these indices on the model's device."""
        inputs, targets = self._inputs, self._targets
        device = next((weight.device for weight in self._model.parameters()), inputs.device)
        return (
            inputs[index.to(inputs.device)].to(device),
            targets[index.to(targets.device)].to(device),
        )

    def _loss_of(
        self, weights: Weights, inputs: torch.Tensor, targets: torch.Tensor
    ) -> torch.Tensor:
        buffers = {name: buffer.clone() for name, buffer in self._model.named_buffers()}
        output = functional_call(self._model, {**buffers, **weights}, (inputs,))
        return self._loss(output, targets)

    def _batch_gradients(
        self, weights: Weights, inputs: torch.Tensor, targets: torch.Tensor, method: str = "snip"
    ) -> Weights:
        weights = _trainable(weights)
        if not weights:
            return {}
        with _explain_errors(method), _evaluating(self._model), torch.enable_grad():
            loss = self._loss_of({}, inputs, targets)
            found = torch.autograd.grad(loss, list(weights.values()), allow_unused=True)
        pairs: list[tuple[str, torch.Tensor | None]] = list(zip(weights, found, strict=True))
        return {name: gradient.to_dense() for name, gradient in pairs if gradient is not None}

    def _sample_gradients(
        self, weights: Weights, inputs: torch.Tensor, targets: torch.Tensor
    ) -> Weights:
        """Compute all samples' gradients in one pass, by ``torch.func``, if the model allows it."""
        if any(isinstance(module, nn.RNNBase) for module in self._model.modules()):
            return self._one_by_one(weights, inputs, targets)
        trainable = {name: weight.detach() for name, weight in _trainable(weights).items()}

        def loss_of_one(weights: Weights, one: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
            return self._loss_of(weights, one.unsqueeze(0), target.unsqueeze(0))

        per_sample = vmap(grad(loss_of_one), in_dims=(None, 0, 0), randomness="different")
        with _explain_errors("fisher"), _evaluating(self._model):
            found: Weights = per_sample(trainable, inputs, targets)
        return found

    def _one_by_one(self, weights: Weights, inputs: torch.Tensor, targets: torch.Tensor) -> Weights:
        samples = zip(inputs.unsqueeze(1), targets.unsqueeze(1), strict=True)
        found = [self._batch_gradients(weights, *sample, method="fisher") for sample in samples]
        return {
            name: torch.stack([each.get(name, torch.zeros_like(weight)) for each in found])
            for name, weight in _trainable(weights).items()
        }


def _trainable(weights: Weights) -> Weights:
    return {name: weight for name, weight in weights.items() if weight.requires_grad}


@contextmanager
def _explain_errors(method: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # the user's model and loss can raise anything
        reason = (str(error).strip() or "no reason given").splitlines()[0].rstrip(".")
        raise ConfigError(
            f"GradientStats cannot take gradients of its samples "
            f"({type(error).__name__}: {reason}): {_REMEDY[method]}."
        ) from error


@contextmanager
def _evaluating(model: nn.Module) -> Iterator[None]:
    """Use evaluation mode: one sample has no batch statistics, and buffers must not change.

    cuDNN has no backward pass in that mode, so recurrent layers only lose their dropout.
    """
    modes = {module: module.training for module in model.modules()}
    dropouts = {module: module.dropout for module in modes if isinstance(module, nn.RNNBase)}
    for module in modes:
        module.training = module in dropouts
    for layer in dropouts:
        layer.dropout = 0.0
    try:
        yield
    finally:
        for module, is_training in modes.items():
            module.training = is_training
        for layer, dropout in dropouts.items():
            layer.dropout = dropout
