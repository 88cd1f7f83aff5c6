"""Signs the updates of simulated peers, and averages them at the end of a round."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from p2pfl_torrent.core.model.aggregation import AggregateResult
from p2pfl_torrent.core.model.aggregators import Aggregator
from p2pfl_torrent.core.model.chunking import TensorSlice, slice_of
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.rounds import exchange_events as ev
from p2pfl_torrent.core.rounds.chunk_sources import plan_merge
from p2pfl_torrent.core.transfer.manifest import Manifest, UpdateId, block_hashes, make_manifest
from p2pfl_torrent.simulation.simulated_network import SimulatedNetwork, sign_as
from p2pfl_torrent.simulation.simulated_node import SimulatedNode


def sign_update(
    network: SimulatedNetwork,
    node: SimulatedNode,
    round: int,
    files: list[bytes],
    *,
    base_hash: bytes,
    num_samples: int,
    ranks: Sequence[int],
) -> Manifest:
    """Sign a peer's update, and store it on the peer's disk.

    Args:
        files: of all chunks.
        base_hash: of the weights that the update was trained from.
        ranks: of the chunks; 0 is the least important.
    """
    layout = network.layout
    manifest = make_manifest(
        layout=layout,
        swarm=network.genesis.swarm_id,
        round=round,
        owner=node.name,
        base_hash=base_hash,
        num_samples=num_samples,
        sizes=[len(data) for data in files],
        ranks=ranks,
        blocks=[block_hashes(data, layout.block_size) for data in files],
        sign=sign_as(node.name),
    )
    node.keep(manifest, files)
    return manifest


def average_round(
    network: SimulatedNetwork,
    node: SimulatedNode,
    close: ev.CloseRound,
    start: Arrays,
    aggregator: Aggregator,
    bases: Callable[[UpdateId], Arrays | None] = lambda _: None,
) -> tuple[dict[str, Array], AggregateResult]:
    """Average a closed round from a peer's disk, as ``peer.round_merger`` does for a real peer.

    Args:
        start: the weights that the round started from, with the state of the aggregator.
        bases: returns the weights that an update was trained from.

    Returns:
        The new weights, with the state of the aggregator, and what was left out.
    """
    layout, terms, mode = network.layout, network.genesis.terms, node.machine.route
    tensors = aggregator.state_spec(layout.spec).tensors
    merged = {tensor.name: np.empty_like(start[tensor.name]) for tensor in tensors}

    def write_slice(part: TensorSlice, rows: Array) -> None:
        slice_of(merged[tensors[part.tensor].name], part)[...] = rows

    own = None if mode.has_common_model else node.machine.registry.find(node.name, close.round)
    is_usable = own is not None and own.held.complete
    fallback = (node.name, own.manifest.update, 1.0) if own is not None and is_usable else None
    plan = plan_merge(layout, close, terms, fallback)
    return merged, plan.merge(node.read, start, write_slice, bases)
