"""``<state>/plan.json``: how the site's program has divided its steps into rounds."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.step_plan import PlanHistory
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.system.files import read_file

FILE = "plan.json"


class _Plans(msgspec.Struct):
    version: Literal[1]
    history: PlanHistory


def load_plans(state_dir: Path) -> PlanHistory | None:
    """Load the plans; None if the file is missing or damaged. A run continues without them."""
    try:
        history = msgspec.json.decode(read_file(state_dir / FILE), type=prepared(_Plans)).history
    except (OSError, *MALFORMED):
        return None
    plans = filter(None, (history.current, history.previous))
    return history if all(min(plan.rounds, plan.total) > 0 for plan in plans) else None


def save_plans(state_dir: Path, history: PlanHistory) -> None:
    """Save the plans; StoreError if the disk is full or fails."""
    replace_file(state_dir / FILE, [msgspec.json.encode(_Plans(1, history))])
