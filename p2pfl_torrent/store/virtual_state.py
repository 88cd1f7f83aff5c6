"""``<state>/virtual``: marks the state directory of a peer in a virtual fleet.

Such a peer draws its masks and its noise from the fleet's seed, so they hide nothing.
"""

import os
from pathlib import Path

from p2pfl_torrent.core.errors import ConfigError

VIRTUAL_FILE = "virtual"


def mark_virtual_state(state_dir: Path) -> None:
    """Mark a state directory, and create it if it is missing."""
    state_dir.mkdir(0o700, parents=True, exist_ok=True)
    (state_dir / VIRTUAL_FILE).write_bytes(b"This is the state of a peer in a virtual fleet.\n")


def is_virtual_state(state_dir: Path) -> bool:
    """Return whether a state directory is marked."""
    return os.path.isfile(state_dir / VIRTUAL_FILE)


def refuse_virtual_state(state_dir: Path) -> None:
    """Raise ConfigError if a state directory is marked."""
    if is_virtual_state(state_dir):
        raise ConfigError(
            f"{state_dir} belongs to a virtual fleet, whose secrets anyone can compute. Use a new "
            "state directory in a real swarm. Inside that fleet, start the peer in the program's "
            "own process, with one rank."
        )
