"""Keys that follow other settings or the pace of a run, unless the user has given a value.

A configuration remembers which of them were given. So a value that equals the default is kept, and
a copy with other settings gets new values for the rest.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from operator import attrgetter
from typing import Any

from p2pfl_torrent.config.config_schema import ChunkSection
from p2pfl_torrent.config.sections import Origin, Sections
from p2pfl_torrent.core.exchange.waiting import Patience
from p2pfl_torrent.core.model.aggregators import defaults_of
from p2pfl_torrent.core.parsing.user_input import is_sequence
from p2pfl_torrent.core.run_length import UNLIMITED
from p2pfl_torrent.core.terms.genesis import TIMING_DEFAULTS, Timing

MODE, AUTO = "federate.mode", "auto"
DEADLINE = "bittorrent.timeout"
DIRECTION = "federate.greater_is_better"
TIMING_KEYS: dict[Timing, str] = {
    "train_timeout": "federate.train_timeout",
    "exchange_timeout": DEADLINE,
    "quorum": "federate.quorum",
}
PACE_KEYS = (*TIMING_KEYS.values(), "federate.wait_timeout", "federate.absence_timeout")
UNSET = "_unset"  # in the section federate of ``to_mapping``: the PACE_KEYS that were not given
FROZEN = "chunk.frozen"
JOIN_TIMEOUT = "federate.join_timeout"
NORM_KEY = "chunk.norm_policy"
ROUNDS = "federate.total_round_num"
SECURE_ABSENT = "federate.secure_absent"
START_WEIGHTS = "federate.start_weights"
KEPT_KEYS = (FROZEN, NORM_KEY, SECURE_ABSENT, START_WEIGHTS)
"""The keys whose defaults a state directory records, so that its run keeps them."""
OPEN_KEYS = (
    DIRECTION,
    "federate.server_lr", "federate.server_beta1", "topology.type", "chunk.compression",
    JOIN_TIMEOUT, ROUNDS, *KEPT_KEYS, *PACE_KEYS,
)  # fmt: skip

Settings = Mapping[str, Any]
"""Values by the dotted name of their key."""


def given_in(data: Mapping[str, Any]) -> Origin:
    """Return the origin of a configuration that is read from nested dictionaries."""
    parts = (key.split(".") for key in OPEN_KEYS)
    values = {f"{name}.{key}": data[name][key] for name, key in parts if key in data.get(name, ())}
    unset = {path for path, value in values.items() if value is None}
    if values.get(FROZEN) == AUTO:  # which stands for one of its other values
        unset.add(FROZEN)
    return Origin(
        given=frozenset(values.keys() - unset),
        removed=frozenset(unset.intersection(PACE_KEYS)),
    )


def unset_word(path: str) -> str:
    """Return the value that stands for one of ``PACE_KEYS`` when it is not set."""
    return "none" if path == DEADLINE else "automatic"


def means_unset(value: object) -> bool:
    """Whether a value unsets one of ``PACE_KEYS``."""
    if isinstance(value, str):
        return value.strip().lower() in ("none", "automatic")
    return value is None


def advise_on_key(path: str) -> str:
    """Return what to add to the error for a key's wrong value, before the final point."""
    return f". For a run without a last round, write {UNLIMITED}" if path == ROUNDS else ""


def without_removed(data: Mapping[str, Any]) -> dict[str, Any]:
    """Return a result of ``check_keys`` without the keys that it unsets."""
    return {
        name: {
            key: value
            for key, value in keys.items()
            if value is not None or f"{name}.{key}" not in PACE_KEYS
        }
        for name, keys in data.items()
    }


def is_given(config: Sections, path: str) -> bool:
    """Whether the user has set ``ROUNDS`` or one of ``PACE_KEYS``, if only to its default."""
    return path in config._origin.given or attrgetter(path)(config) != attrgetter(path)(Sections())


def patience_of(config: Sections) -> Patience:
    """Return how long a peer waits for other members."""
    is_set = is_given(config, "federate.absence_timeout")
    return Patience(
        edges=config.topology.timeout,
        members=config.federate.wait_timeout,
        linger=config.bittorrent.linger,
        is_members_set=is_given(config, "federate.wait_timeout"),
        away=config.federate.absence_timeout if is_set else None,
    )


def timings_set_to_defaults(config: Sections) -> tuple[Timing, ...]:
    """Return ``RoundTerms.written``."""
    given = [term for term, path in TIMING_KEYS.items() if is_given(config, path)]
    if "exchange_timeout" in given and "quorum" in given:
        given.remove("quorum")  # it applies in any case
    return tuple(
        term for term in given if attrgetter(TIMING_KEYS[term])(config) == TIMING_DEFAULTS[term]
    )


def with_unset(config: Sections, data: dict[str, Any]) -> dict[str, Any]:
    """Return nested dictionaries with all ``PACE_KEYS``, and a list of the unset ones."""
    for path in PACE_KEYS:
        name, key = path.split(".")
        data[name][key] = attrgetter(path)(config)
        if not is_given(config, path):
            data["federate"].setdefault(UNSET, []).append(path)
    return data


def without_unset(data: object) -> object:
    """Undo ``with_unset`` in a copy. A listed key stays if its value was changed since."""
    if not (isinstance(data, Mapping) and isinstance(data.get("federate"), Mapping)):
        return data
    if not is_sequence(unset := data["federate"].get(UNSET)):
        return data
    copy = {name: dict(keys) if isinstance(keys, Mapping) else keys for name, keys in data.items()}
    del copy["federate"][UNSET]
    for path in filter(unset.__contains__, PACE_KEYS):
        name, key = path.split(".")
        if isinstance(copy.get(name), dict) and copy[name].get(key) == attrgetter(path)(Sections()):
            del copy[name][key]
    return copy


def is_auto(config: Sections) -> bool:
    """Whether the configuration's mode is the choice of ``federate.mode: auto``."""
    return (MODE, config.federate.mode) in config._origin.filled


def as_given(
    config: Sections, data: dict[str, Any], paths: Iterable[str] = OPEN_KEYS
) -> dict[str, Any]:
    """Undo in the nested dictionaries of a configuration what was filled in, and return them."""
    if config._origin.filled and is_auto(config):
        data["federate"]["mode"] = AUTO
    origin, defaults = config._origin, type(config)()
    for path in set(paths) - origin.given:
        name, key = path.split(".")
        unset = dict(origin.filled).get(path, attrgetter(path)(defaults))
        section = data[name]
        value = section.get(key) if isinstance(section, dict) else None
        if type(value) is type(unset) and value == unset:
            del section[key]
    return data


def with_settings[Config: Sections](config: Config, settings: Settings) -> Config:
    """Return a copy with other values, which are not checked."""
    for path, value in settings.items():
        name, key = path.split(".")
        config = replace(config, **{name: replace(getattr(config, name), **{key: value})})
    return config


def proposes_rounds(config: Sections) -> bool:
    """Whether the number of rounds is only this site's proposal, and yields to the swarm's."""
    return ROUNDS in dict(config._origin.filled)


def as_proposal[Config: Sections](config: Config) -> Config:
    """Return a copy for which ``proposes_rounds`` is true."""
    filled = (*config._origin.filled, (ROUNDS, config.federate.total_round_num))
    return replace(config, _origin=replace(config._origin, filled=filled))


def with_rounds[Config: Sections](config: Config, rounds: int) -> Config:
    """Return a copy with the number of rounds that its swarm has settled on."""
    return with_settings(config, {ROUNDS: rounds})


def fill[Config: Sections](config: Config, settings: Settings) -> Config:
    """Return a copy with these values for the open keys that were not given."""
    origin = config._origin
    new = {path: value for path, value in settings.items() if path not in origin.given}
    filled = tuple({**dict(origin.filled), **new}.items())
    return replace(with_settings(config, new), _origin=replace(origin, filled=filled))


def defaults_in_use(config: Sections) -> Settings:
    """Return the values that a new run records: those of ``KEPT_KEYS`` that were not set."""
    return {key: attrgetter(key)(config) for key in KEPT_KEYS if key not in config._origin.given}


def dependent_defaults(config: Sections) -> Settings:
    """Return the defaults that follow from other keys, except those that ``auto`` chooses."""
    defaults = dict(aggregator_defaults(config.federate.aggregator))
    if config.chunk.frozen == AUTO:
        defaults[FROZEN] = "compare" if config.chunk.include == ChunkSection().include else "send"
    if config.federate.secure_sums:
        defaults[START_WEIGHTS] = "same"
        if not config.privacy.noise_multiplier:
            defaults[SECURE_ABSENT] = 0
    return defaults


def aggregator_defaults(name: str) -> Settings:
    """Return the keys for which an aggregator has defaults of its own."""
    return {f"federate.{term}": value for term, value in defaults_of(name).items()}
