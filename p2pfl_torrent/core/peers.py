"""Peer ids and signatures, as the core uses them."""

from collections.abc import Callable, Iterable
from typing import NewType

PeerId = NewType("PeerId", str)
"""A libp2p peer id in its base58 text form. Owners are sorted by this text."""

Sign = Callable[[bytes], bytes]
"""Signs a message with the local peer's key."""

Verify = Callable[[PeerId, bytes, bytes], bool]
"""``verify(peer, message, signature)``: whether the peer signed the message. Never raises."""

MAX_PEER_ID = 64  # characters: an Ed25519 id has 52, a hashed RSA id 46

CIRCUIT = "/p2p-circuit"
"""Marks an address that leads through a relay: the relay's address, this, and the peer's id."""


def is_hidden(addrs: Iterable[str]) -> bool:
    """Whether a member with these addresses expects that others cannot dial it directly."""
    return any(CIRCUIT in address for address in addrs)


def lacks_relay(addrs: Iterable[str]) -> bool:
    """Whether a member with these addresses is hidden, and has no relay."""
    return any(address.startswith(CIRCUIT) for address in addrs)


def relays_in(addrs: Iterable[str]) -> set[PeerId]:
    """Return the relays through which a member with these addresses can be reached."""
    paths = (address.partition(CIRCUIT)[0] for address in addrs if CIRCUIT in address)
    return {PeerId(path.rpartition("/")[2]) for path in paths if path}


def followers(local: PeerId, members: Iterable[PeerId], count: int) -> list[PeerId]:
    """Return the ``count`` members after ``local`` in the order of their ids, wrapping around.

    If each member turns to its followers, all have the same load, and it does not grow with them.
    """
    others = (peer for peer in members if peer != local)
    return sorted(others, key=lambda peer: (peer < local, peer))[:count]
