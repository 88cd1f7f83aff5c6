"""Reads the weights to share from the user's torch model, and writes aggregates into it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

from p2pfl_torrent.config import ChunkSection, PeerConfig, learning_warnings, privacy_warnings
from p2pfl_torrent.core.errors import ConfigError, P2PFLError, quoted, shorten
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.chunking_by_architecture import Architecture
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec
from p2pfl_torrent.core.user_events import RoundReport
from p2pfl_torrent.learning.architecture import architecture_of
from p2pfl_torrent.learning.norm_layers import recalibrate
from p2pfl_torrent.learning.scaffold import Scaffold
from p2pfl_torrent.learning.state import (
    Module,
    Optimizer,
    describe,
    load_arrays,
    snapshot,
    to_arrays,
)
from p2pfl_torrent.peer.inputs import scores
from p2pfl_torrent.peer.round_exchange import ExchangeResult
from p2pfl_torrent.peer.user_warnings import warn_user

Evaluate = Callable[[Module], Mapping[str, float]]
"""Scores a model. Reports show ``loss`` and ``accuracy`` from before and after each merge."""


class LocalModel:
    """The user's model, with the optimizer and everything else passed to the peer with it.

    Args:
        evaluate: called before and after each merge.
        optimizer: required by ``federate.on_merge: reset``, which clears its state after a merge.
        calibration: batches, required by ``chunk.norm_policy: recalibrate``: tensors, or tuples
            that begin with the input.
        controls: corrects the gradients, for ``federate.aggregator: scaffold``.

    Raises:
        ConfigError: the configuration requires an argument that is missing.
    """

    def __init__(
        self,
        config: PeerConfig,
        model: Module,
        *,
        evaluate: Evaluate | None,
        optimizer: Optimizer | None,
        calibration: Iterable[Any] | None,
        controls: Scaffold | None = None,
    ) -> None:
        aggregator = config.federate.aggregator
        if make_aggregator(aggregator).has_controls != (controls is not None):
            raise ConfigError(
                f"federate.aggregator is {aggregator}: with scaffold, and only with it, pass "
                "controls=Scaffold(model, optimizer) to the Peer."
            )
        if config.federate.on_merge == "reset" and optimizer is None:
            raise ConfigError(
                "federate.on_merge is reset: give the Peer your optimizer, as optimizer=..."
            )
        if config.chunk.norm_policy == "recalibrate" and calibration is None:
            raise ConfigError(
                "chunk.norm_policy is recalibrate: give the Peer batches, as calibration=..."
            )
        for warning in (*learning_warnings(config), *privacy_warnings(config)):
            warn_user(warning)
        self.model = model
        self.spec, self.architecture = _describe(config.chunk, model)
        self._evaluate = evaluate
        self._optimizer = optimizer if config.federate.on_merge == "reset" else None
        self._recalibrates = config.chunk.norm_policy == "recalibrate"
        self._calibration = calibration
        self._controls = controls

    def arrays(self) -> dict[str, Array]:
        """Return the exchanged tensors. CPU tensors are views of the model, not copies."""
        arrays = to_arrays(self.model, self.spec)
        return arrays if self._controls is None else {**arrays, **self._controls.controls()}

    def copy(self) -> dict[str, Array]:
        """Return a copy of the exchanged tensors."""
        return snapshot(self.model, self.spec)

    def load(self, arrays: Arrays, own_controls: Arrays | None = None) -> None:
        """Write the start of a round into the model, in place.

        Args:
            arrays: the weights, and the swarm's control variates if it has any.
            own_controls: this peer's control variates; None for zeros.
        """
        weights = {tensor.name: arrays[tensor.name] for tensor in self.spec.tensors}
        load_arrays(self.model, self.spec, weights)
        if self._controls is not None:
            self._controls.begin(arrays, own_controls)

    def load_final(self, weights: Arrays) -> None:
        """Write the final weights of the run into the model, as after a merge."""
        self.load(weights)
        if self._recalibrates and self._calibration is not None:
            recalibrate(self.model, self._calibration)

    def score(self) -> tuple[float | None, float | None]:
        """Return (loss, accuracy) of the user's ``evaluate``."""
        if self._evaluate is None:
            return None, None
        return scores(self._evaluate(self.model))

    def apply_result(
        self,
        result: ExchangeResult,
        before: tuple[float | None, float | None],
        on_report: Callable[[RoundReport], object],
    ) -> RoundReport:
        """Write an exchange's result into the model, and return its report with the scores.

        Args:
            before: (loss, accuracy) before the merge.
            on_report: called with the report, even if the user's ``evaluate`` or batches raise an
                error: the round is over all the same.
        """
        report = replace(result.report, loss_before=before[0], accuracy_before=before[1])
        if result.weights is not None:
            self.load(result.weights, result.own_controls)
        try:
            if result.weights is not None:
                report = self._add_scores(report)
        finally:
            on_report(report)
        return report

    def _add_scores(self, report: RoundReport) -> RoundReport:
        if self._optimizer is not None:
            self._optimizer.state.clear()
        if self._recalibrates and self._calibration is not None:
            recalibrate(self.model, self._calibration)
        loss, accuracy = self.score()
        return replace(report, loss_after=loss, accuracy_after=accuracy)


def _describe(chunk: ChunkSection, model: Module) -> tuple[ModelSpec, Architecture]:
    """Describe a model's exchanged tensors and its architecture.

    Raises:
        ConfigError: the model cannot be exchanged.
    """
    if not isinstance(model, Module):
        raise ConfigError(f"The model is {quoted(model)}: it must be a torch.nn.Module.")
    try:
        spec = describe(
            model, include=chunk.include, exclude=chunk.exclude, norm_policy=chunk.norm_policy
        )
        return spec, architecture_of(model, spec)
    except P2PFLError:
        raise
    except Exception as error:  # a module's state_dict() may return anything
        raise ConfigError(
            f"This {type(model).__name__} cannot be exchanged ({type(error).__name__}: "
            f"{shorten(str(error))}): give the module inside that holds the weights."
        ) from error
