"""Finds out a peer's id from its state directory, before the peer runs."""

from pathlib import Path

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.identity import is_peer_id as is_peer_id
from p2pfl_torrent.overlay.identity import is_virtual_key as is_virtual_key


def identity_of(state_dir: Path, new: Identity | None = None) -> PeerId:
    """Return the PeerId of the peer with this state directory. Creates its key if there is none.

    Args:
        new: the key to store if there is none; by default a random one.

    Raises:
        IdentityError: the key file cannot be read or created.
    """
    if not state_dir.is_dir():
        state_dir.mkdir(0o700, parents=True, exist_ok=True)
        (state_dir / ".gitignore").write_bytes(b"*\n")  # the key must never be committed
    return PeerId(Identity.load_or_create(state_dir / "identity.key", new).peer_id)
