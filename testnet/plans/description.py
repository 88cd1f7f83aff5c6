"""Reads a fleet's file: the number of peers, their devices, what they train, and the faults.

docs/reference/fleets.md lists the keys, and testnet/fleets has examples.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl_torrent.config import coerce
from p2pfl_torrent.core import quantities
from p2pfl_torrent.core.errors import quoted
from testnet import profiles, units
from testnet.plans.fleet_schema import FleetTable, read_toml
from testnet.profiles import Profile
from testnet.testnet_errors import DescriptionError

if TYPE_CHECKING:
    from p2pfl_torrent.config import PeerConfig
    from testnet.plans.plan import Plan

KEYS = (
    "name", "seed", "backend", "peers", "devices", "profiles", "topology", "connections", "rounds",
    "deadline", "network_simulation", "tolerance", "congestion", "swarm", "task", "faults",
)  # fmt: skip
BACKENDS = ("netns", "docker", "process", "ray")
TOPOLOGIES = ("mesh", "star", "ring", "tree", "full", "groups", "custom")
SECTIONS = ("federate", "topology", "bittorrent", "chunk", "security", "storage")
"""Sections of the peers' configuration that may appear under ``[swarm]``."""

KEYS_SET_ELSEWHERE: Mapping[str, str] = {
    "swarm.federate.client_num": "peers",
    "swarm.federate.total_round_num": "rounds",
    "swarm.topology.use": "topology",
    "swarm.topology.type": "topology",
    "swarm.topology.connections": "connections",
    "swarm.bittorrent.timeout": "deadline",
    "swarm.storage.state_dir": "",
    "swarm.storage.run_dir": "",
    "task.part": "",
    "task.parts": "",
}
"""Configuration keys that a fleet's file sets by another key, or that differ from peer to peer."""

MAX_PEERS = 1000  # processes on one machine; for more peers there is the simulation
MAX_ROUNDS = 1_000_000
WEEK = 7 * 86400.0  # seconds; the peers accept no longer deadline
DEADLINE = 60.0  # seconds: enough for a small model on the slowest link of the fleet `mixed`
TOLERANCE = 0.1  # by which a link's rate and round trip may differ from the plan
JOIN_LEAST, JOIN_EACH = 120.0, 6.0  # seconds to join: at least, and for each peer. They share cores


@dataclass(frozen=True, slots=True)
class Fleet:
    """A fleet as its file describes it.

    Attributes:
        backend: "" for the best one that the machine supports.
        devices: profile names with the number of peers that have each. Peers are in this order.
        profiles: all known profiles by name.
        deadline: seconds that the exchange of a round may take.
        network_simulation: whether links are shaped.
        tolerance: share by which a measured link may differ from the plan.
        congestion: TCP congestion control, "" for the system's default.
        swarm: sections of the peers' configuration.
        task: the section ``task`` of the peers' configuration.
        faults: tables for ``timeline.read_faults``.
    """

    name: str
    seed: int
    backend: str
    peers: int
    devices: tuple[tuple[str, int], ...]
    profiles: Mapping[str, Profile]
    topology: str
    connections: int
    rounds: int
    deadline: float
    network_simulation: bool
    tolerance: float
    congestion: str
    swarm: Mapping[str, Any]
    task: Mapping[str, Any]
    faults: tuple[Mapping[str, Any], ...]

    def device(self, number: int) -> str:
        """Return the device of a peer, whose number counts from 1."""
        for name, count in self.devices:
            if number <= count:
                return name
            number -= count
        raise IndexError(f"there are {self.peers} peers")


def load(path: Path, **changes: object) -> Fleet:
    """Read a fleet's file.

    Args:
        changes: values that replace those of the file, by key; None keeps the file's. If ``peers``
            is given, counts of devices are taken as shares.

    Raises:
        DescriptionError: the file or a change is wrong; the message names the file and the key.
    """
    data = read_toml(path)
    try:
        return from_mapping(data, path.stem, **changes)
    except DescriptionError as error:
        raise DescriptionError(f"{path}: {error}") from error


def from_mapping(data: Mapping[str, Any], name: str = "fleet", **changes: object) -> Fleet:
    """Create a fleet from the parsed contents of its file; see ``load``.

    Args:
        name: used if the contents have no name.
    """
    given = {key: value for key, value in changes.items() if value is not None}
    table = FleetTable({**data, **given}, "", KEYS)
    known = profiles.load(table.table("profiles"))
    devices = _devices(table, known, scaled="peers" in given)
    fleet = Fleet(
        name=_name(table, name),
        seed=table.integer("seed", 0, 1 << 53, 0),
        backend=table.choice("backend", ("", *BACKENDS), ""),
        peers=sum(count for _, count in devices),
        devices=devices,
        profiles=known,
        topology=table.choice("topology", TOPOLOGIES, "mesh"),
        connections=table.integer("connections", 1, MAX_PEERS, 3),
        rounds=table.integer("rounds", 1, MAX_ROUNDS, 3),
        deadline=table.quantity("deadline", quantities.TIME, 0.1, WEEK, DEADLINE),
        network_simulation=table.boolean("network_simulation", True),
        tolerance=table.quantity("tolerance", quantities.SHARE, 0.001, 10.0, TOLERANCE),
        congestion=_congestion(table),
        swarm=_sections(table),
        task=_own_keys(table.table("task"), "task"),
        faults=table.tables("faults"),
    )
    _check_config(fleet)
    return fleet


def swarm_config(fleet: Fleet, plan: Plan, bootstrap: str = "") -> PeerConfig:
    """Return the configuration of a run's peers. They use GPUs if the plan gives them shares."""
    config = peer_config(fleet, plan.run, bootstrap)
    if "device" not in fleet.task and any(peer.gpu is not None for peer in plan.peers):
        return config.with_values(task__device="auto")
    return config


def peer_config(fleet: Fleet, run: str, bootstrap: str = "") -> PeerConfig:
    """Return the configuration that all peers share.

    Args:
        run: name of the swarm.
        bootstrap: address of the bootstrap node; "" to add it later.

    Raises:
        ConfigError: some values contradict each other.
    """
    from p2pfl_torrent.config import PeerConfig

    data = {section: dict(values) for section, values in fleet.swarm.items()}
    federate = data.setdefault("federate", {})
    federate.setdefault("join_timeout", min(WEEK, max(JOIN_LEAST, JOIN_EACH * fleet.peers)))
    federate.update(client_num=fleet.peers, total_round_num=fleet.rounds)
    topology = data.setdefault("topology", {})
    topology.update(type=fleet.topology, connections=_connections(fleet))
    data.setdefault("bittorrent", {})["timeout"] = fleet.deadline
    data["swarm"] = {"name": run, "seed": fleet.seed}
    data["network"] = {"bootstrap": [bootstrap] if bootstrap else []}
    data["task"] = dict(fleet.task)
    return PeerConfig.from_mapping(data)


def _connections(fleet: Fleet) -> int:
    """Return the number of connections of each peer, at most one to every other peer."""
    return min(fleet.connections, max(1, fleet.peers - 1))


def _check_config(fleet: Fleet) -> None:
    """Raise DescriptionError if the peers would reject their configuration."""
    from p2pfl_torrent.cli.training_task import configured_recipe
    from p2pfl_torrent.core.errors import ConfigError

    try:
        configured_recipe(peer_config(fleet, fleet.name).task)
    except ConfigError as error:
        text = str(error)
        own = text.partition(".")[0] in SECTIONS
        raise DescriptionError(f"swarm.{text}" if own else text) from error


def _devices(
    table: FleetTable, known: Mapping[str, Profile], *, scaled: bool
) -> tuple[tuple[str, int], ...]:
    raw = {
        name: coerce(value, int) if isinstance(value, str) else value
        for name, value in table.table("devices").items()
    }
    peers = table.integer("peers", 1, MAX_PEERS, None)
    if not raw:
        raise table.error(
            "devices",
            'is missing: add [devices], and below it for example smartphone_high = 2 or "20 %"',
        )
    for name in raw:
        profiles.look_up(name, known, f"devices.{name}")
    inner = FleetTable(raw, "devices", tuple(raw))
    if all(isinstance(value, int) and not isinstance(value, bool) for value in raw.values()):
        numbers = [inner.integer(name, 0, MAX_PEERS, 0) for name in raw]
        if not 1 <= sum(numbers) <= MAX_PEERS:
            raise table.error("devices", f"must be from 1 to {MAX_PEERS} peers in total")
        if peers is not None and peers != sum(numbers):
            if not scaled:
                raise table.error(
                    "devices",
                    f"add up to {sum(numbers)}, but peers is {peers}: leave peers out, or give "
                    'shares such as "20 %"',
                )
            numbers = list(apportion_peers(numbers, peers))
    else:
        parts = [inner.quantity(name, quantities.SHARE, 0.0, 1.0, 0.0) for name in raw]
        if abs(sum(parts) - 1) > 1e-3:  # allows for rounded thirds
            raise table.error(
                "devices",
                f"add up to {units.percent(round(sum(parts), 4))}: shares must make 100 %",
            )
        if peers is None:
            raise table.error("peers", "is missing: [devices] has shares, but of how many peers?")
        numbers = list(apportion_peers(parts, peers))
    return tuple((name, count) for name, count in zip(raw, numbers, strict=True) if count)


def apportion_peers(shares: Sequence[float], peers: int) -> tuple[int, ...]:
    """Return how many peers each kind gets, by the largest remainder method; the sum is ``peers``.

    If remainders are equal, kinds without a peer come first, then earlier kinds.

    Args:
        shares: not negative, at least one above 0; they need not add up to 1.
    """
    exact = [Fraction(share).limit_denominator(10**9) for share in shares]  # 0.1 is exactly 1/10
    total = sum(exact)
    quotas = [share * peers / total for share in exact]
    given = [int(quota) for quota in quotas]

    def rank(kind: int) -> tuple[Fraction, bool, int]:
        return (given[kind] - quotas[kind], given[kind] > 0, kind)

    for kind in sorted(range(len(shares)), key=rank)[: peers - sum(given)]:
        given[kind] += 1
    return tuple(given)


def _name(table: FleetTable, otherwise: str) -> str:
    from testnet.runs.run_directory import NAME

    name = table.text("name", otherwise)
    if NAME.fullmatch(name) is None:
        raise table.error(
            "name",
            f"is {quoted(name)}: take up to 40 letters, digits, '-' and '_', and begin with a "
            "letter or digit",
        )
    return name


def _congestion(table: FleetTable) -> str:
    value = table.text("congestion", "")
    if value and not value.replace("_", "").replace("-", "").isalnum():
        raise table.error("congestion", f"must be a name such as 'cubic', not {quoted(value)}")
    return value


def _sections(table: FleetTable) -> Mapping[str, Any]:
    given = FleetTable(table.table("swarm"), "swarm", SECTIONS)
    return {name: _own_keys(given.table(name), f"swarm.{name}") for name in given.data}


def _own_keys(values: Mapping[str, Any], path: str) -> Mapping[str, Any]:
    for key in values:
        name = f"{path}.{key}"
        if name in KEYS_SET_ELSEWHERE:
            own = KEYS_SET_ELSEWHERE[name]
            hint = f"set {own} at the top of the file" if own else "it differs from peer to peer"
            raise DescriptionError(f"{name} cannot be set in a fleet's file: {hint}.")
    return values
