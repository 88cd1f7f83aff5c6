"""Makes the corrections for unlike data that a configuration asks for, or warns that it cannot."""

from collections.abc import Callable, Iterator
from operator import attrgetter

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.open_keys import NORM_KEY
from p2pfl_torrent.config.stages import (
    ADAM_KEY,
    DRIFT_KEY,
    deadline_key,
    is_demanded,
    is_in_force,
)
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec
from p2pfl_torrent.core.run_length import rounds_in_view
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.learning.corrections.corrected_steps import CorrectedSteps
from p2pfl_torrent.learning.corrections.round_corrections import FEW_STEPS, Corrections
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.wording import some_of

UNDONE = (
    "This site's training pulls BatchNorm's weights back, as a proximal term, a clipped change or "
    "weight decay in a long round does. That undoes their correction for unlike data, so this "
    "site now trains without it. To keep it, leave BatchNorm out of the term, clipping or decay. "
    f"Otherwise set {NORM_KEY}: average at all sites."
)
SHORT_PART = 10  # rounds may be short for less than this part of the run, as after an epoch's end
_PLAIN = {DRIFT_KEY: "off", NORM_KEY: "average"}


class SiteCorrections:
    """A peer's `Corrections`. Without their settings, its methods do nothing.

    Raises:
        ConfigError: the configuration demands a correction that this training cannot have.
    """

    def __init__(
        self,
        config: PeerConfig,
        model: Module,
        spec: ModelSpec,
        steps: CorrectedSteps,
        emit: Callable[[WarningIssued], object],
    ) -> None:
        self._config = config
        self._steps = steps
        self._emit = emit
        self._short_rounds = 0  # the last ones, in a row, with too few steps for Adam's correction
        corrects_drift = is_in_force(config, DRIFT_KEY)
        self._has_sizes = is_in_force(config, ADAM_KEY)
        self._measures_adam = self._has_sizes and not deadline_key(config)
        self._corrections = Corrections(
            model,
            spec,
            steps,
            corrects_drift=corrects_drift,
            restates_norms=is_in_force(config, NORM_KEY),
            measures_adam=self._measures_adam,
            spares_rate_finders=not is_demanded(config, DRIFT_KEY),
            stops_if_undone=not is_demanded(config, NORM_KEY),
        )
        applies = {DRIFT_KEY: corrects_drift, NORM_KEY: bool(self._corrections.norms)}
        self._keys = [key for key in applies if applies[key]]
        # By default, BatchNorm is corrected where that is possible. `StatisticsCheck` warns if the
        # lack of that correction matters.
        self._asked = [key for key in self._keys if key != NORM_KEY or is_demanded(config, key)]
        self._start: Arrays = {}
        if not ((self._keys or self._measures_adam) and config.bittorrent.enable):
            steps.close()
        self._check_obstacle()
        self._check_rate_finder()

    def plan_lines(self) -> Iterator[str]:
        """Yield what this site's steps are corrected for, and what it sends to that end."""
        if not self._steps.has_optimizer:
            return
        corrections = self._corrections
        applies = {"drift": corrections.adds_offsets, "BatchNorm's statistics": corrections.norms}
        if names := [name for name in applies if applies[name]]:
            yield f"this site corrects {' and '.join(names)} for unlike data"
        if corrections.sends_gradients:
            yield f"this site sends its mean gradients with each update ({DRIFT_KEY})"
        if self._steps.adams:
            yield f"this site sends the sizes of its gradients with each update ({ADAM_KEY})"

    def begin(self, start: Arrays, *, is_resumed: bool = False) -> None:
        """As ``Corrections.begin``."""
        if self._keys or self._has_sizes:
            self._start = start
            self._corrections.begin(start, is_resumed=is_resumed)

    def follow_optimizer(self, *, is_new: bool, trains: bool) -> None:
        """Check the optimizers before a schedule's training, and correct new ones from now on."""
        self._check_obstacle()
        self._check_rate_finder()
        if (
            trains
            and DRIFT_KEY in self._keys
            and not (self._steps.has_optimizer or self._steps.is_closed)
        ):
            self._warn_of_no_optimizer()
        elif is_new and self._start:
            self._corrections.check_weights()  # the new round would forget what it has seen
            self.begin(self._start, is_resumed=True)

    def complete(self, trained: dict[str, Array]) -> dict[str, Array]:
        """As ``Corrections.complete``."""
        return self._corrections.complete(trained) if self._start else trained

    def check_update(self, update: Arrays) -> None:
        """Warn if parameters were trained without the corrections."""
        if self._corrections.was_undone:
            self._emit(WarningIssued("restate undone", UNDONE))
        if self._measures_adam and not self._steps.is_closed:
            self._check_adam()
        if self._steps.is_closed or not self._asked:
            return
        if not (names := self._corrections.uncorrected(update)):
            return
        if not self._steps.has_optimizer:
            self._warn_of_no_optimizer()
            return
        self._warn(
            f"it has changed {some_of(names)} without a step of the given optimizer",
            "Pass all optimizers as a list, and keep them for the whole run: federate.on_merge: "
            "reset clears their state after each round.",
        )

    def go_on_alone(self) -> None:
        """Stop pulling the training towards the other sites, after a round without an average."""
        if self._keys:
            self._steps.drop_offsets()

    def close(self) -> None:
        """Leave all further training uncorrected."""
        self._steps.close()

    def _check_obstacle(self) -> None:
        if self._steps.is_closed or not self._asked or not (obstacle := self._steps.obstacle):
            return
        for key in self._asked:
            if is_demanded(self._config, key):
                raise ConfigError(
                    f"{key}: {attrgetter(key)(self._config)} does not work here, because "
                    f"{obstacle}: set it to auto, and this site trains without it."
                )
        self._warn(obstacle, f"If that is so at all sites, set {self._plain_settings()}.")

    def _check_adam(self) -> None:
        """Warn if the update is not corrected for Adam. With ``auto``, SGD is no cause for that."""
        corrections = self._corrections
        if self._steps.has_only_sgd and not is_demanded(self._config, ADAM_KEY):
            return
        cause = corrections.adam_obstacle()
        if cause == FEW_STEPS and corrections.is_resumed:
            return  # the round's steps may have been taken before a restart
        self._short_rounds = self._short_rounds + 1 if cause == FEW_STEPS else 0
        if 0 < self._short_rounds < rounds_in_view(self._config.rounds) // SHORT_PART:
            return
        if cause:
            is_masked = self._config.federate.secure_sums
            others = " With secure sums, that holds for all sites." if is_masked else ""
            message = (
                f"{ADAM_KEY} has no effect at this site, because {cause}.{others} The site's "
                "updates count as they do without that key."
            )
            self._emit(WarningIssued("adam correction", message))

    def _check_rate_finder(self) -> None:
        if not (DRIFT_KEY in self._keys and self._steps.has_optimizer and self._steps.rate_finder):
            return
        consequence = (
            f"That can ruin the swarm's model: set {DRIFT_KEY}: auto at this site."
            if self._corrections.adds_offsets
            else f"So this site's drift is not corrected. If all sites use it, set {DRIFT_KEY}: "
            "off in the next run, which halves the traffic."
        )
        message = (
            f"{self._steps.rate_finder} finds its own learning rate, and corrected gradients "
            f"mislead it. {consequence}"
        )
        self._emit(WarningIssued("own rate", message))

    def _warn_of_no_optimizer(self) -> None:
        advice = (
            "Pass yours as optimizer=. If no site can, as with Keras or a ClientApp of Flower, set "
            f"{self._plain_settings()} at all sites."
        )
        self._warn("it was given no optimizer", advice)

    def _plain_settings(self) -> str:
        return " and ".join(f"{key}: {_PLAIN[key]}" for key in self._asked)

    def _warn(self, cause: str, advice: str) -> None:
        if self._config.federate.secure_sums and DRIFT_KEY in self._keys:
            cause += ". With secure sums, the other sites then do not correct their drift either"
        message = (
            f"This site's training is not corrected for unlike data, because {cause}. The swarm's "
            f"model may be worse. {advice}"
        )
        self._emit(WarningIssued("uncorrected", message))
