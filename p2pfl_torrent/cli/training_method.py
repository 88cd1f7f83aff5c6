"""Chooses how the built-in task trains, as the swarm's aggregator requires."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pfl_torrent.cli.training_task import configured_recipe
from p2pfl_torrent.config import PeerConfig, config_warnings
from p2pfl_torrent.core.model.aggregators import make_aggregator

if TYPE_CHECKING:  # torch takes seconds to import, and not every use of a task needs it
    pass


@dataclass(frozen=True, slots=True)
class TrainingMethod:
    """How the built-in task trains.

    Attributes:
        has_controls: whether to use SCAFFOLD's control variates, which need SGD without momentum.
        proximal: FedProx's mu; 0 for none.
        notes: sentences for the user about changes to the recipe's training, and about settings
            that may learn more slowly than plain averaging.
    """

    has_controls: bool
    proximal: float
    notes: tuple[str, ...]


def choose_training_method(config: PeerConfig) -> TrainingMethod:
    """Return the training that ``federate.aggregator`` requires.

    Raises:
        ConfigError: the recipe does not exist.
    """
    federate, mu = config.federate, config.task.proximal
    notes = list(config_warnings(config))
    has_controls = make_aggregator(federate.aggregator).has_controls
    if has_controls:
        momentum = configured_recipe(config.task).momentum
        notes.append(
            f"Training by {federate.aggregator}: control variates correct the gradients"
            + (f", and the recipe's momentum of {momentum} is not used." if momentum else ".")
        )
    if federate.aggregator != "fedprox":
        return TrainingMethod(has_controls, 0.0, tuple(notes))
    if not mu:
        notes.append("Training without a proximal term, as task.proximal is 0: this is fedavg.")
    elif federate.overlap:
        notes.append(
            f"Training with a proximal term, mu {mu}, towards the weights at the start of each "
            "round's training: with federate.overlap the aggregate comes one round later."
        )
    else:
        notes.append(
            f"Training with a proximal term, mu {mu}, towards the weights at the round's start."
        )
    return TrainingMethod(has_controls, mu, tuple(notes))
