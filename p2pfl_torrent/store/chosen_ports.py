"""``<state>/ports.json``: the ports that the system has chosen for a peer or a node."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.system.files import read_file

FILE = "ports.json"

_decode = msgspec.json.Decoder(
    prepared(dict[str, Annotated[int, msgspec.Meta(gt=0, le=65535)]])
).decode


def load_ports(state_dir: Path) -> dict[str, int]:
    """Load the port for each address that asks for any; empty if the file is missing or damaged."""
    try:
        return _decode(read_file(state_dir / FILE))
    except (OSError, *MALFORMED):
        return {}


def save_ports(state_dir: Path, ports: Mapping[str, int]) -> None:
    """Save the ports.

    Raises:
        StoreError: the disk is full or fails.
    """
    replace_file(state_dir / FILE, [msgspec.json.encode(ports, order="deterministic")])
