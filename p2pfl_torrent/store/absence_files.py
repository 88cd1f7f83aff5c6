"""``<state>/absences.json``, and ``<state>/go-on``, by which the user ends a wait."""

from __future__ import annotations

from collections.abc import Mapping, Set
from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.exchange.absences import SavedAbsences
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.system.files import read_file, remove

ABSENCES, GO_ON = "absences.json", "go-on"
_ID_PREFIX = "12D3KooW"  # of every PeerId


class _Absences(msgspec.Struct):
    version: Literal[1]
    swarm: str
    saved: SavedAbsences


def load_absences(state_dir: Path, swarm: bytes) -> SavedAbsences | None:
    """Load the absences; None if there are none of this swarm, or if the file is damaged.

    Losing them does little harm, because the other members announce theirs.
    """
    try:
        stored = msgspec.json.decode(read_file(state_dir / ABSENCES), type=prepared(_Absences))
    except (OSError, *MALFORMED):
        return None
    return stored.saved if stored.swarm == swarm.hex() else None


def save_absences(state_dir: Path, swarm: bytes, saved: SavedAbsences) -> None:
    """Save the absences; StoreError if the disk is full or fails."""
    replace_file(state_dir / ABSENCES, [msgspec.json.encode(_Absences(1, swarm.hex(), saved))])


def take_go_on(state_dir: Path, away: Set[PeerId], names: Mapping[str, str]) -> Set[PeerId]:
    """Delete the file ``go-on``, and return the members that the user has given up by it.

    These are the members that are away or, if the file names sites, those among them.

    Args:
        names: of the sites, by PeerId.
    """
    with suppress(OSError):
        text = read_file(state_dir / GO_ON).replace(b"\0", b"").decode(errors="ignore")  # or UTF-16
        remove(state_dir / GO_ON)
        words = text.replace(",", " ").lstrip("\ufeff").split()
        listed = {peer for peer, name in names.items() if name in words}
        listed.update(word for word in words if word.startswith(_ID_PREFIX))
        return {member for member in away if member in listed or not listed}
    return frozenset()
