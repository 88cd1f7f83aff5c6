"""``<state>/secure-sums.json``: the last round for which this peer has drawn secrets."""

from __future__ import annotations

from pathlib import Path

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED
from p2pfl_torrent.store.checksums import read_checked_json, save_checked_json
from p2pfl_torrent.store.store_errors import StoreError


class _DealtRound(msgspec.Struct):
    swarm: str
    round: int


def load_dealt_round(state_dir: Path, swarm: bytes) -> int:
    """Load the round; 0 if there is none for this swarm.

    Raises:
        StoreError: the file cannot be read, so this peer might take part in a round twice.
    """
    path = _path(state_dir)
    try:
        stored = read_checked_json(path, _DealtRound)
    except FileNotFoundError:
        return 0
    except (OSError, ValueError, *MALFORMED) as error:
        raise StoreError(
            f"{path} cannot be read ({error}): wait until the other members have finished their "
            "current round, delete the file, and start this peer again."
        ) from error
    return stored.round if stored.swarm == swarm.hex() else 0


def save_dealt_round(state_dir: Path, swarm: bytes, round: int) -> None:
    """Save the round durably; StoreError if the disk is full or fails."""
    save_checked_json(_path(state_dir), _DealtRound(swarm.hex(), round))


def _path(state_dir: Path) -> Path:
    return state_dir / "secure-sums.json"
