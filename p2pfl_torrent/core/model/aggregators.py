"""Aggregators by the names that ``federate.aggregator`` takes, and how to register another one.

docs/how-to/aggregators.md has an example.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.control_variates import with_controls
from p2pfl_torrent.core.model.robust_rules import (
    MIN_OWNERS,
    Matrix,
    UpdateDistances,
    krum_ranking,
    trimmed_mean,
    weighted_row_mean,
)
from p2pfl_torrent.core.model.server_optimizers import (
    Kind,
    ServerOptimizer,
    first_state,
    with_moments,
)
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec
from p2pfl_torrent.core.peers import PeerId

MAX_NAME = 64  # characters of an aggregator's name

Combine = Callable[[Matrix, Sequence[float]], npt.NDArray[np.float64]]
"""(values, weights) -> one merged value per column.

``values`` is a float64 matrix with a row per update and a column per element.
"""


class AggregationTerms(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Settings of the aggregators, which are the same at all peers.

    Attributes:
        importance_weighting: whether a chunk's weight grows with its rank in its owner's update.
        trim_share: share of the updates that ``trimmed_mean`` leaves out on each side.
        byzantine: number of dishonest owners that Krum expects; f in Blanchard et al. 2017.
        server_lr, server_beta1, server_beta2, server_tau: settings of the server optimizers, as the
            keys of the same names in ``federate``.
    """

    importance_weighting: bool = False
    trim_share: Annotated[float, msgspec.Meta(ge=0, le=0.5)] = 0.2
    byzantine: Annotated[int, msgspec.Meta(ge=0, le=1 << 31)] = 1
    server_lr: Annotated[float, msgspec.Meta(gt=0, le=100)] = 0.01
    server_beta1: Annotated[float, msgspec.Meta(ge=0, le=0.9999)] = 0.9
    server_beta2: Annotated[float, msgspec.Meta(ge=0, le=0.9999)] = 0.99
    server_tau: Annotated[float, msgspec.Meta(ge=1e-9, le=1)] = 1e-3


DEFAULT_TERMS = AggregationTerms()

"""(owner, update, weight), such as a ``ChunkSource``."""


@dataclass(frozen=True, slots=True)
class Aggregator:
    """The rule that merges the updates of a round.

    Attributes:
        name: as in the configuration.
        is_weighted: whether updates count by their weights. If not, each owner has one vote per
            chunk.
        combine: an element-wise rule; None for the weighted mean. Its result must not depend on the
            other columns of the matrix, and must have the same bits on every machine.
        choose: ranks the owners that may be merged, the most trusted first. Only for unweighted
            aggregators. It is called with the distances between parameters, and again with those
            between buffers: an owner must be in both rankings. Their class is internal; see
            ``core/model/robust_rules.py``.
        least: minimum number of updates to merge a chunk from. A chunk with fewer is not merged;
            see ``RoundReport.untouched``. ``choose`` must check this itself.
        believed: maximum number of owners to merge a chunk from: the first in the ranking by
            ``choose`` that delivered it. None for all in the ranking.
        sure: minimum number of owners in that ranking for which the aggregator guarantees that
            dishonest ones have little influence. If there are fewer, the round's report says so.
        optimizer: moves the model towards the merged values, instead of replacing it by them.
        has_controls: whether updates also contain control variates.

    Raises:
        ConfigError: a setting would have no effect without another one.
    """

    name: str
    is_weighted: bool = True
    combine: Combine | None = None
    choose: Callable[[UpdateDistances], list[PeerId]] | None = None
    least: int = 1
    believed: int | None = None
    sure: int = 0
    optimizer: ServerOptimizer | None = None
    has_controls: bool = False

    def __post_init__(self) -> None:
        if self.choose is not None and self.is_weighted:
            raise ConfigError(
                f"Aggregator {self.name!r} has choose, so it has no weights: set is_weighted=False."
            )
        if (self.believed is not None or self.sure) and self.choose is None:
            setting = "believed" if self.believed is not None else "sure"
            raise ConfigError(
                f"Aggregator {self.name!r} has {setting}, which needs choose: set choose too."
            )
        if self.least > 1 and self.combine is None and self.choose is None:
            # The built-in mean streams its updates, and does not count them first.
            object.__setattr__(self, "combine", weighted_row_mean)

    def update_spec(self, model: ModelSpec) -> ModelSpec:
        """Return the tensors that peers exchange: the model, and control variates if used."""
        return with_controls(model) if self.has_controls else model

    def state_spec(self, update: ModelSpec) -> ModelSpec:
        """Return the tensors of a round's start: ``update_spec`` and an optimizer's moments."""
        return update if self.optimizer is None else with_moments(update, self.optimizer)

    def first_state(self, update: ModelSpec, weights: Arrays) -> dict[str, Array]:
        """Return the state that a run starts from: these weights, and zeros for all else."""
        return first_state(self.state_spec(update), weights)

    def of_the_best[Source: tuple[PeerId, object, float]](
        self, ranking: Sequence[PeerId], listed: Sequence[Source]
    ) -> list[Source]:
        """Return the sources from which to merge a chunk, in canonical order.

        Args:
            ranking: what ``choose`` returned.
            listed: the sources of all owners that delivered the chunk.
        """
        delivered = {owner for owner, _, _ in listed}
        best = [owner for owner in ranking if owner in delivered][: self.believed]
        return [source for source in listed if source[0] in best]


Factory = Callable[[AggregationTerms], Aggregator]
"""Makes an aggregator with the swarm's settings."""

FEDAVG = Aggregator("fedavg")


def _median(terms: AggregationTerms) -> Aggregator:
    return Aggregator(
        "fedmedian",
        is_weighted=False,
        combine=lambda values, _: trimmed_mean(values, 0.5),
        least=MIN_OWNERS,
    )


def _trimmed(terms: AggregationTerms) -> Aggregator:
    share = terms.trim_share
    return Aggregator(
        "trimmed_mean",
        is_weighted=False,
        combine=lambda values, _: trimmed_mean(values, share),
        least=MIN_OWNERS,
    )


def _krum(name: str, believed: int | None) -> Factory:
    def make(terms: AggregationTerms) -> Aggregator:
        return Aggregator(
            name,
            is_weighted=False,
            choose=lambda distances: krum_ranking(distances, terms.byzantine),
            least=MIN_OWNERS,
            believed=believed,
            # The paper's guarantee needs 2f + 3 owners, of which the ranking leaves out f.
            sure=terms.byzantine + 3,
        )

    return make


def _stepping(kind: Kind) -> Factory:
    def make(terms: AggregationTerms) -> Aggregator:
        optimizer = ServerOptimizer(
            kind, terms.server_lr, terms.server_beta1, terms.server_beta2, terms.server_tau
        )
        return Aggregator(kind, optimizer=optimizer)

    return make


_factories: dict[str, Factory] = {
    "fedavg": lambda terms: FEDAVG,
    # Li et al. 2020: merging is FedAvg's. The proximal term belongs into the user's loss.
    "fedprox": lambda terms: Aggregator("fedprox"),
    "scaffold": lambda terms: Aggregator("scaffold", has_controls=True),
    "fedmedian": _median,
    "trimmed_mean": _trimmed,
    "krum": _krum("krum", 1),
    "multi_krum": _krum("multi_krum", None),
    "fedadam": _stepping("fedadam"),
    "fedyogi": _stepping("fedyogi"),
    "fedadagrad": _stepping("fedadagrad"),
    "nesterov": _stepping("nesterov"),
}

AVERAGING = frozenset(name for name, make in _factories.items() if make(DEFAULT_TERMS).is_weighted)
"""The built-in aggregators that use every update."""

_SERVER_TERMS = ("server_lr", "server_beta1", "server_beta2", "server_tau")
_terms_read: dict[str, tuple[str, ...]] = {
    "trimmed_mean": ("trim_share",),
    **dict.fromkeys(("krum", "multi_krum"), ("byzantine",)),
    **dict.fromkeys(("fedadam", "fedyogi", "fedadagrad"), _SERVER_TERMS),
    "nesterov": ("server_lr", "server_beta1"),
}


def defaults_of(name: str) -> Mapping[str, float]:
    """Return the fields of `AggregationTerms` for which an aggregator has defaults of its own."""
    # DiLoCo's 0.7 and 0.9 overshoot in runs of a few dozen rounds.
    return {"server_lr": 1.0, "server_beta1": 0.5} if name == "nesterov" else {}


def terms_read_by(name: str) -> tuple[str, ...]:
    """Return the fields of `AggregationTerms` that an aggregator reads; all if it is registered."""
    return _terms_read.get(name, ())


def register_aggregator(name: str, factory: Factory) -> None:
    """Add an aggregator to the values that ``federate.aggregator`` can have in this process.

    Every peer of a swarm must register the same code under the same name: peers compare only the
    name and the ``AggregationTerms``, which the factory gets.

    Raises:
        ConfigError: the name is taken, empty or too long, or the factory is not a function.
    """
    if not 1 <= len(name) <= MAX_NAME:
        raise ConfigError(f"An aggregator's name has 1 to {MAX_NAME} characters, not {len(name)}.")
    if name in _factories:
        raise ConfigError(f"Aggregator {name!r} is registered already: choose another name.")
    if not callable(factory):
        raise ConfigError(
            f"The factory of aggregator {name!r} cannot be called: pass a function that returns "
            "the Aggregator."
        )
    _factories[name] = factory
    _terms_read[name] = AggregationTerms.__struct_fields__


def aggregator_names() -> tuple[str, ...]:
    """Return the values that ``federate.aggregator`` can have."""
    return tuple(_factories)


def make_aggregator(name: str, terms: AggregationTerms = DEFAULT_TERMS) -> Aggregator:
    """Return the aggregator with this name.

    Raises:
        ConfigError: no aggregator has this name, or its factory returns something else.
    """
    factory = _factories.get(name)
    if factory is None:
        raise ConfigError(
            f"federate.aggregator is {name!r}: use one of {', '.join(_factories)}, or register it "
            "before the configuration is read."
        )
    aggregator = factory(terms)
    if not isinstance(aggregator, Aggregator):
        raise ConfigError(
            f"The factory of aggregator {name!r} returned {type(aggregator).__name__}: make it "
            "return an Aggregator."
        )
    return aggregator
