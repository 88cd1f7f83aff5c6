"""Cuts a model into chunks and files, as a configuration and the rules of its run say."""

import math
from dataclasses import replace

from p2pfl_torrent.config.config_schema import ChunkSection
from p2pfl_torrent.config.open_keys import TIMING_KEYS, is_given
from p2pfl_torrent.config.sections import Sections
from p2pfl_torrent.config.stages import ADAM_KEY, DRIFT_KEY, is_in_force
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.exchange.exchange_state import SMALL_UPDATE
from p2pfl_torrent.core.model import zstd_frames
from p2pfl_torrent.core.model.adam_correction import with_sizes
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.chunking import (
    MAX_CHUNKS,
    MIN_CHUNK_BYTES,
    MIN_SENT_BYTES,
    Layout,
    cut_evenly,
    cut_model,
    cut_with_limit,
)
from p2pfl_torrent.core.model.chunking_by_architecture import Architecture, cut_by_architecture
from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.model.compression import Compression
from p2pfl_torrent.core.model.control_variates import with_controls
from p2pfl_torrent.core.model.server_optimizers import needs_wide_means
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.core.routes import MODES
from p2pfl_torrent.core.routes.reduce.committees import (
    ENOUGH_CHUNKS,
    chunks_to_share_out,
    least_chunks,
    most_chunks,
)
from p2pfl_torrent.core.terms.run_rules import COARSE_CUTS, NEW_RUN, RunRules

CHUNKS_OF_A_ROUND = 32  # of all small updates together; in the mode swarm, a peer handles each


def plan_layout(
    config: Sections,
    model: ModelSpec,
    architecture: Architecture | None = None,
    rules: RunRules = NEW_RUN,
) -> Layout:
    """Split a model into chunks as the section ``chunk`` says; a tiny model gets fewer chunks.

    Args:
        architecture: the model's layers; without it, all chunks get about the same size.

    Raises:
        ConfigError: the configuration does not fit the model.
    """
    spec = update_spec(config, rules.exchanged(model))
    most = spec.nbytes // MIN_CHUNK_BYTES
    cut = _cut(config, spec, architecture, most, rules)
    version = _latest_cut(config) if rules.coarse_cut is None else rules.coarse_cut
    fewer = _most_chunks(config, spec, version)
    if version and fewer < len(cut.chunks):
        coarse = _cut(config, spec, architecture, min(most, fewer), rules)
        if len(coarse.chunks) < len(cut.chunks):
            # Stored runs name the earliest version with this result.
            same = (v for v in COARSE_CUTS if _most_chunks(config, spec, v) == fewer)
            cut = replace(coarse, coarse_cut=min(same))
    return with_stages(config, cut, rules)


def update_spec(config: Sections, model: ModelSpec) -> ModelSpec:
    """Return the tensors that peers exchange: the model, and what a correction adds to it."""
    shares_dtype = "I32" if config.federate.secure_sums else "F32"
    if is_in_force(config, DRIFT_KEY):
        return with_controls(model, shares_dtype=shares_dtype)
    if is_in_force(config, ADAM_KEY):
        return with_sizes(model, shares_dtype)
    return make_aggregator(config.federate.aggregator).update_spec(model)


def with_stages(config: Sections, cut: Layout, rules: RunRules = NEW_RUN) -> Layout:
    """Return a layout with the files that the configured stages write."""
    compression = replace(compression_of(config), one_scale=not rules.knows_buffers)
    optimizer = make_aggregator(config.federate.aggregator).optimizer
    has_halves = any(map(cut.spec.is_half_parameter, cut.spec.tensors))
    has_leads = MODES[config.federate.mode].has_committees
    layout = replace(
        cut,
        compression=compression,
        num_layers=CODECS[compression.codec].layers_for_leads(compression) if has_leads else 0,
        is_masked=config.federate.secure_sums,
        threshold_seed=config.swarm.seed if rules.has_thresholds and has_halves else None,
        has_groups=config.topology_terms().groups > 1,
    )
    layout = replace(layout, has_wide_means=needs_wide_means(layout, optimizer))
    if layout.num_files > MAX_CHUNKS:
        raise ConfigError(
            f"The layers of {len(layout.chunks)} chunks would be {layout.num_files} files, "
            f"more than the maximum of {MAX_CHUNKS}: choose a smaller chunk.num_chunks."
        )
    for chunk in layout.chunks:
        layout.file_bounds(chunk.index)  # raises early if a tensor's name cannot be used
    return layout


def compression_of(config: Sections) -> Compression:
    """Return how chunks are coded; ConfigError if this Python cannot code them so."""
    chunk = config.chunk
    if chunk.zstd_level and not zstd_frames.is_available():
        raise ConfigError(
            f"chunk.zstd_level is {chunk.zstd_level}, but this Python lacks compression.zstd: "
            f"{zstd_frames.HOW_TO_GET}, or set the key to 0 at every peer."
        )
    delta = chunk.delta and not config.federate.secure_sums  # masked updates are changes already
    return Compression(
        chunk.compression,
        delta,
        chunk.topk_share,
        chunk.zstd_level,
        progressive_share=chunk.progressive_share,
    )


def _latest_cut(config: Sections) -> int:
    """Return the version of a new run's coarse cut. A deadline needs chunks to rank."""
    return 4 if any(is_given(config, path) for path in TIMING_KEYS.values()) else 5


def _most_chunks(config: Sections, spec: ModelSpec, coarse_cut: int) -> int:
    """Return how many chunks a model is worth, given its bytes that are sent, and the members.

    There is no such limit where chunks also divide the model among delegates or fetchers.
    """
    route = MODES[config.federate.mode]
    is_divided = config.topology.type == "groups" or not route.fetches_whole_updates
    is_chosen = config.chunk.num_chunks != ChunkSection().num_chunks
    if is_divided or is_chosen:
        return MAX_CHUNKS
    most = MAX_CHUNKS
    if coarse_cut >= 5 and config.federate.mode == "swarm" and spec.nbytes <= SMALL_UPDATE:
        most = max(1, CHUNKS_OF_A_ROUND // config.federate.client_num)
    if not compression_of(config).is_layered:
        return most
    share = max(config.chunk.progressive_share, CODECS[config.chunk.compression].usual_share())
    least = least_chunks(config.federate.client_num, coarse_cut) if route.has_committees else 1
    return min(most, max(least, math.ceil(share * spec.nbytes / MIN_SENT_BYTES)))


def _cut(
    config: Sections, spec: ModelSpec, architecture: Architecture | None, most: int, rules: RunRules
) -> Layout:
    """Cut a model, aiming for no more than ``most`` chunks."""
    for_members = 0
    if MODES[config.federate.mode].has_committees:
        # Exact averages in groups need many chunks, to pass through the levels in a stream.
        is_small = CODECS[config.chunk.compression].usual_share() < 1
        if rules.is_even and (is_small or config.topology.type != "groups"):
            return _cut_into_shares(config, spec, most)
        for_members = most_chunks(config.federate.client_num)
    wanted = max(config.chunk.num_chunks, for_members)
    num_chunks = max(1, min(wanted, most))
    block_size = config.chunk.block_size
    chosen = "uniform" if for_members else config.chunk.architecture
    if architecture is None or chosen == "uniform":
        # Stored runs of the mode swarm have this cut, and their terms do not name it.
        is_limited = rules.has_chunk_limit and config.federate.mode not in ("swarm", "distributed")
        cut = cut_with_limit if is_limited else cut_model
        return cut(spec, num_chunks=num_chunks, block_size=block_size)
    if chosen != "auto":
        architecture = replace(architecture, family=chosen)
    return cut_by_architecture(spec, architecture, num_chunks=num_chunks, block_size=block_size)


def _cut_into_shares(config: Sections, spec: ModelSpec, most: int) -> Layout:
    """Cut a model so that all members can lead equal shares of it."""
    members = config.federate.client_num
    sent = round(CODECS[config.chunk.compression].usual_share() * spec.nbytes)
    wanted = chunks_to_share_out(members, sent)
    if config.topology.type == "groups":  # where the delegates need equal shares
        members = min(config.topology_terms().sections, ENOUGH_CHUNKS)
        wanted = members * max(1, chunks_to_share_out(config.topology.group_size, sent) // members)
    if config.chunk.num_chunks != ChunkSection().num_chunks:
        wanted = max(config.chunk.num_chunks, chunks_to_share_out(members, 0))
    compression = compression_of(config)
    layers = CODECS[compression.codec].layers_for_leads(compression)
    return cut_evenly(
        spec,
        num_chunks=max(1, min(wanted, most)),
        block_size=config.chunk.block_size,
        multiple=members,
        files_per_chunk=layers + 1,
    )
