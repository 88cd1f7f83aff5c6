"""Reads a fleet's file: the number of peers, their devices, what they train, and the faults.

docs/reference/fleets.md lists the keys, and testnet/fleets has examples.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fractions import Fraction
from pathlib import Path
from typing import Annotated, Any

import msgspec

from p2pfl_torrent.config import PeerConfig, coerce
from p2pfl_torrent.config.open_keys import means_unset
from p2pfl_torrent.config.plain_names import PLAIN_NAMES
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.parsing import quantities
from p2pfl_torrent.core.parsing.user_input import match_word
from p2pfl_torrent.core.terms.topology_names import BUILT_IN
from testnet import profiles, units
from testnet.plans.fleet_schema import (
    Table,
    key_error,
    known_keys,
    one_of,
    quantity,
    read_table,
    read_toml,
    read_value,
)
from testnet.plans.plan import VIRTUAL, Plan
from testnet.profiles import Profile, WorkTime
from testnet.programs import peer_files
from testnet.programs.own_methods import check_own_methods, own_methods
from testnet.programs.workload import SET_BY_TESTNET, Workload, checked_keys
from testnet.testnet_errors import DescriptionError
from testnet.virtual.node.callers import PEER_PACKAGES, is_within

BACKENDS = ("netns", "docker", "process", "ray", VIRTUAL)
SECTIONS = (
    "federate",
    "topology",
    "bittorrent",
    "chunk",
    "security",
    "storage",
    "privacy",
    "network",
)
"""Sections of the peers' configuration that may appear under ``[swarm]``."""

PACKAGE = re.compile(r"[A-Za-z0-9][\w.-]*(\[[\w,. -]+\])? *([<>=!~][\w<>=!~.,*+ -]+)?")
START_TIMEOUT = 300.0  # seconds for a program to load its data and model, and to join
STEP_TIME = 0.1  # seconds of an optimizer's step on one simulated core
MAX_PEERS = 1000  # processes on one machine; for more peers there is the simulation
MAX_ROUNDS = 1_000_000
WEEK = 7 * 86400.0  # seconds; the peers accept no longer deadline
DEADLINE = 60.0  # seconds: enough for a small model on the slowest link of the fleet `mixed`
TOLERANCE = 0.1  # by which a link's rate and round trip may differ from the plan
JOIN_LEAST, JOIN_EACH = 120.0, 6.0  # seconds to join: at least, and for each peer. They share cores

PeerCount = Annotated[int, msgspec.Meta(ge=1, le=MAX_PEERS)]
DeviceCount = Annotated[int, msgspec.Meta(ge=0, le=MAX_PEERS)]
DeviceShare = Annotated[float, quantity(quantities.SHARE, 0.0, 1.0)]
Deadline = Annotated[float, quantity(quantities.TIME, 0.1, WEEK)]


class FleetFile(msgspec.Struct, frozen=True):
    """The keys at the top of a fleet's file. Those of any type have several spellings."""

    name: str | None = None
    seed: Annotated[int, msgspec.Meta(ge=0, le=1 << 53)] = 0
    backend: Annotated[str, one_of(("", *BACKENDS))] = ""
    peers: PeerCount | None = None
    devices: Table = {}
    profiles: Table = {}
    topology: str = "mesh"
    connections: PeerCount = 3
    rounds: Annotated[int, msgspec.Meta(ge=1, le=MAX_ROUNDS)] = 3
    deadline: Any = DEADLINE
    network_simulation: bool = True
    tolerance: Annotated[float, quantity(quantities.SHARE, 0.001, 10.0)] = TOLERANCE
    congestion: str = ""
    swarm: Table = {}
    task: Table = {}
    faults: tuple[Table, ...] = ()
    packages: Any = ()
    start_timeout: Annotated[float, quantity(quantities.TIME, 1.0, WEEK)] | None = None
    step_time: WorkTime = STEP_TIME
    round_time: WorkTime = 0.0
    real_clock: Any = ()
    importance: str = ""


KEYS = FleetFile.__struct_fields__

CONFIGURED_BY = {
    "seed": "swarm.seed",
    "connections": "topology.connections",
    **{name: key for name, key in PLAIN_NAMES.items() if name in KEYS and name != "peers"},
}
"""Keys at the top of a fleet's file, with the configuration key that each sets if it is written."""

KEYS_SET_ELSEWHERE: Mapping[str, str] = {
    **{
        f"swarm.{key}": name
        for name, key in PLAIN_NAMES.items()
        if name in KEYS and name != "importance"  # which may also stand in its section
    },
    "swarm.topology.use": "topology",
    "swarm.topology.connections": "connections",
    "swarm.storage.state_dir": "",
    "swarm.storage.run_dir": "",
    "task.part": "",
    "task.parts": "",
    **{f"swarm.{key}": "" for key in SET_BY_TESTNET if key.startswith("network.")},
}
"""Configuration keys that a fleet's file sets by another key, or that differ from peer to peer."""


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
        packages: what the peers need besides this package, as arguments for pip.
        start_timeout: seconds within which a user's program must join.
        workload: what the peers run, with all keys that were given for their configuration.
        step_time: in a virtual fleet, the seconds of an optimizer's step on one core.
        round_time: likewise of a round's other training. Both are left out of ``repr``, by which
            sweeps on the other back ends find their finished runs.
        real_clock: further modules that get the real clock in a virtual fleet; not in ``repr``.
        importance: how chunks are ranked, if the file's top says so; not in ``repr``.
        wants_rehearsal_keys: whether even a virtual fleet gets the user's secret keys.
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
    deadline: float | None
    network_simulation: bool
    tolerance: float
    congestion: str
    swarm: Mapping[str, Any]
    task: Mapping[str, Any]
    faults: tuple[Mapping[str, Any], ...]
    packages: tuple[str, ...]
    start_timeout: float
    workload: Workload
    step_time: float = field(default=STEP_TIME, repr=False)
    round_time: float = field(default=0.0, repr=False)
    real_clock: tuple[str, ...] = field(default=(), repr=False)
    wants_rehearsal_keys: bool = field(default=False, repr=False)
    importance: str = field(default="", repr=False)

    @property
    def has_virtual_keys(self) -> bool:
        """Whether the peers have the keys that are the same for all users."""
        return self.backend == VIRTUAL and not self.wants_rehearsal_keys

    @property
    def known_rounds(self) -> int | None:
        """The number of rounds; None if only the program knows it."""
        if self.workload.program:
            return self.workload.given_keys(1).get(CONFIGURED_BY["rounds"])
        return peer_config(self, self.name).federate.total_round_num

    @property
    def expected_seconds(self) -> float:
        """How long the run may take, for faults that repeat."""
        return (self.deadline or DEADLINE) * self.rounds

    def device(self, number: int) -> str:
        """Return the device of a peer, whose number counts from 1."""
        for name, count in self.devices:
            if number <= count:
                return name
            number -= count
        raise IndexError(f"there are {self.peers} peers")


def is_key(name: str) -> bool:
    """Return whether a name of ``--set`` or ``--vary`` belongs to the fleet's file."""
    return name in KEYS or name.startswith(("devices.", "profiles."))


def load(path: Path, workload: Workload | None = None, /, **changes: object) -> Fleet:
    """Read a fleet's file.

    Args:
        workload: the program, files and keys of the command line.
        changes: values that replace those of the file, by dotted key; None keeps the file's. If
            ``peers`` is given, counts of devices are taken as shares.

    Raises:
        DescriptionError: the file or a change is wrong; the message names the file and the key.
    """
    data = read_toml(path)
    try:
        return from_mapping(data, path.stem, workload, **changes)
    except DescriptionError as error:
        files = [Path(file.path).name for file in workload.files] if workload else []
        raise DescriptionError(f"{' with '.join([str(path), *files[:2]])}: {error}") from error


def from_mapping(
    data: Mapping[str, Any],
    name: str = "fleet",
    workload: Workload | None = None,
    **changes: object,
) -> Fleet:
    """Create a fleet from the parsed contents of its file; see ``load``.

    Args:
        name: used if the contents have no name.
    """
    given = {key: value for key, value in changes.items() if value is not None}
    for key, value in given.items():
        data = _with_value(data, key, value)
    file = read_table(data, "", FleetFile)
    known = profiles.load(file.profiles)
    devices = _devices(file, known, scaled="peers" in given)
    peers = sum(count for _, count in devices)
    fleet = Fleet(
        name=_checked_name(name if file.name is None else file.name),
        seed=file.seed,
        backend=file.backend,
        peers=peers,
        devices=devices,
        profiles=known,
        topology=_topology(file.topology, workload),
        connections=min(file.connections, max(1, peers - 1)),
        rounds=file.rounds,
        deadline=_deadline(file.deadline),
        network_simulation=file.network_simulation,
        tolerance=file.tolerance,
        congestion=_checked_congestion(file.congestion),
        swarm=_sections(file.swarm),
        task=_own_keys(file.task, "task"),
        faults=file.faults,
        packages=checked_packages(file.packages),
        start_timeout=file.start_timeout or max(START_TIMEOUT, JOIN_EACH * peers),
        workload=workload or Workload(),
        step_time=file.step_time,
        round_time=file.round_time,
        real_clock=_real_clock(file.real_clock),
        importance=file.importance,
    )
    try:
        fleet = _with_written_keys(fleet, data.keys(), given.keys())
        _check_config(fleet)
    except ConfigError as error:
        section, _, rest = str(error).partition(".")
        is_own = re.split(r"\W", rest)[0] in fleet.swarm.get(section, {})
        raise DescriptionError(f"swarm.{error}" if is_own else str(error)) from error
    return fleet


def _deadline(given: object) -> float | None:
    return None if means_unset(given) else float(read_value(given, "deadline", Deadline))


def _real_clock(given: object) -> tuple[str, ...]:
    if isinstance(given, str):
        given = given.replace(",", " ").split()
    modules = given if isinstance(given, (list, tuple)) else [given]
    for module in modules:
        if not isinstance(module, str) or not all(map(str.isidentifier, module.split("."))):
            raise DescriptionError(
                f"real_clock has {quoted(module)}: give the names by which modules are imported, "
                'such as "sklearn" or "lab.storage".'
            )
        if is_within(module, PEER_PACKAGES):
            raise DescriptionError(
                f"real_clock has {quoted(module)}, which the peer needs on virtual time: remove it."
            )
    return tuple(sorted(set(map(str, modules))))


def checked_packages(packages: object) -> tuple[str, ...]:
    """Return names of packages, sorted; DescriptionError if one is not a name for pip."""
    listed = packages if isinstance(packages, (list, tuple)) else [packages]
    for package in listed:
        if not isinstance(package, str) or not PACKAGE.fullmatch(package):
            raise DescriptionError(
                f'packages has {quoted(package)}: give names such as "timm" or "pandas>=2".'
            )
    return tuple(sorted(set(map(str, listed))))


def swarm_config(fleet: Fleet, plan: Plan, bootstrap: str = "") -> PeerConfig:
    """Return the configuration of a run's peers. They use GPUs if the plan gives them shares."""
    # The name is part of messages, whose sizes must not change with the name of a virtual run.
    config = peer_config(fleet, plan.fleet if plan.is_virtual else plan.run, bootstrap)
    is_chosen = "task.device" in fleet.workload.given_keys(1)
    if not is_chosen and any(peer.gpu is not None for peer in plan.peers):
        return config.with_values(task__device="auto")
    return config


def peer_config(fleet: Fleet, run: str, bootstrap: str = "", number: int = 0) -> PeerConfig:
    """Return the configuration that all peers share, as far as it is known without a program.

    If it lists PeerIds, these are placeholders for those that the launcher creates. Where a
    key names a method that the program registers, it has its default. A mesh stands in for a
    registered topology.

    Args:
        run: name of the swarm.
        bootstrap: address of the bootstrap node; "" to add it later.
        number: of a peer whose site's file to add.

    Raises:
        ConfigError: some values contradict each other.
    """
    workload = fleet.workload
    given = workload.given_keys(number)
    keys = {"swarm.name": run, **_defaults(fleet), **peer_files.without_replaced(given)}
    if workload.program:
        for key in own_methods(given):
            del keys[key]
        if own_topology(fleet):  # so dense that the checks refuse nothing for lack of neighbours
            keys.update({"topology.type": "mesh", "topology.connections": fleet.peers})
    keys["federate.client_num"] = fleet.peers
    keys["network.bootstrap"] = [bootstrap] if bootstrap else []
    if peer_files.lists_members(given):
        from p2pfl_torrent.overlay.identity import Identity  # libp2p takes a second to load

        sites = {f"peer-{n + 1}": Identity.ephemeral().peer_id for n in range(fleet.peers)}
        keys.update(peer_files.member_keys(workload, sites))
    return PeerConfig.from_mapping(keys)


def own_topology(fleet: Fleet) -> str:
    """Return the name of the fleet's topology if only its program knows it; else ""."""
    return own_methods(fleet.workload.given_keys(1)).get("topology.type", "")


def _defaults(fleet: Fleet) -> dict[str, object]:
    """Return the defaults that differ from a peer's. A user's own swarm gets no time-outs."""
    if fleet.workload.program or fleet.workload.files:
        return {}
    return {
        "federate.join_timeout": max(JOIN_LEAST, JOIN_EACH * fleet.peers),
        "federate.total_round_num": fleet.rounds,
        "bittorrent.timeout": fleet.deadline,
    }


def _with_value(data: Mapping[str, Any], key: str, value: object) -> dict[str, Any]:
    """Return nested tables with another value for a dotted key."""
    first, _, rest = key.partition(".")
    inner = data.get(first, {})
    if rest and not isinstance(inner, Mapping):
        raise DescriptionError(f"{key} cannot be set, since {first} is not a table.")
    if first == "profiles" and (device := rest.partition(".")[0]) and device not in inner:
        profiles.look_up(device, profiles.load(inner), f"profiles.{device}")
        inner = {**inner, device: {"like": device}}  # keeps the rest of a built-in device
    return {**data, first: _with_value(inner, rest, value) if rest else value}


def _with_written_keys(fleet: Fleet, written: Collection[str], changed: Collection[str]) -> Fleet:
    """Add to the workload the configuration keys that the fleet's file and its changes set."""

    def configured(names: Collection[str]) -> dict[str, Any]:
        return {key: getattr(fleet, name) for name, key in CONFIGURED_BY.items() if name in names}

    workload = replace(
        fleet.workload,
        fleet_keys={**checked_keys({**fleet.swarm, "task": fleet.task}), **configured(written)},
        settings={**configured(changed), **fleet.workload.settings},
    )
    return replace(fleet, workload=workload)


def _check_config(fleet: Fleet) -> None:
    """Raise ConfigError if a peer would reject its configuration."""
    from p2pfl_torrent.cli.training_task import configured_recipe

    sites = len(fleet.workload.site_files)
    if sites not in (0, fleet.peers):
        raise ConfigError(
            f"there are files for {sites} sites, but the fleet has {fleet.peers} peers: give one "
            f"for each peer, or add --peers {sites}."
        )
    for number in range(sites + 1):
        config = peer_config(fleet, fleet.name, number=number)
        if fleet.workload.program:
            check_own_methods(fleet.workload.program, fleet.workload.given_keys(number))
        else:
            configured_recipe(config.task)


def _devices(
    file: FleetFile, known: Mapping[str, Profile], *, scaled: bool
) -> tuple[tuple[str, int], ...]:
    raw = {
        name: coerce(value, int) if isinstance(value, str) else value
        for name, value in file.devices.items()
    }
    peers = file.peers
    if not raw:
        raise key_error(
            "devices",
            'is missing: add [devices], and below it for example smartphone_high = 2 or "20 %"',
        )
    for name in raw:
        profiles.look_up(name, known, f"devices.{name}")
    if all(isinstance(value, int) and not isinstance(value, bool) for value in raw.values()):
        numbers = [read_value(raw[name], f"devices.{name}", DeviceCount) for name in raw]
        if not 1 <= sum(numbers) <= MAX_PEERS:
            raise key_error("devices", f"must be from 1 to {MAX_PEERS} peers in total")
        if peers is not None and peers != sum(numbers):
            if not scaled:
                raise key_error(
                    "devices",
                    f"add up to {sum(numbers)}, but peers is {peers}: leave peers out, or give "
                    'shares such as "20 %"',
                )
            numbers = list(apportion_peers(numbers, peers))
    else:
        parts = [read_value(raw[name], f"devices.{name}", DeviceShare) for name in raw]
        if abs(sum(parts) - 1) > 1e-3:  # allows for rounded thirds
            raise key_error(
                "devices",
                f"add up to {units.percent(round(sum(parts), 4))}: shares must make 100 %",
            )
        if peers is None:
            raise key_error("peers", "is missing: [devices] has shares, but of how many peers?")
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


def _checked_name(name: str) -> str:
    from testnet.runs.run_directory import NAME

    if NAME.fullmatch(name) is None:
        raise key_error(
            "name",
            f"is {quoted(name)}: take up to 40 letters, digits, '-' and '_', and begin with a "
            "letter or digit",
        )
    return name


def _topology(given: str, workload: Workload | None) -> str:
    if workload is None or not workload.program:
        return str(read_value(given, "topology", Annotated[str, one_of(BUILT_IN)]))
    return match_word(given, BUILT_IN)  # the program may register others


def _checked_congestion(value: str) -> str:
    if value and not value.replace("_", "").replace("-", "").isalnum():
        raise key_error("congestion", f"must be a name such as 'cubic', not {quoted(value)}")
    return value


def _sections(swarm: Table) -> Mapping[str, Any]:
    return {
        name: _own_keys(read_value(section, f"swarm.{name}", Table), f"swarm.{name}")
        for name, section in known_keys(swarm, "swarm", SECTIONS).items()
    }


def _own_keys(values: Mapping[str, Any], path: str) -> Mapping[str, Any]:
    for key in values:
        name = f"{path}.{key}"
        if name in KEYS_SET_ELSEWHERE:
            own = KEYS_SET_ELSEWHERE[name]
            hint = f"set {own} at the top of the file" if own else "it differs from peer to peer"
            raise DescriptionError(f"{name} cannot be set in a fleet's file: {hint}.")
    return values
