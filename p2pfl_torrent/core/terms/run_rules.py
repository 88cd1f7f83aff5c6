"""The rules that a run keeps from the release that began it, and their labels in its terms.

A run must cut, round and describe its model in one way until it ends. Other modules follow the
rules without knowing why a run has them. ``config.swarm_terms.rules_of`` reads the rules that the
terms show, and ``store.upgrade`` those that only a state directory shows.
"""

from dataclasses import dataclass, replace

import msgspec

from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.shared_metrics import SCORERS
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.core.terms.genesis import Terms

EVEN_CUT = "even (version 2 of the mode reduce)"
COARSE_CUTS = {3: "+cut 3", 4: "+cut 4", 5: "+cut 5"}
"""By version. Each ends a codec's label."""
THRESHOLDS = "+rounding (upgrade to read)"
"""Replaces ``Codec.genesis_suffix`` in a swarm with thresholds.

This text and the labels above are hashed into the ids of stored swarms, so they must not change.
"""

SHORT_JOIN_TIMEOUT = 120.0  # seconds; what runs from before 0.4 may have by default


@dataclass(frozen=True, slots=True)
class RunRules:
    """The rules of one run. A new run has the defaults.

    Attributes:
        knows_buffers: if False, buffers count as weights, and ``int8`` has one scale for a vector
            of any length.
        has_chunk_limit: whether uniform chunks have a largest size.
        is_even: whether the mode ``reduce`` gives all leads equal shares; see ``cut_evenly``.
        coarse_cut: the version of the rule that gives a small model fewer chunks; 0 for none,
            and None for the latest that suits the settings.
        has_thresholds: whether parameters of half precision are rounded by thresholds.
        ties_by_storage: whether tensors that share memory are one tensor; see
            ``learning.state.describe_by_storage``.
        unscaled_rounds: the first rounds, whose averages this peer codes without line scales.
        inspects_layers: whether the model's description accounts for quantised and offloaded
            layers, idle adapters and checkpoint wrappers.
        always_exchanged: the tensors that are exchanged whatever ``chunk.norm_policy`` is.
        may_stop_trainer: whether the rounds may end before a trainer's limit, although the program
            has not planned that, as when each epoch is a round.
    """

    knows_buffers: bool = True
    has_chunk_limit: bool = True
    is_even: bool = True
    coarse_cut: int | None = None
    has_thresholds: bool = True
    ties_by_storage: bool = False
    unscaled_rounds: int = 0
    inspects_layers: bool = True
    always_exchanged: frozenset[str] = frozenset()
    may_stop_trainer: bool = False

    def exchanged(self, model: ModelSpec) -> ModelSpec:
        """Return a model as a run with these rules sees it."""
        return model if self.knows_buffers else msgspec.structs.replace(model, buffers=frozenset())

    def layout_in(self, round: int, layout: Layout) -> Layout:
        """Return the run's layout as it applies to the averages of a round."""
        return layout if round > self.unscaled_rounds else replace(layout, has_line_scales=False)


NEW_RUN = RunRules()


def coarse_cut_of(terms: Terms) -> int:
    """Return the version of a swarm's coarse cut; 0 if it has none that this release knows."""
    endings = COARSE_CUTS.items()
    return next((version for version, ending in endings if terms.compression.endswith(ending)), 0)


def kept_join_timeout(terms: Terms) -> float | None:
    """Return a run's ``join_timeout`` if it replaces the default at its sites; else None."""
    return SHORT_JOIN_TIMEOUT if terms.rounds.join_timeout == SHORT_JOIN_TIMEOUT else None


def uses_thresholds(terms: Terms) -> bool:
    """Whether a swarm rounds averages by thresholds; see ``Layout.has_thresholds``."""
    return THRESHOLDS in terms.compression


def without_scorers(spec: ModelSpec) -> ModelSpec:
    """Return a model as a run sees it that does not record which sites have scored."""
    tensors = tuple(tensor for tensor in spec.tensors if tensor.name != SCORERS)
    return msgspec.structs.replace(spec, tensors=tensors, buffers=spec.buffers - {SCORERS})
