"""``<state>/members.json``: the last known addresses of the members, for use after a restart."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.system.files import read_file

FILE = "members.json"

_decode = msgspec.json.Decoder(prepared(dict[str, list[str]])).decode


def load_addresses(state_dir: Path) -> dict[str, list[str]]:
    """Load the addresses of each member; empty if there is no file or it is damaged.

    Losing them does no harm, because ``network.bootstrap`` leads to the swarm as well.
    """
    try:
        return _decode(read_file(state_dir / FILE))
    except (OSError, *MALFORMED):
        return {}


def save_addresses(state_dir: Path, addresses: Mapping[str, Sequence[str]]) -> None:
    """Save the addresses of each member, if they have changed.

    Raises:
        StoreError: the disk is full or fails.
    """
    path, data = state_dir / FILE, msgspec.json.encode(addresses, order="deterministic")
    try:
        if read_file(path) == data:
            return
    except OSError:
        pass  # there is none yet
    replace_file(path, [data])
