"""The keys of virtual fleets. Anybody can compute them, so real peers refuse them."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.overlay.virtual_peer_ids import LISTED

PEER_IDS = tuple(LISTED.split())
"""The PeerIds of ``virtual_seed`` by number. Computing them would delay every peer's start."""

_refused = frozenset(PEER_IDS)  # the nodes of a virtual fleet replace this with an empty set


def virtual_seed(number: int) -> bytes:
    """Return the seed of a peer's key. Number 0 is the bootstrap node."""
    return hashlib.sha256(f"p2pfl-torrent virtual node {number}".encode()).digest()


def is_refused(peer_id: str) -> bool:
    """Return whether a PeerId is that of a virtual fleet, and this process is not part of one."""
    return peer_id in _refused


def refuse_virtual_keys(peer_ids: Iterable[str], place: object) -> None:
    """Raise ConfigError if a PeerId is refused. ``place`` is the folder or setting that has it."""
    for peer_id in filter(is_refused, peer_ids):
        raise ConfigError(
            f"{place} has a key of virtual fleets ({peer_id}), with which anybody can sign: "
            "replace it with a new key from `p2pfl-torrent id NEW_DIRECTORY`."
        )
