"""``PeerConfig``: the validated configuration of a peer."""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple, cast

import msgspec
import yaml

from p2pfl_torrent.config.auto_mode import choose
from p2pfl_torrent.config.combination_checks import check_config
from p2pfl_torrent.config.key_validation import check_keys, flatten, merge_keys, readable_error
from p2pfl_torrent.config.metric_settings import metric_warnings, with_usual_direction
from p2pfl_torrent.config.open_keys import (
    AUTO,
    DEADLINE,
    JOIN_TIMEOUT,
    KEPT_KEYS,
    MODE,
    OPEN_KEYS,
    PACE_KEYS,
    ROUNDS,
    as_given,
    as_proposal,
    dependent_defaults,
    fill,
    given_in,
    is_auto,
    is_given,
    proposes_rounds,
    with_settings,
    with_unset,
    without_removed,
    without_unset,
)
from p2pfl_torrent.config.plain_names import PLAIN_NAMES, places_of, plain_entries
from p2pfl_torrent.config.privacy_settings import privacy_warnings
from p2pfl_torrent.config.sections import Origin, Sections
from p2pfl_torrent.config.site_settings import missing_members, name_arguments
from p2pfl_torrent.config.stages import (
    unread_keys,
    yielded_corrections,
)
from p2pfl_torrent.config.yaml_file import read_yaml
from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.membership.overlay_topology import (
    first_disconnected_round,
    first_misordered_nodes,
)
from p2pfl_torrent.core.membership.registered_topologies import is_registered
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.run_length import UNLIMITED, is_unlimited

OVERRIDES_VARIABLE = "P2PFL_TORRENT_OVERRIDES"
"""Names a YAML file whose keys replace those of every configuration; ``p2pfl-torrent run`` sets it
for each copy of a program."""

DEFAULTS_VARIABLE = "P2PFL_TORRENT_DEFAULTS"
"""Names a YAML file whose keys apply where a configuration lacks them; the testnet sets it."""

SMALL_OUTER_RATE = 0.1  # with less, even a momentum of 0.9 moves a model less than averaging does


@dataclass(frozen=True, slots=True)
class PeerConfig(Sections):
    """The configuration of a peer, built in code or loaded from YAML.

    With ``federate.mode: auto``, its attributes have the chosen values once it is loaded or
    ``checked``.
    """

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, PeerConfig):
            return NotImplemented
        ours = _resolved(self)
        theirs = _resolved(other)
        return Sections.__eq__(ours, theirs) is True and _left_open(ours) == _left_open(theirs)

    @property
    def address(self) -> list[str]:
        """The addresses of peers that know the swarm: ``network.bootstrap``."""
        return self.network.bootstrap

    @property
    def listen(self) -> list[str]:
        """The addresses to listen on: ``network.listen``."""
        return self.network.listen

    @property
    def peers(self) -> int:
        """The number of members that round 1 waits for: ``federate.client_num``."""
        return self.federate.client_num

    @property
    def rounds(self) -> int:
        """The number of rounds: ``federate.total_round_num``; 2**31 for ``unlimited``."""
        return self.federate.total_round_num

    @property
    def importance(self) -> str:
        """How chunks are ranked: ``chunk.importance_method``."""
        return self.chunk.importance_method

    @property
    def state_dir(self) -> str:
        """The state directory, or "" for a temporary one: ``storage.state_dir``."""
        return self.storage.state_dir

    @property
    def deadline(self) -> float | None:
        """The seconds that a round's exchange may take; None if rounds have no such deadline."""
        return self.bittorrent.timeout if is_given(self, DEADLINE) else None

    @classmethod
    def load(cls, path: str | Path, *others: str | Path) -> PeerConfig:
        """Load YAML files; each key in a later file replaces that of an earlier one.

        Raises:
            ConfigError: a file cannot be read or is not valid; the text names the file and key.
        """
        return combine_sources(path, *others)

    @classmethod
    def from_mapping(cls, data: object) -> PeerConfig:
        """Build it from dictionaries, with plain names, nested keys, or dotted ones.

        Raises:
            ConfigError: the text names the wrong key.
        """
        return _build(cls, check_keys(cls, data), _plain_names_in(data))

    def with_values(self, **values: object) -> PeerConfig:
        """Return a copy with other values, by plain names or as ``section__key``.

        Raises:
            ConfigError: as ``from_mapping``.
        """
        return combine_sources(self, dotted(values))

    def checked(self) -> PeerConfig:
        """Return a validated copy, with each value converted to the type of its key.

        Needed for a configuration built from its sections, which are not checked.

        Raises:
            ConfigError: as ``from_mapping``.
        """
        return combine_sources(self)

    def to_mapping(self) -> dict[str, Any]:
        """Return nested dictionaries, which ``from_mapping`` reads.

        They lack keys that are not set and follow others, such as those that ``auto`` has chosen.
        ``federate._unset`` lists the time-outs that were not set, and so are no deadlines.
        """
        data = cast("dict[str, Any]", msgspec.to_builtins(self, str_keys=False))
        data.pop("_origin", None)
        is_open = is_auto(self) or self.federate.mode == AUTO
        paths = OPEN_KEYS if is_open else (JOIN_TIMEOUT, ROUNDS, *KEPT_KEYS)
        return with_unset(self, as_given(self, data, paths))

    def to_yaml(self) -> str:
        """Return YAML text, which ``load`` reads."""
        data = self.to_mapping()
        if is_unlimited(self.rounds):
            data["federate"]["total_round_num"] = UNLIMITED
        return yaml.safe_dump(without_unset(data), sort_keys=False)

    def validated(self) -> PeerConfig:
        """Return this configuration if it is valid, else raise ConfigError.

        Checks the bounds of each value and which settings can be combined.
        """
        if self.federate.mode == AUTO:  # built from its sections
            return self.checked()
        check_config(self)
        return self


ConfigSource = PeerConfig | str | os.PathLike[str] | Mapping[str, Any]
"""A configuration, the path of a YAML file, or a dictionary with nested or dotted keys."""

ConfigSources = ConfigSource | Sequence[ConfigSource]
"""One source, or a list in which the keys of later sources replace those of earlier ones."""


def _resolved(config: PeerConfig) -> PeerConfig:
    """Return a configuration that was built from its sections with the values for ``auto``."""
    if AUTO in (config.federate.mode, config.chunk.frozen):
        with suppress(ConfigError):
            return config.checked()
    return config


def _left_open(config: PeerConfig) -> set[str]:
    """Return the keys whose values a peer does not take as fixed."""
    unset = {path for path in PACE_KEYS if not is_given(config, path)}
    return unset | {MODE} if is_auto(config) else unset


def _plain_names_in(data: object) -> dict[str, str]:
    """Return the keys that a file or dictionary sets by a plain name, each with that name."""
    return {PLAIN_NAMES[name]: f"`{name}`" for name in plain_entries(data)}


def _build(kind: type[PeerConfig], keys: dict[str, Any], names: Mapping[str, str]) -> PeerConfig:
    """Return the validated configuration for a result of ``check_keys``.

    Args:
        names: what messages call the keys that the user knows by another name.
    """
    keys = merge_keys(kind, keys_from_environment(DEFAULTS_VARIABLE), keys)
    keys = _with_overrides(keys, keys_from_environment(OVERRIDES_VARIABLE))
    origin = replace(given_in(keys), arguments=tuple(names.items()))
    try:
        config = replace(_convert(kind, keys), _origin=origin)
        if "client_num" not in keys.get("federate", {}):
            config = with_settings(config, {"federate.client_num": _default_client_num(config)})
        config = fill(config, dependent_defaults(config))
        config = with_usual_direction(config)
        return choose(config) if config.federate.mode == AUTO else config.validated()
    except ConfigError as error:
        error.args = (name_arguments(str(error), names.items()),)
        raise


def _default_client_num(config: PeerConfig) -> int:
    """Return the number of members that a custom graph names, if that is more than the default."""
    topology = config.topology
    if topology.type != "custom" or not topology.use or topology.members:
        return config.federate.client_num
    named = set(topology.custom_graph).union(*topology.custom_graph.values())
    return max(config.federate.client_num, len(named))


def keys_from_environment(variable: str) -> dict[str, Any]:
    """Return the keys in the file that an environment variable names; none if it is not set."""
    file = os.environ.get(variable)
    return check_keys(PeerConfig, read_yaml(Path(file))) if file else {}


def _with_overrides(keys: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys with the overrides, whose ``topology.members`` apply only to a user's graph.

    A launcher always lists its copies there, since it cannot know which topology a program sets.
    """
    merged = merge_keys(PeerConfig, keys, overrides)
    topology = merged.get("topology", {})
    kind = str(topology.get("type"))
    if "members" in overrides.get("topology", {}) and kind != "custom" and not is_registered(kind):
        merged["topology"] = {**topology, "members": []}
    return merged


def dotted(values: Mapping[str, object]) -> dict[str, object]:
    """Return keyword arguments such as ``federate__mode`` by the dotted names of their keys."""
    return {name.replace("__", "."): value for name, value in values.items()}


class MergedSources(NamedTuple):
    """The keys of some sources and the files among these; the rest is as in ``Origin``.

    Attributes:
        is_proposal: as ``proposes_rounds``.
    """

    keys: dict[str, Any]
    files: list[Path]
    state_beside_file: str
    arguments: dict[str, str]
    is_proposal: bool


def merge_sources(*sources: ConfigSource) -> MergedSources:
    """Merge sources as ``combine_sources`` does, but add no defaults."""
    merged: dict[str, Any] = {}
    files: list[Path] = []
    names: dict[str, str] = {}
    beside = ""
    is_proposal = False
    for source in sources:
        if isinstance(source, PeerConfig):
            keys, origin = _read_config(source), source._origin
        elif isinstance(source, Mapping):
            keys, origin = check_keys(PeerConfig, source), _origin_of(source)
        elif isinstance(source, (str, os.PathLike)):
            files.append(Path(os.path.expanduser(source)))
            keys, origin = _read_file(files[-1])
            _check_same_run(merged.get("swarm", {}), keys.get("swarm", {}), files)
        else:
            raise ConfigError(
                f"The configuration is {quoted(source)}: give a PeerConfig, the path of a YAML "
                "file, or a dictionary."
            )
        merged = merge_keys(PeerConfig, merged, keys)
        replaced = flatten(PeerConfig, keys)
        names = {key: name for key, name in names.items() if key not in replaced}
        names.update(origin.arguments)
        if "storage.state_dir" in replaced:
            beside = origin.state_beside_file
        if ROUNDS in replaced:
            is_proposal = isinstance(source, PeerConfig) and proposes_rounds(source)
    return MergedSources(merged, files, beside, names, is_proposal)


def combine_sources(*sources: ConfigSource) -> PeerConfig:
    """Return the configuration in which each key of a later source replaces an earlier one.

    Raises:
        ConfigError: the text names the wrong key, and its file if there is one.
    """
    merged = merge_sources(*sources)
    try:
        config = _build(PeerConfig, merged.keys, merged.arguments)
    except ConfigError as error:
        if not merged.files:
            raise
        raise ConfigError(f"{' with '.join(map(str, merged.files))}: {error}") from error
    if merged.is_proposal:
        config = as_proposal(config)
    origin = config._origin
    # OVERRIDES_VARIABLE may have replaced the directory.
    if config.storage.state_dir == merged.keys.get("storage", {}).get("state_dir"):
        origin = replace(origin, state_beside_file=merged.state_beside_file)
    return replace(config, _origin=origin)


def _check_same_run(before: Mapping[str, Any], new: Mapping[str, Any], files: list[Path]) -> None:
    """Refuse a site's file with that of another run or site, given their sections ``swarm``."""
    sites = before.get("site"), new.get("site")
    if len(files) > 1 and all(sites) and sites[0] != sites[1]:
        raise ConfigError(
            f"{files[-1]} is for {sites[1]}, but an earlier file is for {sites[0]}: after the "
            "swarm's file, give only this site's own file."
        )
    names = before.get("name"), new.get("name")
    if len(files) > 1 and all(names) and names[0] != names[1] and "site" in {**before, **new}:
        raise ConfigError(
            f"swarm.name is {names[0]!r} in {files[-2]} and {names[1]!r} in {files[-1]}: give the "
            "two files of one run."
        )


def _origin_of(data: object) -> Origin:
    """Return the origin of a file or dictionary."""
    return Origin(arguments=tuple(_plain_names_in(data).items()))


def _read_config(config: PeerConfig) -> dict[str, Any]:
    """Return the keys of a configuration, without those that it has left open."""
    data = asdict(config)
    del data["_origin"]
    data = as_given(config, data)
    removed = {path: None for path in config._origin.removed if not is_given(config, path)}
    return check_keys(PeerConfig, data | removed)


def _read_file(file: Path) -> tuple[dict[str, Any], Origin]:
    """Return the keys in a file, and how it has written them."""
    data = read_yaml(file, "give the path of a YAML file, or let `p2pfl-torrent init` write one.")
    origin = _origin_of(data)
    try:
        keys = check_keys(PeerConfig, data)
    except ConfigError as error:
        raise ConfigError(f"{file}: {error}") from error
    try:
        state = _convert(PeerConfig, keys).storage.state_dir
    except ConfigError as error:
        raise ConfigError(f"{file}: {name_arguments(str(error), origin.arguments)}") from error
    if not state:
        return keys, origin
    holder, name = places_of(data, "storage.state_dir")[0]
    is_relative = state == os.path.join(os.getcwd(), holder[name])
    beside = os.path.abspath(file.parent / holder[name])
    if is_relative and beside != os.path.abspath(state):
        origin = replace(origin, state_beside_file=beside)
    return keys, origin


def _convert(kind: type[PeerConfig], keys: Mapping[str, Any]) -> PeerConfig:
    """Check the types in a result of ``check_keys``; the configuration is not validated."""
    try:
        return msgspec.convert(without_removed(keys), prepared(kind))
    except msgspec.ValidationError as error:
        raise ConfigError(readable_error(kind, str(error), keys)) from error


def config_warnings(config: PeerConfig) -> Iterator[str]:
    """Yield a warning for each setting that does less than a user may expect."""
    yield from unread_keys(config, make_aggregator(config.federate.aggregator))
    yield from yielded_corrections(config)
    yield from learning_warnings(config)
    yield from metric_warnings(config)
    yield from privacy_warnings(config)
    yield from _graph_warnings(config)
    if problem := missing_members(config):  # round 1 still begins after federate.join_timeout
        yield problem


def _graph_warnings(config: PeerConfig) -> Iterator[str]:
    federate = config.federate
    terms = config.topology_terms()
    round = first_disconnected_round(
        terms, config.swarm.seed, federate.client_num, federate.total_round_num
    )
    if round:
        yield (
            f"The graph of topology {config.topology.type!r} is not connected in round {round} "
            f"with {federate.client_num} members (federate.client_num), so the peers add links "
            "between its parts. To decide on all links yourself, return connected graphs."
        )
    if nodes := first_misordered_nodes(terms, config.swarm.seed, federate.client_num):
        yield (
            f"The nodes of topology {config.topology.type!r} are text, so {nodes[0]!r} comes "
            f"before {nodes[1]!r} among the members. To order them by number in a new swarm, make "
            "them integers, for example with nodetype=int in networkx.read_edgelist."
        )


def learning_warnings(config: PeerConfig) -> Iterator[str]:
    """Yield a sentence for each setting with which a model can learn more slowly than by averaging.

    docs/results has the measurements ("Every setting, on two models").
    """
    chunk, federate = config.chunk, config.federate
    if chunk.compression == "topk" and chunk.topk_share < 1:
        yield (
            f"chunk.compression: topk sends {chunk.topk_share:.0%} of an update's changes in each "
            "round, so a model that still changes much can fall behind plain averaging. Raise "
            "chunk.topk_share, or choose int8 with chunk.delta."
        )
    optimizer = make_aggregator(federate.aggregator).optimizer
    if optimizer is not None and (optimizer.is_adaptive or federate.server_lr < SMALL_OUTER_RATE):
        yield (
            f"federate.aggregator: {federate.aggregator} makes small steps with "
            f"federate.server_lr: {federate.server_lr:g}, so a model can fall behind plain "
            "averaging. Tune federate.server_lr, and compare with fedavg."
        )
    if federate.aggregator == "krum":
        yield (
            "federate.aggregator: krum uses only one member's update in each round, so a model can "
            "fall behind plain averaging. Choose multi_krum unless updates cannot be averaged."
        )
