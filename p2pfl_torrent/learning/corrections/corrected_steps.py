"""Corrects the steps of the user's optimizers. No step waits for the device."""

import inspect
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import batched
from typing import Any

import torch
from torch import nn, optim
from torch.utils.hooks import RemovableHandle

from p2pfl_torrent.core.model.adam_correction import Floats
from p2pfl_torrent.core.model.restated_norms import NormValues
from p2pfl_torrent.core.model.tensors import Array
from p2pfl_torrent.learning.corrections.adam_steps import ADAMS, AdamSteps
from p2pfl_torrent.learning.device_copies import DeviceCopies, read_tensors
from p2pfl_torrent.learning.norm_layers import batch_norms
from p2pfl_torrent.learning.optimizers import (
    all_optimizers,
    call_before_updates,
    finds_own_rate,
    gradient_scale,
    records_cuda_graph,
    stepping_optimizers,
    uncompiled,
)
from p2pfl_torrent.learning.program_watch import ProgramWatch
from p2pfl_torrent.learning.tensor_bytes import is_sharded
from p2pfl_torrent.learning.wrappers import real_parameters

SAMPLED_STEPS = 15  # of a round, whose gradients give the usual norm
SPIKE = 5.0  # times that norm; a larger mean comes from a few outliers

Adjustments = Iterable[tuple[str, Array]]
"""The name of a parameter with the offset of its gradients, or the prefix of a BatchNorm layer
with its ``Restatement.table``."""


@dataclass(slots=True)
class _GradientSum:
    """The gradients of one parameter in a round.

    Attributes:
        optimizer: the first that has taken a step. Another one might use the same gradient again.
        skipped: how many of the steps a fused optimizer has skipped; counted on the device.
        norms: of the first gradients.
    """

    optimizer: object
    total: torch.Tensor
    steps: int = 0
    skipped: torch.Tensor | int = 0
    norms: list[torch.Tensor] = field(default_factory=list)

    def tensors(self) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Return ``total``, ``norms`` and ``skipped``, each as one tensor."""
        norms = torch.stack([norm.to(self.total.device) for norm in self.norms])
        return self.total, norms, torch.as_tensor(self.skipped)


def _without_spike(total: torch.Tensor, norms: torch.Tensor, steps: int) -> torch.Tensor:
    """Return a sum of gradients, shrunk to the usual size if a spike dominates it.

    Adam limits the step of one huge gradient, but as an offset it would act for many rounds.
    """
    norms = norms[norms.isfinite() & (norms > 0)]
    excess = float(total.norm() / steps / norms.median()) if len(norms) else 0.0
    return total / excess if excess > SPIKE else total


class CorrectedSteps:
    """Hooks on the optimizers, which exist from the first ``begin`` until ``close``.

    If the program has passed no optimizer, each one is found at its first step. It then restates
    BatchNorm, but its gradients stay as they are.

    Attributes:
        obstacle: why these optimizers' steps cannot be corrected; empty if they can.
        rate_finder: the class name of an optimizer that finds its own learning rate, if any.
        is_closed: whether the corrections have ended for good.
        adams: after ``watch_adams``, the watch of each optimizer that is a known kind of Adam.
    """

    def __init__(self, model: nn.Module, optimizer: object) -> None:
        self._model = model
        self.obstacle = ""
        self.rate_finder = ""
        self.is_closed = False
        self.adams: dict[Any, AdamSteps] = {}
        self._optimizers: list[Any] = []
        self._watch: ProgramWatch | None = None  # only while no optimizer is given
        self._has_found_optimizer = False
        self._hooks: list[RemovableHandle] = []
        self._adam_hooks: list[RemovableHandle] = []
        self._parameters: dict[str, torch.Tensor] = {}
        self._offsets: dict[torch.Tensor, torch.Tensor] = {}
        self._sums: dict[torch.Tensor, _GradientSum] = {}
        self._norms: dict[torch.Tensor, RestatedLayer] = {}  # by their weights
        self._measured: set[torch.Tensor] = set()
        self._stepped: set[torch.Tensor] = set()
        self._embeddings: set[torch.Tensor] = set()
        self._step_counts: Counter[int] = Counter()  # by the id of the optimizer
        self._last_step_counts: Counter[int] = Counter()  # those of the round before
        self._without_gradient: set[torch.Tensor] = set()  # so far, and in no optimizer
        self._is_resumed = False
        self.use(optimizer)

    @property
    def has_optimizer(self) -> bool:
        """Whether there is an optimizer whose steps can be corrected."""
        return bool(self._optimizers) and not self.obstacle

    @property
    def can_restate(self) -> bool:
        """Whether an optimizer was given, or has been found, in whose steps layers are restated."""
        return self.has_optimizer or self._has_found_optimizer

    @property
    def optimizers(self) -> Sequence[Any]:
        """The optimizers whose steps see the final gradients."""
        return self._optimizers

    @property
    def has_only_sgd(self) -> bool:
        """Whether there are optimizers, and all are torch's SGD."""
        return {type(each) for each in self._optimizers} == {optim.SGD}

    @property
    def steps_taken(self) -> int:
        """The most steps that one of the optimizers has taken since ``begin``."""
        return max(self._step_counts.values(), default=0)

    def use(self, optimizer: object) -> bool:
        """Take these optimizers for the next ``begin`` if any is new; return whether one is."""
        optimizers = stepping_optimizers(optimizer)
        if self.is_closed or all(each in self._optimizers for each in optimizers):
            return False
        self._release_optimizers()
        self._optimizers = optimizers
        self.obstacle = _find_obstacle(self._model, optimizers)
        finders = filter(finds_own_rate, all_optimizers(optimizer))
        self.rate_finder = next((type(each).__name__ for each in finders), "")
        return True

    @torch.inference_mode(False)
    def begin(self, adjustments: Adjustments, measured: Collection[str], is_resumed: bool) -> None:
        """Start a round.

        Args:
            measured: the parameters whose gradients are summed and corrected.
            is_resumed: whether the model may get, or has, a checkpoint from within this round.
        """
        self._last_step_counts = self._step_counts.copy()
        self._forget_round()
        self._is_resumed = is_resumed
        self._parameters = {name: p for name, (_, p) in real_parameters(self._model).items()}
        if not self.has_optimizer:
            self._await_optimizers(adjustments)
            return
        trained = {p for optimizer in self._optimizers for p in _parameters_of(optimizer)}
        self._without_gradient = {p for p in self._parameters.values() if p.requires_grad} - trained
        self._measured = {self._parameters[name] for name in measured if name in self._parameters}
        self._embeddings = set(_embedding_tables(self._model))
        norms = batch_norms(self._model)
        with DeviceCopies() as copies:
            for name, array in adjustments:
                parameter = self._parameters.get(f"{name}weight" if name in norms else name)
                if parameter is None or parameter not in trained:
                    continue
                bias = f"{name}bias"
                if name not in norms:
                    self._offsets[parameter] = _wide_zeros(parameter)
                    copies.add(self._offsets[parameter], torch.from_numpy(array))
                elif self.needs_gradient(bias) and self._parameters[bias] in trained:
                    self._prepare_layer(parameter, norms[name], array, copies)
        if not self._hooks:  # new ones would make torch compile the step again
            self._install_hooks()

    def _prepare_layer(
        self, weight: torch.Tensor, norm: nn.Module, table: Array, copies: DeviceCopies
    ) -> None:
        values = copies.to_device(torch.from_numpy(table), weight.device, _wide(weight))
        self._norms[weight] = RestatedLayer(norm, values)

    def _await_optimizers(self, adjustments: Adjustments) -> None:
        """Prepare the layers for the steps of optimizers that the program has not passed."""
        norms = batch_norms(self._model)
        if self.is_closed or self._optimizers or not norms or _find_obstacle(self._model, ()):
            return
        with DeviceCopies() as copies:
            for name, array in adjustments:
                is_trained = all(self.needs_gradient(name + each) for each in ("weight", "bias"))
                if name in norms and is_trained:
                    weight = self._parameters[f"{name}weight"]
                    self._prepare_layer(weight, norms[name], array, copies)
        if self._watch is None:
            self._watch = ProgramWatch(self._model)
            self._watch.on_optimizer = self._hook_found_optimizer

    def _hook_found_optimizer(self, optimizer: optim.Optimizer) -> None:
        """Keep no reference to it, since many programs create an optimizer for each round."""
        is_wrapper = optimizer not in stepping_optimizers(optimizer)
        if not (is_wrapper or _find_obstacle(self._model, [optimizer])):
            self._has_found_optimizer = True
            self._hooks.append(call_before_updates(optimizer, uncompiled(self._before_step)))

    def _install_hooks(self) -> None:
        hook = uncompiled(self._before_step)
        self._hooks = [call_before_updates(optimizer, hook) for optimizer in self._optimizers]

    def watch_adams(self, names: Iterable[str]) -> None:
        """Watch these parameters until the round ends. Call this after ``begin``."""
        if not self.has_optimizer:
            return
        exchanged = [self._parameters[name] for name in names if name in self._parameters]
        adams = [each for each in self._optimizers if type(each) in ADAMS]
        self.adams = {
            each: AdamSteps(each, exchanged, self._last_step_counts[id(each)]) for each in adams
        }
        if not self._adam_hooks:
            hook = uncompiled(self._after_step)
            self._adam_hooks = [each.register_step_post_hook(hook) for each in adams]

    def drop_offsets(self) -> None:
        """Leave the gradients as they are for the rest of this round."""
        self._offsets.clear()

    def close(self) -> None:
        """Remove the hooks for good, and free the memory."""
        self.is_closed = True
        self._release_optimizers()
        self._forget_round()

    def _release_optimizers(self) -> None:
        self._optimizers = []
        if self._watch is not None:
            self._watch.close()
            self._watch = None
        for hooks in (self._hooks, self._adam_hooks):
            while hooks:
                hooks.pop().remove()

    def _forget_round(self) -> None:
        for collection in (
            self._offsets,
            self._sums,
            self._norms,
            self._stepped,
            self._step_counts,
            self.adams,
        ):
            collection.clear()

    def may_be_trained_elsewhere(self, name: str) -> bool:
        """Whether a parameter may have had gradients since ``begin``, but no step of ours.

        That is not so for a moving average, which is in no optimizer and gets no gradients.
        """
        if not self.needs_gradient(name) or (parameter := self._parameters[name]) in self._stepped:
            return False
        is_passive = parameter in self._without_gradient and parameter.grad is None
        return not (is_passive and self._stepped)

    def gradient_sizes(self) -> dict[str, Floats | None]:
        """Return the results of ``MeasureSizes``, each from the first Adam with that parameter."""
        sizes: dict[torch.Tensor, Floats | None] = {}
        for adam in self.adams.values():
            sizes = adam.sizes() | sizes
        return {name: sizes.get(parameter) for name, parameter in self._parameters.items()}

    def needs_gradient(self, name: str) -> bool:
        """Whether this is a parameter that is not frozen."""
        return name in self._parameters and self._parameters[name].requires_grad

    def may_be_restated(self, prefix: str) -> bool:
        """Whether a step has restated this layer, or may have done so before a restart."""
        weight = self._parameters.get(f"{prefix}weight")
        return weight in self._norms and (self._is_resumed or weight in self._stepped)

    def gradient_sums(self, names: Iterable[str]) -> dict[str, tuple[Array, int]]:
        """Return the sum of the uncorrected gradients and their number, for those that have any."""
        parameters = {name: self._parameters[name] for name in names if name in self._parameters}
        found = {name: self._sums[each] for name, each in parameters.items() if each in self._sums}
        on_cpu = read_tensors((name, each) for name in found for each in found[name].tensors())
        sums = {}
        for (name, total), (_, norms), (_, skipped) in batched(on_cpu, 3, strict=True):
            if steps := found[name].steps - int(skipped):
                sums[name] = _without_spike(total, norms, steps).numpy(), steps
        return sums

    @torch.no_grad()
    def _before_step(self, optimizer: Any) -> None:
        if records_cuda_graph():  # its replays would use these tensors after they are freed
            return
        self._step_counts[id(optimizer)] += 1
        if optimizer in self.adams:  # before a layer is restated
            self.adams[optimizer].compare()
        gradients = {p: p.grad for p in _parameters_of(optimizer) if p.grad is not None}
        self._without_gradient = {p for p in self._without_gradient if p.grad is None}
        for parameter in gradients.keys() - self._stepped:
            self._stepped.add(parameter)
            if parameter in self._norms:
                self._norms[parameter].restate(is_resumed=self._is_resumed)
            if parameter in self._measured and not gradients[parameter].is_sparse:
                self._sums[parameter] = _GradientSum(optimizer, _wide_zeros(parameter))
        corrected = {
            parameter: gradient
            for parameter, gradient in gradients.items()
            if parameter in self._sums and self._sums[parameter].optimizer is optimizer
            if not gradient.is_sparse
        }
        scale = gradient_scale(optimizer)
        for parameter, gradient in corrected.items():
            self._count(parameter, gradient, scale)
            self._follow_device(parameter)
        if (overflow := getattr(optimizer, "found_inf", None)) is not None:
            self._correct_scaled(corrected, scale, overflow)
        else:
            self._correct(corrected)

    def _after_step(self, optimizer: Any, *_: object) -> None:
        if optimizer in self.adams and not records_cuda_graph():
            self.adams[optimizer].record(self._step_counts[id(optimizer)])

    def _count(
        self, parameter: torch.Tensor, gradient: torch.Tensor, scale: torch.Tensor | None
    ) -> None:
        found = self._sums[parameter]
        found.steps += 1
        if found.steps <= SAMPLED_STEPS:
            norm = torch.linalg.vector_norm(gradient, dtype=found.total.dtype)
            found.norms.append(norm if scale is None else norm / scale.to(norm).reshape(()))

    def _follow_device(self, parameter: torch.Tensor) -> None:
        """Move a parameter's tensors if the program has moved the model."""
        found = self._sums[parameter]
        found.total = found.total.to(parameter.device)
        if parameter in self._offsets:
            self._offsets[parameter] = self._offsets[parameter].to(parameter.device)

    def _correct(self, gradients: dict[torch.Tensor, torch.Tensor]) -> None:
        if gradients:
            torch._foreach_add_([self._sums[p].total for p in gradients], [*gradients.values()])
        for parameter, gradient in gradients.items():
            if parameter in self._offsets:
                self._add_offset(parameter, gradient, self._offsets[parameter])

    def _correct_scaled(
        self,
        gradients: dict[torch.Tensor, torch.Tensor],
        scale: torch.Tensor | None,
        overflow: torch.Tensor,
    ) -> None:
        """Correct a step that a fused optimizer unscales itself, and skips after an overflow."""
        is_skipped = overflow.reshape(()) != 0
        scale = (torch.ones_like(overflow) if scale is None else scale).reshape(())
        for parameter, gradient in gradients.items():
            found = self._sums[parameter]
            is_skipped = is_skipped.to(gradient.device)
            scale = scale.to(gradient.device)
            found.total.addcdiv_(gradient.masked_fill(is_skipped, 0), scale)
            found.skipped = found.skipped + is_skipped
            if parameter in self._offsets:
                self._add_offset(parameter, gradient, self._offsets[parameter] * scale)

    def _add_offset(
        self, parameter: torch.Tensor, gradient: torch.Tensor, offset: torch.Tensor
    ) -> None:
        """Add the offset wherever the gradient is not 0, or everywhere in an embedding.

        Without a gradient to counter it, Adam turns an offset into full steps. But most rows of an
        embedding lack a gradient in any one step, and would hardly be corrected at all.
        """
        if parameter in self._embeddings:
            gradient.add_(offset)
        else:
            gradient.addcmul_(offset, torch.ne(gradient, 0, out=torch.empty_like(gradient)))


def _embedding_tables(model: nn.Module) -> Iterator[torch.Tensor]:
    for module in model.modules():
        if isinstance(module, (nn.Embedding, nn.EmbeddingBag)):
            yield from module.parameters()


def _find_obstacle(model: nn.Module, optimizers: Iterable[Any]) -> str:
    if any(map(is_sharded, model.parameters())):
        return "the model is sharded, so that no rank has whole gradients"
    for optimizer in optimizers:
        if isinstance(optimizer, optim.LBFGS):
            return "LBFGS compares losses, which corrected gradients do not match"
        if not hasattr(optimizer, "_optimizer_step_pre_hooks"):
            return f"a {type(optimizer).__name__} takes no hooks, unlike the optimizers of torch"
        if _extends_a_step(type(optimizer)):  # a hook would send gradients that still lack noise
            return (
                f"{type(optimizer).__name__} overrides the step of a base class, and the library "
                "cannot tell at which point its gradients are final"
            )
    return ""


def _extends_a_step(kind: type) -> bool:
    """Whether a class overrides the step of a base class other than torch's ``Optimizer``."""
    bases = (base for base in kind.__mro__ if base is not optim.Optimizer and "step" in vars(base))
    return len({inspect.unwrap(vars(base)["step"]) for base in bases}) > 1


def _parameters_of(optimizer: Any) -> Iterator[torch.Tensor]:
    return (parameter for group in optimizer.param_groups for parameter in group["params"])


def _wide(parameter: torch.Tensor) -> torch.dtype:
    return torch.float64 if parameter.dtype == torch.float64 else torch.float32


def _wide_zeros(parameter: torch.Tensor) -> torch.Tensor:
    return torch.zeros_like(parameter, dtype=_wide(parameter))


class RestatedLayer:
    """A BatchNorm module from the start of a round, which the round's first step restates.

    Args:
        table: as ``Restatement.table`` returns it.
    """

    def __init__(self, norm: Any, table: torch.Tensor) -> None:
        self._norm = norm
        self._table = table
        batches = getattr(norm, "num_batches_tracked", None)
        self._earlier_batches = batches.clone() if isinstance(batches, torch.Tensor) else None

    def restate(self, *, is_resumed: bool) -> None:
        """Restate the module, unless it comes from a checkpoint in which a step has done that.

        The module keeps what the round's forward passes have measured, and what the program has
        written into its weights. Every case is a ``torch.where``, because an ``if`` on a tensor
        would wait for the device.
        """
        tensors = [getattr(self._norm, name) for name in NormValues._fields]
        table = self._table.to(tensors[0].device)
        common_weights, common_statistics, own_weights, own_statistics, factors = table
        weights, statistics = torch.stack(tensors).to(table).chunk(2)

        # The inverse of ``Restatement.convert_back``, so that the update has the program's change
        # as it was made. Row 0 is the weight, and row 1 the bias.
        change = weights - common_weights
        restated = own_weights + factors * change[0]
        restated[1] += change[1]
        restated = torch.where(weights[0] == 0, weights, restated)  # a pruned channel

        # The running statistics are a share of the swarm's, plus what this round has measured. Only
        # that share is replaced. It is all of them if no forward pass has changed them.
        share = torch.where((statistics == common_statistics).all(), 1, self._earlier_share(table))
        measured = statistics - share * common_statistics
        measured[1].clamp_(min=0)  # a variance, which the program may have reset
        # A statistic that has overflowed stays as it is, since arithmetic could make it NaN.
        statistics = torch.where(measured.isfinite(), share * own_statistics + measured, statistics)

        # After a restart, weights that differ from the swarm's show that a step has restated the
        # module before the checkpoint. Restating it again would apply the factors twice.
        for tensor, new in zip(tensors, [*restated, *statistics], strict=True):
            # As in a fused step, autograd must see no new version: a graph may still be in use.
            tensor.data.copy_(torch.where(change.any(), tensor, new) if is_resumed else new)

    def _earlier_share(self, like: torch.Tensor) -> torch.Tensor:
        """Return the share that the round's start still has in the statistics; 0 if unknown."""
        if self._earlier_batches is None or not hasattr(self._norm, "momentum"):
            return like.new_zeros(())
        earlier = self._earlier_batches.to(like.device)
        batches = (self._norm.num_batches_tracked - earlier).to(like)
        momentum = self._norm.momentum
        share = earlier / (earlier + batches) if momentum is None else (1 - momentum) ** batches
        return torch.where(batches > 0, share, 0)
