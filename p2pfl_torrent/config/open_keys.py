"""Keys that get a value from other settings, unless the user has given one.

A configuration remembers which of them were given. So a value that equals the default is kept, and
a copy with other settings gets new values for the rest.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from operator import attrgetter
from typing import Any

from p2pfl_torrent.config.sections import Config, Origin, Sections
from p2pfl_torrent.core.model.aggregators import defaults_of

MODE, AUTO = "federate.mode", "auto"
OPEN_KEYS = (
    "federate.server_lr", "federate.server_beta1", "topology.type", "chunk.compression",
    "chunk.frozen",
)  # fmt: skip

Settings = Mapping[str, Any]
"""Values by the dotted name of their key."""


def given_in(data: Mapping[str, Any]) -> Origin:
    """Return the origin of a configuration that is read from nested dictionaries."""
    parts = (key.split(".") for key in OPEN_KEYS)
    given = (f"{name}.{key}" for name, key in parts if data.get(name, {}).get(key, AUTO) != AUTO)
    return Origin(frozenset(given))


def is_auto(config: Sections) -> bool:
    """Whether the configuration's mode is the choice of ``federate.mode: auto``."""
    return (MODE, config.federate.mode) in config._origin.filled


def as_given(config: Sections, data: dict[str, Any]) -> dict[str, Any]:
    """Undo in the nested dictionaries of a configuration what was filled in, and return them."""
    if config._origin.filled and is_auto(config):
        data["federate"]["mode"] = AUTO
    origin, defaults = config._origin, type(config)()
    for path in set(OPEN_KEYS) - origin.given:
        name, key = path.split(".")
        unset = dict(origin.filled).get(path, attrgetter(path)(defaults))
        section = data[name]
        value = section.get(key) if isinstance(section, dict) else None
        if type(value) is type(unset) and value == unset:
            del section[key]
    return data


def with_settings(config: Config, settings: Settings) -> Config:
    """Return a copy with other values, which are not checked."""
    for path, value in settings.items():
        name, key = path.split(".")
        config = replace(config, **{name: replace(getattr(config, name), **{key: value})})
    return config


def fill(config: Config, settings: Settings) -> Config:
    """Return a copy with these values for the open keys that were not given."""
    origin = config._origin
    new = {path: value for path, value in settings.items() if path not in origin.given}
    filled = tuple({**dict(origin.filled), **new}.items())
    return replace(with_settings(config, new), _origin=replace(origin, filled=filled))


def aggregator_defaults(name: str) -> Settings:
    """Return the keys for which an aggregator has defaults of its own."""
    return {f"federate.{term}": value for term, value in defaults_of(name).items()}
