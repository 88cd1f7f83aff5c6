"""Converts PeerIds to py-libp2p's objects."""

from functools import lru_cache

from libp2p.peer.id import ID

CACHED_IDS = 4096  # more than the peers that one has connections to; each takes about 400 bytes


@lru_cache(CACHED_IDS)
def libp2p_id(peer_id: str) -> ID:
    """Return the object for a PeerId. Decoding is slow, and even an idle peer needs it often."""
    return ID.from_base58(peer_id)
