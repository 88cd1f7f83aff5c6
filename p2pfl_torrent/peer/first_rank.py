"""The peer at rank 0 of a site, which reads and writes the model together with the other ranks."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from p2pfl_torrent.config import ChunkSection, PeerConfig
from p2pfl_torrent.config.config_schema import GRADIENT_METHODS
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.chunking_by_architecture import Architecture
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.learning.frozen_parameters import hash_tensors
from p2pfl_torrent.learning.norm_layers import recalibrate
from p2pfl_torrent.learning.sharding import SpreadModel
from p2pfl_torrent.learning.state import Module, Optimizer
from p2pfl_torrent.peer.blocking_peer import Peer
from p2pfl_torrent.peer.inputs import scores
from p2pfl_torrent.peer.round.local_model import Evaluate, LocalModel
from p2pfl_torrent.peer.site_ranks import SiteRanks, Task
from p2pfl_torrent.peer.swarm_member import FinalWeights

NOT_COVERED = (
    "This site failed, so its model may hold training that epsilon does not cover. Start the site "
    "again, or export the swarm's model from its state directory."
)


def check_config(config: PeerConfig) -> None:
    """Raise ConfigError for settings that need the gradients, which are spread over the ranks."""
    method, aggregator = config.chunk.importance_method, config.federate.aggregator
    if make_aggregator(aggregator).has_controls:
        setting = f"federate.aggregator: {aggregator}"
    elif method in GRADIENT_METHODS:
        setting = f"chunk.importance_method: {method}"
    else:
        return
    raise ConfigError(
        f"{setting} needs the gradients: choose another, or train in one process with a Peer."
    )


def rank_tasks(
    model: Module,
    spread: SpreadModel,
    evaluate: Evaluate | None,
    optimizer: Optimizer | None,
    calibration: Iterable[Any] | None,
) -> dict[str, Task]:
    """Return the tasks that `FirstRankPeer` requests from every rank."""
    batches = () if calibration is None else calibration
    return {
        "gather": spread.gather,
        "scatter": spread.scatter,
        "hash": lambda names: hash_tensors(model, names),
        "evaluate": lambda _: None if evaluate is None else spread.run(evaluate),
        "reset": lambda _: None if optimizer is None else optimizer.state.clear(),
        "recalibrate": lambda _: spread.run(partial(recalibrate, batches=batches)),
    }


class FirstRankPeer(Peer):
    """A `Peer` of ``SpreadModel.whole``. Call its methods in ``SiteRanks.call`` only."""

    def __init__(self, ranks: SiteRanks, config: PeerConfig, whole: Module, **options: Any) -> None:
        self._ranks = ranks
        super().__init__(config, whole, **options)

    def _make_local_model(self, config: PeerConfig, model: Module, **options: Any) -> LocalModel:
        return _SiteModel(self._ranks, config, model, **options)


class _SiteModel(LocalModel):
    """Gathers the weights before they are read, and scatters them after they are written."""

    def __init__(self, ranks: SiteRanks, config: PeerConfig, whole: Module, **options: Any) -> None:
        self._ranks = ranks
        super().__init__(config, whole, **options)

    def _run(self, task: str, spec: ModelSpec) -> None:
        self._ranks.run(task, [tensor.name for tensor in spec.tensors])

    def _describe(self, chunk: ChunkSection) -> tuple[ModelSpec, Architecture]:
        self._run("gather", super()._describe(chunk)[0])
        return super()._describe(chunk)  # which tensors are masks depends on their values

    def _check_optimizer(self, optimizer: Optimizer) -> None:
        """Check nothing: the optimizer has the shards, which this peer does not."""

    def _hash_frozen(self, names: Sequence[str]) -> str:
        return str(self._ranks.run("hash", names))

    def arrays(self) -> dict[str, Array]:
        self._run("gather", self.spec)
        return super().arrays()

    def _hash(self) -> bytes | None:
        self._run("gather", self.spec)
        return super()._hash()

    def load(self, arrays: Arrays, own_controls: Arrays | None = None) -> None:
        super().load(arrays, own_controls)
        self._run("scatter", self.spec)

    def end(self, final: FinalWeights, *, has_failed: bool) -> None:
        if not has_failed:
            super().end(final, has_failed=False)
        elif final.has_noise:  # the other ranks no longer take part
            self._emit(WarningIssued("final model", NOT_COVERED))

    def score(self) -> dict[str, float]:
        return {} if self._evaluate is None else scores(self._ranks.run("evaluate"))

    def _recalibrate(self) -> None:
        if self._calibration is not None:
            self._ranks.run("recalibrate")

    def _prepare_optimizer(self) -> None:
        if self._resets_optimizer:
            self._ranks.run("reset")
