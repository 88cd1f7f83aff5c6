"""Signs given files as an update, for measurements of traffic that need no training."""

from __future__ import annotations

from collections.abc import Sequence

from p2pfl_torrent.core.transfer.manifest import Manifest, block_hashes, make_manifest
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
