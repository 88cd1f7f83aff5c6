"""Small JSON files that help a restarted peer, and without which its run still continues.

=================  ===============================================================================
``members.json``   the members' last known addresses; ``network.bootstrap`` leads to the swarm too
``ports.json``     the ports that the system has chosen for a peer or a node
``absences.json``  who is away; the other members announce that too
``plan.json``      how the site's program has divided its steps into rounds
``defaults.json``  the values with which the run began for keys that were not set
=================  ===============================================================================

A damaged file counts as missing, unless its function says otherwise. Saving raises StoreError if
the disk is full or fails.
"""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.exchange.absences import SavedAbsences
from p2pfl_torrent.core.program.step_plan import PlanHistory, StepPlan
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.system.files import read_file

MEMBERS_FILE = "members.json"
PORTS_FILE = "ports.json"
ABSENCES_FILE = "absences.json"
PLAN_FILE = "plan.json"
DEFAULTS_FILE = "defaults.json"

_Port = Annotated[int, msgspec.Meta(gt=0, le=65535)]


class _Absences(msgspec.Struct):
    version: Literal[1]
    swarm: str
    saved: SavedAbsences


class _Plans(msgspec.Struct):
    version: Literal[1]
    history: PlanHistory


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


def load_addresses(state_dir: Path) -> dict[str, list[str]]:
    """Load the addresses of each member."""
    return _load(state_dir / MEMBERS_FILE, dict[str, list[str]]) or {}


def save_addresses(state_dir: Path, addresses: Mapping[str, Sequence[str]]) -> None:
    """Save the addresses of each member, if they have changed."""
    data = msgspec.json.encode(addresses, order="deterministic")
    with suppress(OSError):
        if read_file(state_dir / MEMBERS_FILE) == data:
            return
    replace_file(state_dir / MEMBERS_FILE, [data])


def load_ports(state_dir: Path) -> dict[str, int]:
    """Load the port for each address that asks for any."""
    return _load(state_dir / PORTS_FILE, dict[str, _Port]) or {}


def save_ports(state_dir: Path, ports: Mapping[str, int]) -> None:
    """Save the port for each such address."""
    _save(state_dir / PORTS_FILE, dict(sorted(ports.items())))


def load_absences(state_dir: Path, swarm: bytes) -> SavedAbsences | None:
    """Load the absences; None if there are none of this swarm."""
    stored = _load(state_dir / ABSENCES_FILE, _Absences)
    return stored.saved if stored is not None and stored.swarm == swarm.hex() else None


def save_absences(state_dir: Path, swarm: bytes, saved: SavedAbsences) -> None:
    """Save the absences of a swarm."""
    _save(state_dir / ABSENCES_FILE, _Absences(1, swarm.hex(), saved))


def load_plans(state_dir: Path) -> PlanHistory | None:
    """Load the program's plans; None if there are none."""
    if (stored := _load(state_dir / PLAN_FILE, _Plans)) is None:
        return None
    plans = filter(None, (stored.history.current, stored.history.previous))
    return stored.history if all(map(_is_valid, plans)) else None


def _is_valid(plan: StepPlan) -> bool:
    ends = [0, *(plan.ends or [plan.total])]
    return min(plan.rounds, plan.total) > 0 and ends == sorted(ends) and ends[-1] == plan.total


def save_plans(state_dir: Path, history: PlanHistory) -> None:
    """Save the program's plans."""
    _save(state_dir / PLAN_FILE, _Plans(1, history))


def load_defaults(state_dir: Path) -> dict[str, Any] | None:
    """Load the values by their dotted keys; None if there is no file.

    A damaged file has no values. If today's defaults do not fit the run, joining names the key.
    """
    if (stored := _load(state_dir / DEFAULTS_FILE, _Defaults)) is None:
        return {} if os.path.exists(state_dir / DEFAULTS_FILE) else None
    return dict(msgspec.to_builtins(stored.values))


def save_defaults(state_dir: Path, values: Mapping[str, Any]) -> None:
    """Save the values by their dotted keys."""
    _save(state_dir / DEFAULTS_FILE, {"version": 1, "values": values})


def _load[T](path: Path, kind: type[T]) -> T | None:
    try:
        value: T = msgspec.json.decode(read_file(path), type=prepared(kind))
    except (OSError, *MALFORMED):
        return None
    return value


def _save(path: Path, value: object) -> None:
    replace_file(path, [msgspec.json.encode(value)])
