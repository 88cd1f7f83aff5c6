"""Plans how a closed round is merged: which versions of each chunk, and with what weights."""

from collections.abc import Mapping
from dataclasses import replace

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.model.aggregation import AggregationPlan
from p2pfl_torrent.core.model.aggregators import FEDAVG, make_aggregator
from p2pfl_torrent.core.model.chunk_values import ChunkSource
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.importance import importance_factor
from p2pfl_torrent.core.terms.genesis import Terms


def plan_merge(
    layout: Layout, close: ev.CloseRound, terms: Terms, own: ChunkSource | None
) -> AggregationPlan:
    """Plan the merge of a closed round.

    Args:
        own: as in ``AggregationPlan``.
    """
    if close.averages is not None:
        return plan_averages(layout, close.averages, terms, close.round)
    aggregator = make_aggregator(terms.aggregator, terms.aggregation)
    versions = chunk_sources(layout, close, terms)
    return AggregationPlan(
        layout, versions, aggregator, own=own, clip_norm=terms.clip_norm, round=close.round
    )


def plan_averages(
    layout: Layout, averages: Mapping[int, ChunkSource], terms: Terms, round: int
) -> AggregationPlan:
    """Plan the merge of a round's averages, where only a server optimizer has work left to do."""
    sources = {chunk: [average] for chunk, average in averages.items()}
    rule = replace(FEDAVG, optimizer=make_aggregator(terms.aggregator, terms.aggregation).optimizer)
    return AggregationPlan(layout, sources, rule, has_averages=True, round=round)


def chunk_sources(
    layout: Layout, close: ev.CloseRound, terms: Terms
) -> dict[int, list[ChunkSource]]:
    """For each chunk, the versions to average, in the order in which all peers sum them.

    Without a seal, missing chunks are replaced according to ``RoundTerms.fill``. With
    ``importance_weighting``, a version's weight is multiplied by the ``importance_factor`` of the
    chunk's rank in its update. A replacement has the rank of the missing chunk.
    """
    total = len(layout.chunks)
    chunks: dict[int, list[ChunkSource]] = {chunk.index: [] for chunk in layout.chunks}
    for contribution in close.contributions:
        manifest, weight = contribution.manifest, contribution.weight
        owner = manifest.owner
        versions: dict[int, ChunkSource] = {}
        if terms.rounds.fill == "round_start" and close.seal is None:
            versions = dict.fromkeys(contribution.wanted, (owner, None, weight))
        versions.update(dict.fromkeys(contribution.chunks, (owner, manifest.update, weight)))
        for chunk, substitute in contribution.substitutes.items():
            versions[chunk] = (owner, *substitute)
        for chunk, (_, update, weight) in versions.items():
            factor = 1.0
            if terms.aggregation.importance_weighting:
                factor = importance_factor(manifest.entries[chunk].rank, total)
            chunks[chunk].append((owner, update, weight * factor))
    return chunks
