"""Gradient statistics per chunk, collected while the user trains, for importance by gradients.

A hook on the optimizer reads ``.grad`` just before a step. Sums stay on the parameters' device and
are read once per round, so that no step waits for them. Only some of the steps are used: a mean
over some mini-batches ranks chunks much like one over all, and costs far less.

Elements without a gradient (buffers, frozen or unused parameters) are ignored: a chunk's score is
the mean over its elements with one, and 0 if there are none. Such a chunk is still transferred,
since the picker multiplies importance by age. If any value of a parameter's gradient is not finite,
this step is ignored for the whole parameter. snip, which uses a single mini-batch, then keeps the
previous one.

The hook reads true gradients, also where a loss scaler leaves the unscaling to a fused optimizer. A
callback may read scaled ones, which does not change the ranks of snip and fisher.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from math import prod
from typing import Any, Protocol

import torch
from torch import nn

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.importance import GradientMoments
from p2pfl_torrent.learning.device_copies import read_tensors
from p2pfl_torrent.learning.gradient_sums import DeviceSums, ParameterSlice, moment_sums, widen_half
from p2pfl_torrent.learning.optimizers import (
    call_before_updates,
    gradient_scale,
    records_cuda_graph,
)
from p2pfl_torrent.learning.sample_gradients import LossFunction, SampleGradients, Weights
from p2pfl_torrent.learning.wrappers import real_parameters, unwrap_model

STEP_INTERVALS = {"magnitude": 64, "snip": 32, "fisher": 8}
"""Method -> number of steps per step that is used; keeps the cost of each method small."""

STEPS_PER_SAMPLE = 6  # training steps per per-sample gradient; bounds the cost of these
MIN_SAMPLES = 8


@dataclass(slots=True)
class _Tracked:
    """One parameter. For fisher, also its squared gradients of this round (None before any)."""

    name: str  # in the model without wrappers
    parameter: nn.Parameter
    pieces: list[ParameterSlice] = field(default_factory=list)
    steps: torch.Tensor | None = None  # how many were added to ``squares``: 0-d, an integer
    squares: torch.Tensor | None = None  # sum of g * g, in the parameter's shape


class HookedOptimizer(Protocol):
    """The method of an optimizer that is needed; torch's optimizers and `SGD` have it."""

    def register_step_pre_hook(self, hook: Callable[..., Any]) -> object:
        """Call the hook before every step. As with torch, it may return changed arguments."""


class GradientStats:
    """Collects gradient statistics for each chunk. Pass it to `attach` as ``gradients=``.

    Args:
        model: the peer's model.
        optimizer: statistics are taken just before its steps. For a step with a closure, they are
            taken after the closure's first call. Without an optimizer, call ``on_before_step``
            between ``backward`` and each step, for example from a framework's callback.
        loss: together with ``samples``, lets fisher use per-sample gradients, and snip a batch of
            its own (``use_cached: false``).
        samples: (inputs, targets) of local data, with samples along the first dimension. Each round
            uses the next ones, and starts again after the last.

    Without ``samples``, ``fisher`` is the root mean square of *mini-batch* gradients. These are
    means over a batch, so their squares do not estimate the empirical Fisher information. They
    only rank chunks alike if per-sample gradients vary to the same degree everywhere. ``loss`` and
    ``samples`` give the actual estimate, at the cost of a backward pass per sample.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: HookedOptimizer | None = None,
        *,
        loss: LossFunction | None = None,
        samples: tuple[torch.Tensor, torch.Tensor] | None = None,
    ) -> None:
        if (loss is None) != (samples is None):
            raise ConfigError("GradientStats needs loss= and samples= together, or neither.")
        if samples is not None and (len(samples[0]) != len(samples[1]) or not len(samples[0])):
            raise ConfigError(
                "GradientStats: samples= needs as many inputs as targets, at least 1."
            )
        self._model = unwrap_model(model)
        self._samples: SampleGradients | None = None
        if loss is not None and samples is not None:
            self._samples = SampleGradients(model, loss, *samples)
        self._method = ""
        self._uses_training = False  # whether gradients come from the user's training
        self._has_gradients = False  # whether any exchanged tensor had one in this round
        self._tracked: list[_Tracked] = []
        self._sums: dict[torch.device, DeviceSums] = {}
        self._chunks = 0
        self._step = 0
        self._max_steps = 0
        self._window = 1
        self._history: dict[int, list[GradientMoments]] = {}
        self._scored: tuple[int, list[float]] | None = None  # the last scored round and its scores
        if optimizer is not None:
            call_before_updates(optimizer, self._before_step)

    @property
    def has_samples(self) -> bool:
        """Whether gradients can be computed apart from the user's training."""
        return self._samples is not None

    def try_samples(self, method: str) -> None:
        """Compute the gradient of one sample, if there are samples, to check that it works.

        Args:
            method: "snip" or "fisher".

        Raises:
            ConfigError: the model does not support it.
        """
        if self._samples is not None:
            self._samples.check(method)

    def watch(
        self,
        layout: Layout,
        method: str,
        *,
        history_window: int,
        max_steps: int,
        from_samples: bool,
    ) -> None:
        """Collect from now on what a method needs to score a layout's chunks.

        Args:
            method: "magnitude", "snip" or "fisher".
            history_window: number of rounds that magnitude uses.
            max_steps: number of mini-batches per round that fisher uses.
            from_samples: let snip use a batch of ``samples`` instead of the training's gradients.
                fisher uses ``samples`` whenever there are any.
        """
        self._method, self._max_steps, self._chunks = method, max_steps, len(layout.chunks)
        self._window, self._history, self._scored = history_window, {}, None
        self._uses_training = not (from_samples or (method == "fisher" and self.has_samples))
        self._step, self._has_gradients = 0, False
        by_name = real_parameters(self._model)
        tracked: dict[int, _Tracked] = {}
        for chunk in layout.chunks:
            for part in chunk.slices:
                spec = layout.spec.tensors[part.tensor]
                found = by_name.get(spec.name)
                if found is None or not spec.is_float:
                    continue
                entry = tracked.setdefault(part.tensor, _Tracked(*found))
                rows = slice(part.start, part.stop) if spec.shape else None
                size = prod(spec.shape[1:]) * (part.stop - part.start) if rows else 1
                entry.pieces.append(ParameterSlice(chunk.index, rows, size))
        self._tracked, self._sums = list(tracked.values()), {}

    # --- while the user trains ---------------------------------------------------------------

    def on_before_step(self, *_: object) -> None:
        """Read the gradients if this step is used. A callback's arguments are ignored."""
        self._before_step(None)

    def _before_step(self, optimizer: object) -> None:
        step, self._step = self._step, self._step + 1
        if not self._uses_training or step % STEP_INTERVALS[self._method]:
            return
        if self._method == "fisher" and step // STEP_INTERVALS["fisher"] >= self._max_steps:
            return
        # A graph's replays would add to this round's sums after they are freed.
        if records_cuda_graph() or not self._observe(gradient_scale(optimizer)):
            self._step = step  # use the next step instead

    @torch.no_grad()  # only here, because it costs more than all else in a step that is not used
    def _observe(self, scale: torch.Tensor | None) -> bool:
        """Add the current gradients, divided by their scale. Returns whether there are any."""
        gradients = [entry.parameter.grad for entry in self._tracked]
        found = {
            number: g.to_dense() if g.is_sparse else g
            for number, g in enumerate(gradients)
            if g is not None
        }
        if not found:
            return False
        self._has_gradients = True
        if scale is not None:
            found = {number: widen_half(g) / scale.to(g.device) for number, g in found.items()}
        if self._method == "fisher":
            for number, gradient in found.items():
                self._add_squares(self._tracked[number], widen_half(gradient).square(), 1)
        else:
            self._add_observation(found)
        return True

    def _add_observation(self, gradients: Mapping[int, torch.Tensor]) -> None:
        """Sum gradients over the slices of each parameter, as the method requires."""
        slice_sums: dict[int, list[torch.Tensor]] = {}
        for number, gradient in gradients.items():
            entry = self._tracked[number]
            if self._method == "magnitude":
                pieces = (widen_half(piece.select(gradient)) for piece in entry.pieces)
                slice_sums[number] = [each for g in pieces for each in moment_sums(g)]
            else:
                product = widen_half(gradient) * widen_half(entry.parameter.detach())
                slice_sums[number] = [piece.select(product).abs().sum() for piece in entry.pieces]
        # snip uses a single mini-batch: the last one.
        self._add_sums(slice_sums, replace=self._method == "snip")

    def _add_sums(self, slice_sums: Mapping[int, list[torch.Tensor]], *, replace: bool) -> None:
        by_device: dict[torch.device, dict[int, list[torch.Tensor]]] = {}
        for number, sums in slice_sums.items():
            by_device.setdefault(sums[0].device, {})[number] = sums
        for device, of_device in by_device.items():
            if device not in self._sums:
                pieces = [entry.pieces for entry in self._tracked]
                width = 3 if self._method == "magnitude" else 1
                self._sums[device] = DeviceSums(pieces, width, device)
            self._sums[device].add(of_device, replace=replace)
        if replace:  # also what was seen before the model moved to another device
            for device, sums_there in self._sums.items():
                sums_there.forget(slice_sums.keys() - by_device.get(device, {}).keys())

    def _add_squares(self, entry: _Tracked, square: torch.Tensor, steps: int) -> None:
        """Add the squared gradients of one step, or the sum of several."""
        counts = square.sum().isfinite()
        square = torch.where(counts, square, torch.zeros_like(square))
        if entry.squares is None or entry.steps is None:
            entry.squares, entry.steps = square, counts * steps
        else:
            entry.squares = entry.squares.to(square.device).add_(square)  # the model may move
            entry.steps = entry.steps.to(square.device).add_(counts * steps)

    # --- when the round is scored ------------------------------------------------------------

    def recall(self, history: Mapping[int, Sequence[GradientMoments]]) -> None:
        """Restore what ``moments`` returned before this peer restarted. Call before training."""
        if history:
            self._history = {round: list(history[round]) for round in sorted(history)}
            self._scored = 0, []  # as if a past round had just been scored

    def skip(self, round: int) -> None:
        """Ignore what was trained again of a round that was published before a restart."""
        if round in self._history:
            self._start_round()

    def moments(self, round: int) -> dict[int, list[GradientMoments]]:
        """Return one entry per chunk for each of the last rounds, and start a new round.

        Calling this again for the same round, as after a cancelled exchange, returns the same
        result. After a round without a step, the previous result is returned. Both also hold for
        the other methods.

        Raises:
            ConfigError: no gradient was seen since ``watch``.
        """
        if self._needs_scoring(round):
            # Entries of this round from before a restart were never published: replace them.
            rounds = [(old, seen) for old, seen in self._history.items() if old < round]
            rounds.append((round, [GradientMoments(*each) for each in self._summed(3)]))
            self._history = dict(rounds[-self._window :])
            self._set_scores(round, [])
        return dict(self._history)

    def snip(self, round: int, *, batch_size: int, use_cached: bool) -> list[float]:
        """Return the mean of abs(g * w) per chunk (Lee, Ajanthan, Torr, ICLR 2019).

        Args:
            batch_size: number of samples, if the gradient does not come from training.
            use_cached: use a gradient from the user's training instead of one of ``samples``.

        Raises:
            ConfigError: training is used, but no gradient was seen since ``watch``; or the model
                does not support gradients of samples.
        """
        if self._needs_scoring(round):
            if not use_cached:
                self._take_batch(batch_size)
            self._set_scores(round, [_mean(*each) for each in self._summed(1)])
        return self._scores()

    def fisher(self, round: int, *, num_samples: int, damping: float) -> list[float]:
        """Return the mean of sqrt(E[g * g] + damping * m) per chunk.

        m is the mean of E[g * g] over the model. Relative to it, damping has the same effect
        whatever the scale of the loss. An absolute value would decide the order of all chunks whose
        squared gradients are smaller.

        Args:
            num_samples: maximum number of per-sample gradients. If training steps are counted, it
                is also limited to one per ``STEPS_PER_SAMPLE`` of them, but not below
                ``MIN_SAMPLES``.

        Raises:
            ConfigError: training is used, but no gradient was seen since ``watch``; or the model
                does not support gradients of samples.
        """
        if self._needs_scoring(round):
            if self._samples is not None:
                if self._step:
                    max_samples = max(MIN_SAMPLES, self._step // STEPS_PER_SAMPLE)
                    num_samples = min(num_samples, max_samples)
                self._take_samples(num_samples)
            self._add_square_roots(damping)
            self._set_scores(round, [_mean(*each) for each in self._summed(1)])
        return self._scores()

    def _weights(self) -> Weights:
        return {entry.name: entry.parameter for entry in self._tracked}

    @torch.no_grad()
    def _take_batch(self, count: int) -> None:
        assert self._samples is not None
        self._start_round()
        found = self._samples.batch_gradients(self._weights(), count)
        named = enumerate(entry.name for entry in self._tracked)
        self._add_observation({number: found[name] for number, name in named if name in found})

    @torch.no_grad()
    def _take_samples(self, count: int) -> None:
        assert self._samples is not None
        self._start_round()
        for found in self._samples.sample_gradients(self._weights(), count):
            for entry in self._tracked:
                if entry.name in found:
                    square = widen_half(found[entry.name]).square()
                    self._add_squares(entry, square.sum(0), len(square))

    def _needs_scoring(self, round: int) -> bool:
        """Whether this round must be scored. If not, the previous scores are returned."""
        if self._scored is not None and self._scored[0] == round:
            return False
        if not self._uses_training:
            return True
        if not self._has_gradients and self._scored is None:
            raise ConfigError(
                f"Importance by {self._method} needs gradients, but GradientStats saw none of the "
                "weights that are exchanged: create it with the model and the optimizer that you "
                "train, or call its on_before_step() between backward() and the step (if it has a "
                "closure, after backward() in it)."
            )
        return self._has_gradients

    def _set_scores(self, round: int, scores: list[float]) -> None:
        self._scored = round, scores
        self._start_round()

    def _scores(self) -> list[float]:
        assert self._scored is not None
        return list(self._scored[1])

    def _summed(self, width: int) -> list[list[float]]:
        """Return for each chunk the number of elements, then the sums over them."""
        totals = [[0.0] * (1 + width) for _ in range(self._chunks)]
        for sums in self._sums.values():
            sums.add_to(totals)
        return totals

    @torch.no_grad()
    def _add_square_roots(self, damping: float) -> None:
        """Sum sqrt(E[g * g] + damping * m) over the slices of each parameter."""
        means = []
        for number, entry in enumerate(self._tracked):
            if entry.squares is not None and entry.steps is not None:
                mean = entry.squares.div_(entry.steps.clamp(min=1).to(entry.squares.dtype))
                means.append((number, mean, entry.steps.clamp(max=1)))
        counted = read_tensors((mean.numel(), counts) for _, mean, counts in means)
        size = sum(values * float(counts) for values, counts in counted)
        totals = read_tensors((number, mean.sum()) for number, mean, _ in means)
        damping_term = damping * sum(float(total) for _, total in totals) / max(1, size)
        slice_sums = {}
        for number, mean, counts in means:
            roots = mean.add_(damping_term).sqrt_()
            # If no step counted, this divides by 0. Results that are not finite are ignored.
            pieces = self._tracked[number].pieces
            slice_sums[number] = [piece.select(roots).sum() / counts for piece in pieces]
        self._add_sums(slice_sums, replace=True)

    def _start_round(self) -> None:
        self._step, self._has_gradients, self._sums = 0, False, {}
        for entry in self._tracked:
            entry.steps = entry.squares = None


def _mean(count: float, total: float) -> float:
    return total / count if count else 0.0
