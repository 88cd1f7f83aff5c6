"""``<state>/losses.json``: what the site keeps of its training losses, for after a restart."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.loss_history import LossHistory
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.system.files import read_file

FILE = "losses.json"


class _Losses(msgspec.Struct):
    version: Literal[1]
    history: LossHistory


def load_losses(state_dir: Path) -> LossHistory:
    """Load the history; an empty one if the file is missing or damaged."""
    try:
        return msgspec.json.decode(read_file(state_dir / FILE), type=prepared(_Losses)).history
    except (OSError, *MALFORMED):
        return LossHistory()


def save_losses(state_dir: Path, history: LossHistory) -> None:
    """Save the history; StoreError if the disk is full or fails."""
    replace_file(state_dir / FILE, [msgspec.json.encode(_Losses(1, history))])
