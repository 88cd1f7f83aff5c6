"""The training part of a ``LearningRun``: what an experiment implements for each peer."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol, runtime_checkable

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.genesis import Terms
from p2pfl_torrent.core.model.aggregators import Aggregator
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.control_variates import control_arrays, without_controls
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes import MODES

LastDelivered = Callable[[int], Sequence[Array]]
"""Returns a chunk's slices, given its index, as the others last received them from this peer."""


class Learner(Protocol):
    """Trains one peer's model between two exchanges."""

    def train(self, round: int, start: Arrays) -> tuple[Arrays, int]:
        """Return the trained weights and the number of samples."""
        ...

    def ranks(self, layout: Layout, trained: Arrays, last: LastDelivered) -> list[int]:
        """Return the importance of each chunk as a rank; 0 is the least important."""
        ...

    def training_seconds(self, round: int) -> float:
        """Return the duration of a round's training in virtual time."""
        ...


@runtime_checkable
class CorrectedLearner(Learner, Protocol):
    """A learner that corrects gradients with control variates, for ``scaffold``."""

    def train_corrected(self, round: int, start: Arrays, own: Arrays | None) -> tuple[Arrays, int]:
        """Return the trained weights with this peer's new controls, and the number of samples.

        Args:
            start: the weights, and the swarm's controls as ``control_variates`` names them.
            own: this peer's controls from its last update; None for zeros.
        """
        ...


class Training:
    """Calls the learners as the swarm's aggregator requires, and stores each peer's controls.

    Args:
        spec: the tensors of an update, with control variates if the aggregator has them.

    Raises:
        ConfigError: the learners, the tensors or the terms do not fit the aggregator.
    """

    def __init__(
        self,
        learners: Mapping[PeerId, Learner],
        aggregator: Aggregator,
        spec: ModelSpec,
        terms: Terms,
    ) -> None:
        self._learners = learners
        self._has_controls = aggregator.has_controls
        self._spec = spec
        self._own: dict[PeerId, Arrays] = {}  # a peer that restarts still has them
        self.model_spec = without_controls(spec) if self._has_controls else spec
        if self._has_controls:
            self._check(aggregator, terms)

    def _check(self, aggregator: Aggregator, terms: Terms) -> None:
        setting = f"federate.aggregator is {aggregator.name}"
        if aggregator.update_spec(self.model_spec) != self._spec:
            raise ConfigError(
                f"{setting}: create the layout from Aggregator.update_spec(model), which also has "
                "the control variates."
            )
        if terms.overlap or not MODES[terms.mode].has_common_model:
            raise ConfigError(
                f"{setting}, which needs the same weights at every peer when training starts: "
                "leave out overlap, and use mode swarm."
            )
        for peer, learner in self._learners.items():
            if not isinstance(learner, CorrectedLearner):
                raise ConfigError(f"{setting}, but the learner of {peer} has no train_corrected.")

    def train(self, peer: PeerId, round: int, start: Arrays) -> tuple[Arrays, int]:
        """Return the arrays that a peer publishes, and the number of samples."""
        learner = self._learners[peer]
        if self._has_controls and isinstance(learner, CorrectedLearner):
            return learner.train_corrected(round, start, self._own.get(peer))
        return learner.train(round, start)

    def publishes(self, peer: PeerId, update: Arrays) -> None:
        """Store the controls of a peer's update, before lossy compression."""
        if self._has_controls:
            self._own[peer] = control_arrays(update, self._spec)
