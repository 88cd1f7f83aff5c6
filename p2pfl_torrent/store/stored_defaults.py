"""``<state>/defaults.json``: the values with which a run began for keys that were not set."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.system.files import read_file

FILE = "defaults.json"


class _Values(msgspec.Struct, omit_defaults=True):
    frozen: Literal["send", "compare"] | None = msgspec.field(default=None, name="chunk.frozen")
    norm_policy: Literal["average", "auto"] | None = msgspec.field(
        default=None, name="chunk.norm_policy"
    )
    secure_absent: Literal[-1, 0] | None = msgspec.field(
        default=None, name="federate.secure_absent"
    )
    start_weights: Literal["first", "same"] | None = msgspec.field(
        default=None, name="federate.start_weights"
    )


class _Defaults(msgspec.Struct):
    version: Literal[1]
    values: _Values


def load_defaults(state_dir: Path) -> dict[str, Any] | None:
    """Load the values by their dotted keys; None if there is no file.

    A damaged file has no values. If today's defaults do not fit the run, joining names the key.
    """
    try:
        stored = msgspec.json.decode(read_file(state_dir / FILE), type=prepared(_Defaults))
    except FileNotFoundError:
        return None
    except (OSError, *MALFORMED):
        return {}
    return dict(msgspec.to_builtins(stored.values))


def save_defaults(state_dir: Path, values: Mapping[str, Any]) -> None:
    """Save the values; StoreError if the disk is full or fails."""
    replace_file(state_dir / FILE, [msgspec.json.encode({"version": 1, "values": values})])
