"""Derives a swarm's terms from a configuration, and the rules of an existing run from its terms."""

from dataclasses import replace
from typing import Any

import msgspec

from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.config.metric_settings import metric_terms
from p2pfl_torrent.config.open_keys import JOIN_TIMEOUT, timings_set_to_defaults
from p2pfl_torrent.config.privacy_settings import privacy_terms, secure_sum_terms
from p2pfl_torrent.config.sections import Sections, aggregation_terms, declared_terms
from p2pfl_torrent.config.stages import ADAM_KEY, DRIFT_KEY, is_in_force
from p2pfl_torrent.config.term_differences import model_term, names_buffers
from p2pfl_torrent.core.membership.credentials import merkle_root
from p2pfl_torrent.core.membership.overlay_topology import hash_first_graphs
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.chunking_by_architecture import Architecture
from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.core.routes import MODES
from p2pfl_torrent.core.terms.admission_terms import AdmissionTerms
from p2pfl_torrent.core.terms.genesis import RoundTerms, Terms
from p2pfl_torrent.core.terms.run_rules import (
    COARSE_CUTS,
    EVEN_CUT,
    THRESHOLDS,
    RunRules,
    coarse_cut_of,
    kept_join_timeout,
    uses_thresholds,
)


def swarm_terms(config: Sections, model: ModelSpec, layout: Layout | None = None) -> Terms:
    """Return all settings that the peers of a swarm must share.

    A term has the value of the key that declares it, unless it is derived here.

    Args:
        layout: by default, that of a new run without an architecture.
    """
    layout = layout or plan_layout(config, model)
    federate = config.federate
    route = MODES[federate.mode]
    topology = config.topology_terms()
    graphs = hash_first_graphs(
        topology, config.swarm.seed, federate.client_num, federate.total_round_num
    )
    terms: dict[str, Any] = declared_terms(config) | {
        "model": model_term(model, with_buffers=_must_agree_on_buffers(config, layout)),
        "compared": model.compared,
        "layout": layout.digest,
        "compression": _compression_label(layout),
        "topology": msgspec.structs.replace(topology, graph=graphs),
        "rounds": _round_terms(config),
        "aggregation": aggregation_terms(config),
        "admission": admission_terms(config),
        "privacy": privacy_terms(config),
        "secure_sums": secure_sum_terms(config),
        "metrics": metric_terms(config),
        "drift_correction": is_in_force(config, DRIFT_KEY),
        "adam_correction": is_in_force(config, ADAM_KEY),
    }
    if federate.mode == "distributed":
        terms["mode"] = "swarm"
    if layout.is_even:
        terms["architecture"] = EVEN_CUT
    if route.fetches_whole_updates:
        del terms["fragment_share"]
    if not route.has_committees:
        del terms["collect_share"]
    return Terms(**terms).within_bounds()


def admission_terms(config: Sections) -> AdmissionTerms:
    """Return the terms about who may join, with the hash of an allowlist."""
    security = config.security
    return AdmissionTerms(
        policy=security.admission,
        authorities=tuple(sorted(set(security.authorities))),
        allowed=merkle_root(security.allow) if security.admission == "allowlist" else "",
    )


def rules_of(
    theirs: Terms, config: Sections, model: ModelSpec, architecture: Architecture | None
) -> RunRules:
    """Return the rules of an existing run, for a peer with its settings and its model.

    Labels in the terms name most rules. The others show only in how this model is described and
    cut there.
    """
    rules = RunRules(
        is_even=theirs.architecture == EVEN_CUT,
        coarse_cut=coarse_cut_of(theirs),
        has_thresholds=uses_thresholds(theirs),
    )
    layout = plan_layout(config, model, architecture, rules)
    needs_buffers = bool(model.float_buffers) and _must_agree_on_buffers(config, layout)
    has_one_scale = "int8" in theirs.compression.split("+")
    if has_one_scale or (needs_buffers and not names_buffers(theirs.model)):
        rules = replace(rules, knows_buffers=False)
        layout = plan_layout(config, model, architecture, rules)
    return replace(rules, has_chunk_limit=layout.digest == theirs.layout)


def adopt_join_timeout(config: Sections, ours: Terms, theirs: Terms) -> Terms:
    """Return our terms with the ``join_timeout`` that a stored run has kept, unless ours is set.

    So a site that has stored nothing can join that run with the same program as its members.
    """
    kept = kept_join_timeout(theirs)
    if kept is None or JOIN_TIMEOUT in config._origin.given:
        return ours
    return ours.with_schedule(msgspec.structs.replace(ours.rounds, join_timeout=kept))


def _round_terms(config: Sections) -> RoundTerms:
    terms = declared_terms(config, "rounds")
    terms["written"] = timings_set_to_defaults(config)
    if sums := secure_sum_terms(config):
        terms["min_members"] = max(terms["min_members"], sums.needed)
    if MODES[config.federate.mode].has_committees:  # which average no late or older chunks
        terms.update(max_staleness=0, fill="renormalise")
    if config.federate.sample == 1:
        del terms["sample"]
    return RoundTerms(**terms)


def _compression_label(layout: Layout) -> str:
    codec = CODECS[layout.compression.codec]
    version = THRESHOLDS if layout.has_thresholds else codec.genesis_suffix
    return layout.compression.name + version + COARSE_CUTS.get(layout.coarse_cut, "")


def _must_agree_on_buffers(config: Sections, layout: Layout) -> bool:
    """Whether buffers are sent or merged differently from parameters.

    Only then must peers agree on which tensors are buffers; otherwise the terms leave it out.
    """
    aggregator = make_aggregator(config.federate.aggregator, aggregation_terms(config))
    return (
        layout.compression.codec != "none"
        or layout.compression.delta
        or layout.has_thresholds
        or aggregator.optimizer is not None
        or aggregator.has_controls
        or is_in_force(config, DRIFT_KEY)
        or is_in_force(config, ADAM_KEY)
        or aggregator.choose is not None
        or config.federate.clip_norm > 0
        or config.bittorrent.fill == "recycle"
    )
