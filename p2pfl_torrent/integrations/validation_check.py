"""Finds out whether a loop validates the site's own training in place of the swarm's model."""

from __future__ import annotations

from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.learning.validation_sensor import Pass, ValidationSensor

WITHIN_ROUND = (
    "The program validates within a round, so its scores and its best checkpoint may come from "
    "this site's own training, not from the swarm's model. Tell attach when to average, with "
    "steps_per_round=1 if a step is an epoch, or validate only if site.is_between_rounds."
)
BEFORE_STEP = (
    "The program validates before site.step(), so its scores and checkpoints come from this "
    "site's own training, not from the swarm's model. Call site.step() right after the training."
)


class ValidationCheck:
    """Looks at the first forward pass of each step, if there is a reason to.

    Attributes:
        checks_within_rounds: whether the program may be unaware of where its rounds end.
    """

    def __init__(self, model: Module, *, checks_within_rounds: bool) -> None:
        self.checks_within_rounds = checks_within_rounds
        self._sensor = ValidationSensor(model)
        self._validations = {Pass.VALIDATION}
        self._suspicion: str | None = None
        self._has_checked_order = False
        if checks_within_rounds:
            self._sensor.watch()

    def begin_step(self, *, is_within_round: bool) -> None:
        """Call this when the program gets the model back."""
        if is_within_round and self.checks_within_rounds:
            self._suspicion = WITHIN_ROUND
            self._sensor.watch()
        elif not (is_within_round or self._has_checked_order) and (
            layers := self._sensor.layers_in_evaluation()
        ):
            self._suspicion, self._has_checked_order = BEFORE_STEP, True
            self._sensor.watch(layers)

    def end_step(self) -> str | None:
        """Stop watching, and return a warning if the step has confirmed a suspicion."""
        seen = self._sensor.take()
        if self._suspicion is None and seen is Pass.TRAINING:
            # Unlike a GAN's, this training does not begin with a pass that it discards.
            self._validations.add(Pass.UNUSED)
        if self._suspicion == BEFORE_STEP:
            return BEFORE_STEP if seen is Pass.TRAINING else None
        if self._suspicion and self.checks_within_rounds and seen in self._validations:
            self.checks_within_rounds = False
            return WITHIN_ROUND
        return None
