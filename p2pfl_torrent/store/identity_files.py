"""``<state>/peer-id.txt``: shows damage to ``identity.key``, in which any bytes are a valid key."""

from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.store.database import has_database
from p2pfl_torrent.store.store_errors import StoreError
from p2pfl_torrent.system.files import read_file


def bind_to_key(key_file: Path, peer: PeerId) -> None:
    """Record the PeerId of a state directory's key, which may change until a run has begun.

    Raises:
        StoreError: the run has begun with another key.
    """
    path = key_file.with_name("peer-id.txt")
    recorded = b""
    with suppress(OSError):
        recorded = read_file(path).strip()
    if recorded == peer.encode():
        return
    if _is_of_another_key(recorded, peer) and has_database(key_file.parent):
        raise StoreError(
            f"{key_file} is damaged or has been replaced, since its PeerId is not that in {path}: "
            f"restore the key from a backup. To go on with it as another peer, delete {path.name}."
        )
    with suppress(StoreError):  # a restart must need no room on the disk
        replace_file(path, [f"{peer}\n".encode()])


def _is_of_another_key(recorded: bytes, peer: PeerId) -> bool:
    """Whether a record shows another PeerId, and is not this PeerId with damage of its own.

    Any change to a key changes nearly all characters of its PeerId. A damaged record has a few
    wrong characters, is cut short, or has bytes that no PeerId has.
    """
    changed = sum(old != new for old, new in zip(recorded, peer.encode(), strict=False))
    return recorded.isalnum() and changed > len(peer) / 2
