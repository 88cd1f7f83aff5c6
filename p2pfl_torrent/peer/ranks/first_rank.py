"""The peer at rank 0 of a site, which reads and writes the model together with the other ranks."""

import weakref
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from p2pfl_torrent.config import ChunkSection, PeerConfig
from p2pfl_torrent.config.config_schema import GRADIENT_METHODS
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.exchange.short_rounds import Steps
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.chunking_by_architecture import Architecture
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.core.value_sums.messages import Result
from p2pfl_torrent.learning.frozen_parameters import frozen_tasks
from p2pfl_torrent.learning.master_weights import find_master_weights, refresh_master_weights
from p2pfl_torrent.learning.measuring import measure
from p2pfl_torrent.learning.norm_layers import recalibrate
from p2pfl_torrent.learning.optimizer_reset import reset_optimizers
from p2pfl_torrent.learning.optimizers import Optimizers, all_optimizers
from p2pfl_torrent.learning.program_watch import instances_of
from p2pfl_torrent.learning.ranks.sharding import SpreadModel
from p2pfl_torrent.learning.state import Module, Optimizer
from p2pfl_torrent.learning.weight_copies import Pair
from p2pfl_torrent.peer.blocking_peer import Peer
from p2pfl_torrent.peer.member.departure import FinalWeights
from p2pfl_torrent.peer.member.inputs import scores
from p2pfl_torrent.peer.member.swarm_member import SwarmMember
from p2pfl_torrent.peer.model.local_model import Evaluate, LocalModel
from p2pfl_torrent.peer.model.unshared_part import UnsharedPart
from p2pfl_torrent.peer.outputs.user_warnings import warn_user
from p2pfl_torrent.peer.ranks.site_ranks import RankSteps, SiteRanks, Task
from p2pfl_torrent.peer.schedule_link import PeerCalls
from p2pfl_torrent.peer.site_parts import SiteParts
from p2pfl_torrent.peer.sum_arguments import SumArguments
from p2pfl_torrent.wording import some_of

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
    spread: SpreadModel,
    evaluate: Evaluate | None,
    optimizer: Optimizers | None,
    calibration: Iterable[Any] | None,
) -> dict[str, Task]:
    """Return the tasks that `FirstRankPeer` requests from every rank."""
    batches = () if calibration is None else calibration
    frozen = frozen_tasks(spread.model)
    # Weights can still be restored when the peer has ended, and has let go of the optimizers.
    references = [weakref.ref(each) for each in all_optimizers(optimizer)]
    return {
        **frozen,
        "changed": lambda names: spread.at_any_rank(frozen["changed"](names), names),
        "differing": spread.differing,
        "gather": spread.gather,
        "scatter": partial(_scatter, spread, references),
        "evaluate": lambda _: None if evaluate is None else spread.run(partial(measure, evaluate)),
        "reset": lambda _: reset_optimizers(optimizer),
        "recalibrate": lambda _: spread.run(partial(recalibrate, batches=batches)),
    }


def _scatter(
    spread: SpreadModel, optimizers: Sequence[weakref.ref[Any]], names: Sequence[str]
) -> None:
    """As ``SpreadModel.scatter``, and give this rank's master weights the same values."""
    copies = _find_master_weights([alive for each in optimizers if (alive := each())], spread.model)
    spread.scatter(names)
    refresh_master_weights(copies)


def _find_master_weights(given: Optimizers | None, model: Module) -> list[Pair]:
    """Look in all optimizers of the process, so that every rank finds the same copies."""
    optimizers = all_optimizers([*all_optimizers(given), *instances_of(Optimizer)])
    return find_master_weights(optimizers, model)


class WrappedPeer(Peer):
    """The `Peer` inside a `DistributedPeer`."""

    @property
    def member(self) -> SwarmMember:
        """This peer in its swarm."""
        return self._member

    @property
    def parts(self) -> SiteParts:
        """The parts that a schedule's links use."""
        return self._parts

    @property
    def calls(self) -> PeerCalls:
        """The methods that only schedules call."""
        return self.schedule_link.calls

    @property
    def steps(self) -> Steps:
        """The program's last report of its steps in this round."""
        return self._member.work.steps

    @property
    def adopted(self) -> RoundReport | None:
        """As ``Departure.adopted``."""
        return self._member.departure.adopted

    def sum_arguments(self, arguments: SumArguments, *, is_checked: bool) -> Result:
        """As ``sum``, with checked arguments, and a result that can be sent to the other ranks."""
        return self._sum(arguments, is_checked=is_checked)


class FirstRankPeer(WrappedPeer):
    """A `Peer` of ``SpreadModel.whole``. Call its methods in ``SiteRanks.call`` only."""

    def __init__(
        self,
        ranks: SiteRanks,
        config: PeerConfig,
        spread: SpreadModel,
        steps: RankSteps,
        **options: Any,
    ) -> None:
        self._site = ranks, spread
        self._steps = steps
        super().__init__(config, spread.whole, **options)

    def _make_local_model(self, config: PeerConfig, model: Module, **options: Any) -> LocalModel:
        return _SiteModel(*self._site, config, steps=self._steps, **options)


class _SiteModel(LocalModel):
    """Gathers the weights before they are read, and scatters them after they are written."""

    def __init__(
        self, ranks: SiteRanks, spread: SpreadModel, config: PeerConfig, **options: Any
    ) -> None:
        self._ranks, self._spread = ranks, spread
        super().__init__(config, spread.whole, **options)

    @property
    def _trained(self) -> Module:
        return self._spread.model

    def _run(self, task: str, names: Sequence[str]) -> Any:
        return self._ranks.run(task, names)

    def _run_on(self, task: str, spec: ModelSpec) -> Any:
        return self._run(task, [tensor.name for tensor in spec.tensors])

    def _describe(
        self, chunk: ChunkSection, unshared: UnsharedPart
    ) -> tuple[ModelSpec, Architecture]:
        spec = super()._describe(chunk, unshared)[0]
        if names := self._run_on("differing", spec):
            # Copies with different seeds look like experts. But joining makes copies equal for
            # good, while experts differ again at the first exchange, and are refused then.
            own = self._spread.not_replicated()
            if refused := [name for name in names if name in own]:
                raise ConfigError(_describe_difference(refused))
            warn_user(
                f"The ranks of this site start with different values in {some_of(names)}, and "
                "joining gives them all the same. If these are experts or shards, make them "
                "DTensors, or list them in chunk.exclude. Otherwise use one seed at all ranks."
            )
        self._run_on("gather", spec)
        return super()._describe(chunk, unshared)  # which tensors are masks depends on their values

    def arrays(self) -> dict[str, Array]:
        self._run_on("gather", self.spec)
        arrays, names = super().arrays(), self._run_on("differing", self.spec)
        if parameters := [name for name in names if name not in self.spec.buffers]:
            raise ConfigError(_describe_difference(parameters))
        if names:
            message = (
                f"The ranks of this site have different values in the buffers {some_of(names)}, "
                "and only those of rank 0 count. Average them before each exchange, or list them "
                "in chunk.exclude."
            )
            self._emit(WarningIssued("buffers of the ranks", message))
        return arrays

    def _hash(self) -> bytes | None:
        self._run_on("gather", self.spec)
        return super()._hash()

    def _write(self, arrays: Arrays) -> None:
        super()._write(arrays)
        self._run_on("scatter", self.spec)

    def _master_weights(self) -> list[Pair]:
        return _find_master_weights(self._optimizer, self._trained)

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

    def _reset_optimizer(self) -> None:
        self._ranks.run("reset")


def _describe_difference(names: Sequence[str]) -> str:
    return (
        f"The ranks of this site have different values in {some_of(names)}, and an exchange would "
        "overwrite them with those of rank 0. Keep copies equal, for example with DDP. Make "
        "experts and shards DTensors, or list them in chunk.exclude."
    )
