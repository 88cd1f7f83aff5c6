"""One site's corrections for unlike data: of drift, of BatchNorm's statistics, and for Adam."""

from collections.abc import Iterator

import numpy as np
from torch import nn

from p2pfl_torrent.core.model.adam_correction import HAS_SIZES, SIZES, next_sizes
from p2pfl_torrent.core.model.control_variates import SHARES
from p2pfl_torrent.core.model.drift_correction import (
    corrected_names,
    gradient_offsets,
    has_secure_sums,
    next_controls,
)
from p2pfl_torrent.core.model.own_tensors import as_own, own_part
from p2pfl_torrent.core.model.restated_norms import (
    NormValues,
    Restatement,
    is_undone,
    statistics_spec,
)
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, is_changed
from p2pfl_torrent.learning.corrections.adam_steps import has_foreign_hooks
from p2pfl_torrent.learning.corrections.corrected_steps import CorrectedSteps
from p2pfl_torrent.learning.norm_layers import exchanged_norms

MIN_ADAM_STEPS = 2  # of a round; with a single step, the correction has cost accuracy
FEW_STEPS = f"its optimizer has taken fewer than {MIN_ADAM_STEPS} steps in a round"


class Corrections:
    """Prepares the steps of each round, and completes the update that they lead to.

    The formulas are in ``core.model``: ``drift_correction``, ``restated_norms`` and
    ``adam_correction``.

    Args:
        spec: the model's exchanged tensors.
        measures_adam: whether updates may have the sizes of Adam's gradients, and be scaled.
        spares_rate_finders: whether an optimizer that finds its own rate gets no offsets.
        stops_if_undone: whether restating ends for good once a round's training has undone it.

    Attributes:
        norms: the ``eps`` of each layer that is restated, by the prefix of its tensors' names.
        was_undone: whether restating has ended for that reason.
        changes_weights: whether the program was seen to change weights outside of Adam's steps.
            That ends the correction for Adam for good.
        is_resumed: as in the last ``begin``.
    """

    def __init__(
        self,
        model: nn.Module,
        spec: ModelSpec,
        steps: CorrectedSteps,
        *,
        corrects_drift: bool,
        restates_norms: bool,
        measures_adam: bool = False,
        spares_rate_finders: bool = False,
        stops_if_undone: bool = False,
    ) -> None:
        self._spec = spec
        self._steps = steps
        self._corrects_drift = corrects_drift
        self._spares_rate_finders = spares_rate_finders
        self._stops_if_undone = stops_if_undone
        self._measures_adam = measures_adam
        self.was_undone = False
        self.changes_weights = False
        self._measured = corrected_names(spec) if corrects_drift else []
        self.norms = exchanged_norms(model, spec, NormValues._fields) if restates_norms else {}
        self._restatements: dict[str, Restatement] = {}
        self._start: Arrays = {}
        self.is_resumed = False

    @property
    def adds_offsets(self) -> bool:
        """Whether this site's gradients are corrected."""
        return self._corrects_drift and not (self._spares_rate_finders and self._steps.rate_finder)

    @property
    def sends_gradients(self) -> bool:
        """Whether updates have this site's mean gradients; known from the first ``begin`` on.

        They stay in a secure sum even without offsets, because they hide those of the other sites.
        """
        is_hidden = SHARES in self._start and has_secure_sums(self._start)
        return self.adds_offsets or (self._corrects_drift and is_hidden)

    def begin(self, start: Arrays, *, is_resumed: bool = False) -> None:
        """Start a round. The model does not change before the first step of an optimizer.

        Args:
            start: the swarm's tensors, and those that this site has kept: see ``own_tensors``.
            is_resumed: whether the model may get, or has, a checkpoint from within this round.
        """
        self._start = start
        self.is_resumed = is_resumed
        own = own_part(start)
        self._restatements = {
            prefix: Restatement(start, own, prefix, eps)
            for prefix, eps in self.norms.items()
            if f"{prefix}running_mean" in own
        }
        measured = self._measured if self.sends_gradients else []
        self._steps.begin(self._adjustments(), measured, is_resumed)
        if self._measures_adam and not self.changes_weights:
            self._steps.watch_adams(corrected_names(self._spec))
            if HAS_SIZES in start and not is_resumed:  # weights that are loaded must not be scaled
                for adam in self._steps.adams.values():
                    adam.record(steps=0)

    def adam_obstacle(self) -> str:
        """Return why this round's update is not corrected for Adam; empty if it is."""
        steps = self._steps
        if self.changes_weights:
            return "its program changes the weights outside of the optimizer's step"
        if not steps.has_optimizer:
            return steps.obstacle or "it was given no optimizer"
        if not steps.adams:
            return f"its optimizer is {type(steps.optimizers[0]).__name__}, not an Adam of torch"
        if any(map(has_foreign_hooks, steps.adams)):
            return "its program has a hook on the optimizer's step, which may add noise"
        if steps.steps_taken < MIN_ADAM_STEPS:
            return FEW_STEPS
        return ""

    def _adjustments(self) -> Iterator[tuple[str, Array]]:
        for prefix, restatement in self._restatements.items():
            yield prefix, restatement.table()
        if self.adds_offsets:
            yield from gradient_offsets(self._spec, self._start)

    def complete(self, trained: Arrays) -> dict[str, Array]:
        """Return the update for the model's trained tensors, and what this site keeps of it.

        The model stays restated, so a checkpoint from during the exchange is like any other from
        within the round.
        """
        update = dict(trained)
        layers = self._restated_layers(trained)
        if self._stops_if_undone and is_undone(layers):
            self.was_undone = True
            self.norms = {}
        else:
            for restatement, layer in layers.items():
                update |= restatement.convert_back(layer).rounded(trained, restatement.prefix)
        # A site without statistics of its own is never taken for restated after a restart.
        if self.norms and (self._steps.can_restate or self._restatements):
            update |= as_own(self._own_statistics(trained))
        if self._corrects_drift:
            sums = self._steps.gradient_sums(self._measured)
            update |= next_controls(
                self._spec,
                self._start,
                lambda name: sums.pop(name, None),  # frees each sum once its control exists
                is_resumed=self.is_resumed and self.sends_gradients,
            )
        if SIZES in self._start:
            update |= self._gradient_sizes()
        return update

    def check_weights(self) -> None:
        """Set ``changes_weights`` if the program has changed any outside of Adam's steps."""
        for adam in self._steps.adams.values():
            adam.compare()
            self.changes_weights |= adam.has_other_changes

    def _gradient_sizes(self) -> dict[str, Array]:
        self.check_weights()
        if self.adam_obstacle():
            return next_sizes(self._spec, self._start, lambda name: None)
        return next_sizes(self._spec, self._start, self._steps.gradient_sizes().get)

    def _restated_layers(self, trained: Arrays) -> dict[Restatement, NormValues]:
        return {
            restatement: NormValues.read(trained, prefix)
            for prefix, restatement in self._restatements.items()
            if any(self._is_changed(trained, prefix + name) for name in ("weight", "bias"))
            if self._steps.may_be_restated(prefix)
        }

    def _own_statistics(self, trained: Arrays) -> dict[str, Array]:
        """Return the model's statistics, or the earlier ones of a layer that has seen no data."""
        statistics = {t.name: trained[t.name] for t in statistics_spec(self._spec).tensors}
        for name, earlier in own_part(self._start).items():
            if name in statistics and not self._is_changed(trained, name):
                statistics[name] = earlier
        return {name: np.array(array) for name, array in statistics.items()}

    def uncorrected(self, trained: Arrays) -> list[str]:
        """Return the parameters that were trained without a step of the given optimizers."""
        if self.is_resumed:
            return []
        return [
            name
            for name in self._measured or [f"{prefix}weight" for prefix in self.norms]
            if self._steps.may_be_trained_elsewhere(name)
            if self._is_changed(trained, name)
        ]

    def _is_changed(self, trained: Arrays, name: str) -> bool:
        return is_changed(trained[name], self._start[name])
