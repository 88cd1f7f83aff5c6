"""The training part of a ``LearningRun``: what an experiment implements for each peer."""

from collections.abc import Mapping
from typing import Protocol, runtime_checkable

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.own_tensors import own_part
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.context import MeasureChanges
from p2pfl_torrent.core.round.plan import Plan


class Learner(Protocol):
    """Trains one peer's model between two exchanges."""

    def train(self, round: int, start: Arrays) -> tuple[Arrays, int]:
        """Return the trained weights and the number of samples.

        With corrections for unlike data, ``start`` and the result also have their tensors.
        """
        ...

    def ranks(self, layout: Layout, trained: Arrays, changes: MeasureChanges) -> list[int]:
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


def check_learners(learners: Mapping[PeerId, Learner], plan: Plan) -> None:
    """Raise ConfigError if the learners, the tensors or the terms do not fit the aggregator."""
    if not plan.aggregator.has_controls:
        return
    setting = f"federate.aggregator is {plan.aggregator.name}"
    if plan.aggregator.update_spec(plan.model) != plan.layout.spec:
        raise ConfigError(
            f"{setting}: create the layout from Aggregator.update_spec(model), which also has "
            "the control variates."
        )
    if plan.terms.overlap or not plan.has_common_model:
        raise ConfigError(
            f"{setting}, which needs the same weights at every peer when training starts: "
            "leave out overlap, and use mode swarm."
        )
    for peer, learner in learners.items():
        if not isinstance(learner, CorrectedLearner):
            raise ConfigError(f"{setting}, but the learner of {peer} has no train_corrected.")


def train(
    learner: Learner, plan: Plan, round: int, start: Arrays, own: Arrays
) -> tuple[Arrays, int]:
    """Return the arrays that a peer publishes, and the number of samples."""
    if plan.aggregator.has_controls and isinstance(learner, CorrectedLearner):
        return learner.train_corrected(round, start, own_part(own) or None)
    return learner.train(round, {**start, **own})
