"""Notices a loop that validates between its training and ``site.step``, and so its own model."""

from p2pfl_torrent.learning.state import Module

# These compute nothing. Keras keeps its weights in them, and calls eval() after each epoch.
CONTAINERS = ("ParameterDict", "ParameterList")
WITHIN_ROUND = (
    "The model is in evaluation mode within a round. If the program validates there, its scores "
    "and its best checkpoint come from this site's own training, not from the swarm's model. Call "
    "site.sync() before the validation."
)
BEFORE_STEP = (
    "The model is in evaluation mode at site.step(). If the program validates before site.step(), "
    "those scores and checkpoints come from this site's own training, not from the swarm's model. "
    "Call site.step() right after the training, and site.sync() before the validation."
)


class ValidationCheck:
    """Notices a model that has changed from training mode to evaluation mode before a step.

    Args:
        checks_within_rounds: whether the program may be unaware of where its rounds end.
    """

    def __init__(self, model: Module, *, checks_within_rounds: bool) -> None:
        self._checks_within_rounds = checks_within_rounds
        self._layers = [
            layer
            for layer in model.modules()
            if any(each.requires_grad for each in layer.parameters(recurse=False))
            and type(layer).__name__ not in CONTAINERS
        ]
        self._was_training = self._is_training()

    def check_step(self, *, ends_round: bool) -> str | None:
        """Record the model's mode at a step, and return a warning if it suggests a validation."""
        if self._is_training():
            self._was_training = True
        elif self._was_training and ends_round:
            return BEFORE_STEP
        elif self._was_training and self._checks_within_rounds:
            return WITHIN_ROUND
        return None

    def _is_training(self) -> bool:
        """Whether a trainable layer is in training mode. Others may be frozen, or an average."""
        return any(layer.training for layer in self._layers)
