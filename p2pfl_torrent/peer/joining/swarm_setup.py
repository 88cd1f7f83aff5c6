"""Derives a swarm's terms, on which all members must agree, from a configuration and a model."""

from dataclasses import dataclass, replace

import msgspec

from p2pfl_torrent.config import PeerConfig, tensor_order_in_swarm
from p2pfl_torrent.config.auto_mode import adopt_choice
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.config.metric_settings import with_direction_of
from p2pfl_torrent.config.swarm_terms import rules_of, swarm_terms
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.chunking_by_architecture import Architecture
from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.model.server_optimizers import first_state, state_spec
from p2pfl_torrent.core.model.tensor_order import reorder_architecture, reorder_spec
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, model_hash
from p2pfl_torrent.core.parsing.user_input import normalize_name
from p2pfl_torrent.core.terms.genesis import Terms
from p2pfl_torrent.core.terms.meanings import adopt_meanings
from p2pfl_torrent.core.terms.run_rules import (
    NEW_RUN,
    RunRules,
    coarse_cut_of,
    uses_thresholds,
    without_scorers,
)


@dataclass(frozen=True, slots=True)
class StartWeights:
    """The weights with which this peer would start a swarm, and their ``model_hash``."""

    weights: dict[str, Array]
    hash: bytes


@dataclass(frozen=True, slots=True)
class SwarmSetup:
    """The terms of a swarm, and what this peer derives from them.

    Attributes:
        config: this peer's, with the swarm's choice for ``federate.mode: auto``.
        model: the exchanged tensors, in the swarm's order.
        architecture: of the model, in the same order; None if all chunks have the same size.
        spec: the tensors that a round starts from: the model, and what the swarm keeps beside it.
        layout: how updates are cut into chunks and compressed.
        start: the weights with which this peer would start a new swarm.
    """

    terms: Terms
    config: PeerConfig
    model: ModelSpec
    architecture: Architecture | None
    spec: ModelSpec
    layout: Layout
    start: StartWeights
    rules: RunRules


def make_setup(
    config: PeerConfig,
    model: ModelSpec,
    architecture: Architecture | None,
    weights: Arrays,
    rules: RunRules = NEW_RUN,
) -> SwarmSetup:
    """Derive the swarm's terms from this peer's configuration and model.

    Args:
        weights: of the model; arrays with other names are ignored.

    Raises:
        ConfigError: the configuration does not fit the model.
    """
    terms, layout = _terms(config, model, architecture, rules)
    aggregator = make_aggregator(config.federate.aggregator)
    spec = state_spec(layout, aggregator.optimizer)
    spec.validate()
    state = first_state(spec, weights)
    start = StartWeights(state, model_hash(spec, state))
    return SwarmSetup(terms, config, model, architecture, spec, layout, start, rules)


def adapt_setup(config: PeerConfig, ours: SwarmSetup, theirs: Terms) -> SwarmSetup | None:
    """Adapt this peer's setup to the terms of an existing swarm; None if they are incompatible.

    They are compatible if they differ only in the order of the tensors, in the Unicode form of the
    name, in what ``federate.mode: auto`` has chosen, in their ``RunRules``, or in the direction of
    the best round. For labels, see ``adopt_meanings``.
    """
    config = with_direction_of(adopt_choice(config, theirs), theirs.metrics)
    for model in (ours.model, without_scorers(ours.model)):
        if (order := tensor_order_in_swarm(model, theirs.model)) is not None:
            break
    else:
        return None
    model, architecture = reorder_spec(model, order), ours.architecture
    model = msgspec.structs.replace(model, compared=adopt_meanings(model.compared, theirs.compared))
    if architecture is not None:
        architecture = reorder_architecture(architecture, order)
    rules = rules_of(theirs, config, model, architecture)
    rules = replace(rules, ties_by_storage=ours.rules.ties_by_storage)  # as ``ours.model`` does
    terms, _ = _terms(config, model, architecture, rules)
    if theirs.compression + CODECS[config.chunk.compression].genesis_suffix == terms.compression:
        terms = msgspec.structs.replace(terms, compression=theirs.compression)
    if terms != msgspec.structs.replace(theirs, name=normalize_name(theirs.name)):
        return None
    return replace(make_setup(config, model, architecture, ours.start.weights, rules), terms=theirs)


def terms_as_adopted(config: PeerConfig, setup: SwarmSetup, theirs: Terms) -> Terms:
    """Return this peer's terms with a swarm's cut and choice for ``auto``, to name the rest."""
    if (setup.terms.aggregator, setup.terms.clip_norm) != (theirs.aggregator, theirs.clip_norm):
        return setup.terms
    adopted = adopt_choice(config, theirs)
    rules = RunRules(coarse_cut=coarse_cut_of(theirs), has_thresholds=uses_thresholds(theirs))
    has_same_rules = (rules.coarse_cut, rules.has_thresholds) == (
        setup.layout.coarse_cut,
        setup.layout.has_thresholds,
    )
    if adopted == config and has_same_rules:
        return setup.terms
    return terms_by_rules(adopted, setup, rules)


def terms_by_rules(config: PeerConfig, setup: SwarmSetup, rules: RunRules) -> Terms:
    """Return the terms that this peer would have in a run with other rules."""
    return _terms(config, setup.model, setup.architecture, rules)[0]


def _terms(
    config: PeerConfig, model: ModelSpec, architecture: Architecture | None, rules: RunRules
) -> tuple[Terms, Layout]:
    layout = plan_layout(config, model, architecture, rules)
    return swarm_terms(config, rules.exchanged(model), layout), layout
