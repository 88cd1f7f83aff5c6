"""`Peer` and `AsyncPeer`, which connect all packages below."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from p2pfl_torrent.core.errors import PeerStoppedError

if TYPE_CHECKING:
    from p2pfl_torrent.learning.corrections.scaffold import Scaffold
    from p2pfl_torrent.learning.gradient_stats import GradientStats
    from p2pfl_torrent.peer.async_peer import AsyncPeer
    from p2pfl_torrent.peer.blocking_peer import Peer
    from p2pfl_torrent.peer.entry_point import join
    from p2pfl_torrent.peer.ranks.distributed_peer import DistributedPeer

__all__ = [
    "AsyncPeer",
    "DistributedPeer",
    "GradientStats",
    "Peer",
    "PeerStoppedError",
    "Scaffold",
    "join",
]


def __getattr__(name: str) -> Any:
    # Imported on first use: these modules import torch, which takes 135 MB and a second. A
    # `PeerRunner`, as in the benchmarks, needs no torch.
    module: Any = None
    if name == "Peer":
        from p2pfl_torrent.peer import blocking_peer as module
    elif name == "GradientStats":
        from p2pfl_torrent.learning import gradient_stats as module
    elif name == "Scaffold":
        from p2pfl_torrent.learning.corrections import scaffold as module
    elif name == "AsyncPeer":
        from p2pfl_torrent.peer import async_peer as module
    elif name == "DistributedPeer":
        from p2pfl_torrent.peer.ranks import distributed_peer as module
    elif name == "join":
        from p2pfl_torrent.peer import entry_point as module
    else:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(module, name)
