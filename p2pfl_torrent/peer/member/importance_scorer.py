"""Ranks the chunks of this peer's update by the configured importance method."""

import random
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import astuple
from pathlib import Path
from typing import Protocol

import msgspec

from p2pfl_torrent.config import ChunkSection
from p2pfl_torrent.config.config_schema import GRADIENT_METHODS
from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.errors import ConfigError, DiskFullError
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.chunking_by_architecture import Architecture
from p2pfl_torrent.core.model.importance import (
    GradientMoments,
    TrainingPhaseDetector,
    change_scores,
    delta_scores,
    is_registered,
    l2_norm_scores,
    magnitude_scores,
    random_scores,
    rank_scores,
    registered_scores,
)
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.round.context import MeasureChanges
from p2pfl_torrent.store import replace_file
from p2pfl_torrent.system.files import read_file


class GradientSource(Protocol):
    """The part of `GradientStats` that ranking uses. So a `SwarmMember` needs no torch."""

    @property
    def has_samples(self) -> bool:
        """Whether it can compute gradients of its own."""

    def try_samples(self, method: str) -> None:
        """Raise ConfigError if there are samples that the method cannot use."""

    def watch(
        self,
        layout: Layout,
        method: str,
        *,
        history_window: int,
        max_steps: int,
        from_samples: bool,
    ) -> None:
        """Record what a method needs."""

    def recall(self, history: Mapping[int, Sequence[GradientMoments]]) -> None:
        """Restore what ``moments`` returned before a restart."""

    def skip(self, round: int) -> None:
        """Ignore a round that is trained again after a restart."""

    def moments(self, round: int) -> Mapping[int, Sequence[GradientMoments]]:
        """Return the moments of each chunk, for every round remembered."""

    def snip(self, round: int, *, batch_size: int, use_cached: bool) -> list[float]:
        """Return one score per chunk."""

    def fisher(self, round: int, *, num_samples: int, damping: float) -> list[float]:
        """Return one score per chunk."""


METHOD_BY_FAMILY: Mapping[str, str] = {
    "cnn": "magnitude",
    "transformer": "fisher",
    "hybrid": "adaptive",
    "small": "l2_norm",
    "large": "snip",
}
"""The method that ``auto`` chooses for each family of models, if gradients are available."""


def choose_method(
    config: ChunkSection, architecture: Architecture | None, gradients: GradientSource | None
) -> str:
    """Return the configured importance method; ``auto`` chooses by the model's architecture.

    Raises:
        ConfigError: the method needs gradients or samples that were not given, or cannot use them.
    """
    if config.importance_method != "auto":
        method = config.importance_method
    elif gradients is None or architecture is None:
        method = "change"
    else:
        method = METHOD_BY_FAMILY.get(config.architecture, METHOD_BY_FAMILY[architecture.family])
    _check_gradients(config, method, gradients)
    if gradients is not None:
        for each in _gradient_methods(config, method):
            if each == "fisher" or (
                each == "snip" and not config.importance_config.snip.use_cached
            ):
                gradients.try_samples(each)
    return method


def _gradient_methods(config: ChunkSection, method: str) -> list[str]:
    """Return the method, or both methods of ``adaptive``, as far as they need gradients."""
    methods: list[str] = [method]
    if method == "adaptive":
        adaptive = config.importance_config.adaptive
        methods = [adaptive.early, adaptive.late]
    return [each for each in methods if each in GRADIENT_METHODS]


def _check_gradients(config: ChunkSection, method: str, gradients: GradientSource | None) -> None:
    required = _gradient_methods(config, method)
    if required and gradients is None:
        by = f" (which uses {required[0]})" if method == "adaptive" else ""
        raise ConfigError(
            f"chunk.importance_method is {method}{by}: pass gradient statistics, as "
            "gradients=GradientStats(model, optimizer)."
        )
    wants_samples = "snip" in required and not config.importance_config.snip.use_cached
    if wants_samples and gradients is not None and not gradients.has_samples:
        raise ConfigError(
            "chunk.importance_config.snip.use_cached is false: give GradientStats data, loss=... "
            "and samples=(inputs, targets), or make it true."
        )


class _SavedHistory(msgspec.Struct, array_like=True):
    swarm: bytes
    rounds: dict[int, list[tuple[float, float, float, float]]]


class GradientHistory:
    """``<state>/gradients.msgpack``: the moments of each chunk's gradients in recent rounds.

    It takes some 36 bytes per chunk and round, and is on the disk before the update that it ranks
    is published.

    Args:
        swarm: the swarm's id; the history of another swarm is ignored.
    """

    def __init__(self, state_dir: Path, swarm: bytes, chunks: int) -> None:
        self._path = state_dir / "gradients.msgpack"
        self._swarm = swarm
        self._chunks = chunks

    def load(self) -> dict[int, list[GradientMoments]]:
        """Load the moments of each chunk by round; empty if there are none, or they are damaged."""
        try:
            kept = msgspec.msgpack.decode(read_file(self._path), type=prepared(_SavedHistory))
        except (OSError, *MALFORMED):  # without them, the ranks are only a little worse
            return {}
        rounds = kept.rounds.values()
        if kept.swarm != self._swarm or any(len(each) != self._chunks for each in rounds):
            return {}
        return {round: [GradientMoments(*each) for each in of] for round, of in kept.rounds.items()}

    def save(self, history: Mapping[int, Sequence[GradientMoments]]) -> None:
        """Replace the stored history. If the disk is full, the old one stays.

        Raises:
            StoreError: the disk fails.
        """
        rounds = {round: [astuple(each) for each in of] for round, of in history.items()}
        with suppress(DiskFullError):
            replace_file(self._path, [msgspec.msgpack.encode(_SavedHistory(self._swarm, rounds))])


class ImportanceScorer:
    """Ranks chunks; 0 is the least important.

    Args:
        method: the result of ``choose_method``.
        gradients: recorded from now on, if the method needs them.
        history: stores the gradient history of ``magnitude``; None to store none.

    Raises:
        ConfigError: the method needs gradients that are not given.
    """

    def __init__(
        self,
        config: ChunkSection,
        method: str,
        layout: Layout,
        rng: random.Random,
        gradients: GradientSource | None,
        history: GradientHistory | None = None,
    ) -> None:
        _check_gradients(config, method, gradients)
        self._settings = config.importance_config
        self._layout = layout
        self._rng = rng
        self._gradients = gradients
        self._history = history
        self._phases: TrainingPhaseDetector | None = None
        self._last_observed = 0
        if method == "adaptive":
            adaptive = self._settings.adaptive
            self._phases = TrainingPhaseDetector(slow=adaptive.slow, patience=adaptive.patience)
            method = adaptive.early
        self._switch_to(method)
        if method == "magnitude" and gradients is not None and history is not None:
            gradients.recall(history.load())

    def _switch_to(self, method: str) -> None:
        self.method = method
        if method not in GRADIENT_METHODS:
            return
        assert self._gradients is not None  # checked by the constructor
        self._gradients.watch(
            self._layout,
            method,
            history_window=self._settings.magnitude.history_window,
            max_steps=self._settings.fisher.num_samples,
            from_samples=method == "snip" and not self._settings.snip.use_cached,
        )

    def observe(self, round: int, loss: float | None) -> str | None:
        """Process a round's training loss. If this changes the method, return the reason.

        The new method applies from the next round on: this round's gradients were recorded for the
        old one. Repeated calls for a round are ignored.
        """
        if self._phases is None or loss is None or round == self._last_observed:
            return None
        self._last_observed = round
        reason = self._phases.observe(loss)
        if reason is not None:
            adaptive = self._settings.adaptive
            self._switch_to(adaptive.early if self._phases.phase == "early" else adaptive.late)
        return reason

    def skip(self, round: int) -> None:
        """Ignore the gradients of a round whose update was made before a restart."""
        if self.method == "magnitude" and self._gradients is not None:
            self._gradients.skip(round)

    def ranks(
        self, round: int, arrays: Arrays, changes: MeasureChanges, start: Callable[[], Arrays]
    ) -> list[int]:
        """Return the rank of each chunk.

        Args:
            arrays: the trained weights.
            start: returns the weights that the round started with.
        """
        layout = self._layout
        if self.method == "random":
            return rank_scores(random_scores(layout, self._rng))
        if self.method == "l2_norm":
            l2_norm = self._settings.l2_norm
            return rank_scores(
                l2_norm_scores(
                    layout,
                    arrays,
                    depth_boost=l2_norm.depth_boost,
                    normalize_by_size=l2_norm.normalize_by_size,
                )
            )
        if self.method == "delta":
            return rank_scores(delta_scores(layout, arrays, start()))
        if self.method == "change":
            return rank_scores(change_scores(layout, changes()))
        if is_registered(self.method):
            return rank_scores(registered_scores(self.method, layout, arrays, start()))
        assert self._gradients is not None  # checked by the constructor
        return rank_scores(self._gradient_scores(self._gradients, round))

    def _gradient_scores(self, gradients: GradientSource, round: int) -> list[float]:
        if self.method == "snip":
            snip = self._settings.snip
            return gradients.snip(round, batch_size=snip.batch_size, use_cached=snip.use_cached)
        if self.method == "fisher":
            fisher = self._settings.fisher
            return gradients.fisher(round, num_samples=fisher.num_samples, damping=fisher.damping)
        moments = gradients.moments(round)
        if self._history is not None:
            self._history.save(moments)
        return magnitude_scores(
            moments.values(),
            chunks=len(self._layout.chunks),
            use_variance=self._settings.magnitude.use_variance,
        )
