"""Notices a loop that acts as if its rounds ended elsewhere.

It may validate the site's own training in place of the swarm's model, or overlook a short round.
"""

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
# A loop's use of the result of site.step() cannot be observed, so this must be true of both kinds.
OVERLOOKED = (
    "This site has ended a round early, and its loop has not read site.is_between_rounds. If the "
    "loop validates, saves or lowers its learning rate after each pass over its data, it now uses "
    "this site's own training, and its rate lags. Pass epochs= and sync=True to attach, and call "
    "site.sync() after each epoch: see docs/how-to/deadline.md. If the loop has no epochs, or goes "
    "by the result of site.step(), it is right, and `while not site.is_finished` avoids this "
    "warning."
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


class ShortRoundCheck:
    """Notices a loop that shows no sign of having noticed its first short round."""

    def __init__(self) -> None:
        self._has_read_position = False  # since the last step
        self._has_read_end = False  # likewise
        self._runs_until_finished = True  # whether it has read the end before each step
        self._is_over = False

    def record_position_read(self) -> None:
        """Record that the loop reads ``is_between_rounds`` or ``steps_done``."""
        self._has_read_position = True

    def record_end_read(self) -> None:
        """Record that the loop reads ``is_finished``."""
        self._has_read_end = True

    def check_step(self, *, has_shortened: bool) -> str | None:
        """Record a step, and return a warning if the loop may have overlooked a short round."""
        self._runs_until_finished &= self._has_read_end
        is_first = has_shortened and not self._is_over
        is_aware = self._has_read_position or self._runs_until_finished
        self._is_over = has_shortened
        self._has_read_position = self._has_read_end = False
        return OVERLOOKED if is_first and not is_aware else None
