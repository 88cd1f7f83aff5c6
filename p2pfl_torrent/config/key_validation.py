"""Checks the keys and types of a configuration read from YAML, and words the errors."""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from typing import Any, cast, get_args

from p2pfl_torrent.config.config_schema import iterate_keys, key_types
from p2pfl_torrent.config.open_keys import without_unset
from p2pfl_torrent.config.value_conversion import coerce
from p2pfl_torrent.core.errors import ConfigError, quoted, shorten
from p2pfl_torrent.core.quantities import QuantityKind, parse_quantity
from p2pfl_torrent.core.user_input import parse_int

_WITH_UNIT = re.compile(r"\s*[0-9.]+\s*[A-Za-zµμ%/]+\s*")

_GROUPED_DIGITS = re.compile(r"\s*[1-9]\d{0,2}(\.\d{3})+\s*")

_OTHER_NAMES = {
    "federate.total_round_num": "rounds num_rounds n_rounds total_rounds num_server_rounds",
    "federate.client_num": "clients num_clients n_clients peers num_peers num_supernodes num_sites",
    "federate.min_members": "min_clients min_available_clients min_fit_clients min_peers",
    "federate.sample": "fraction_fit fraction_train sample_client_num clients_per_round",
    "federate.aggregator": "strategy aggregation algorithm",
    "federate.secure_sums": "secure_aggregation secagg secure",
    "bittorrent.timeout": "timeout deadline round_timeout exchange_timeout",
    "chunk.compression": "codec quantization quantize compress",
    "network.listen": "port listen_port host ip bind interface",
    "network.bootstrap": "address addresses server server_address initial_peers seeds connect",
    "network.announce": "public_ip public_address external_address external_ip advertise",
    "network.uplink": "bandwidth upload_rate",
    "security.allow": "allowlist whitelist allowed allowed_peers",
    "security.invitation": "invite token password",
    "privacy.max_epsilon": "epsilon target_epsilon budget",
    "privacy.noise_multiplier": "noise sigma",
    "privacy.clip_norm": "max_grad_norm clipping_norm",
    "storage.state_dir": "checkpoint_dir checkpoints save_dir",
    "storage.run_dir": "log_dir logdir logs output_dir",
    "task.epochs": "local_epochs",
    "task.lr": "learning_rate",
}
"""What fleets' files and other libraries call a key."""

_EXPLAINED = {
    "network.listen": ", as in /ip4/0.0.0.0/tcp/4001",
    "bittorrent.timeout": " (a round's exchange), federate.train_timeout (its training) or "
    "federate.join_timeout (the wait before round 1)",
}
"""What follows a suggested key whose name alone would leave a question."""


def check_keys(root: type[Any], data: object) -> dict[str, Any]:
    """Check all keys, and return the data with each value converted to the type of its key.

    Keys may be nested, or dotted as in ``federate.mode``; in the result all are nested.

    Raises:
        ConfigError: a key is unknown; the text suggests the most similar one.
    """
    return _check_section(root, root, without_unset(data), "")


def _check_section(root: type[Any], kind: type[Any], data: object, prefix: str) -> dict[str, Any]:
    if data is None:
        return {}  # an empty file, or a section in which all keys are comments
    if not isinstance(data, Mapping):
        where = prefix.rstrip(".") or "the file"
        raise ConfigError(f"{where} must hold keys with values, as in 'key: value'.")
    hints = key_types(kind)
    metadata = {item.name: item.metadata for item in fields(kind)}
    result: dict[str, Any] = {}
    for written, value in data.items():
        name, _, inner = str(written).partition(".")
        path = f"{prefix}{name}"
        if inner and not is_dataclass(hints.get(name)):
            raise ConfigError(_unknown_key(root, f"{prefix}{written}"))
        if name not in hints or name.startswith("_"):
            raise ConfigError(_unknown_key(root, path))
        if is_dataclass(hints[name]):
            section = cast("type[Any]", hints[name])
            value = _check_section(root, section, {inner: value} if inner else value, f"{path}.")
            if twice := flatten(section, value).keys() & flatten(section, result.get(name, {})):
                raise ConfigError(f"{path}.{min(twice)} is there twice: remove one.")
            result[name] = merge_keys(section, result.get(name, {}), value)
        else:
            result[name] = _converted(path, value, hints[name], metadata[name])
    return result


def flatten(kind: type[Any], data: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of a result of ``check_keys`` by the dotted names of their keys."""
    hints, found = key_types(kind), {}
    for name, value in data.items():
        if is_dataclass(hints[name]):
            inner = flatten(cast("type[Any]", hints[name]), value)
            found.update({f"{name}.{key}": each for key, each in inner.items()})
        else:
            found[name] = value
    return found


def _converted(path: str, value: object, hint: Any, metadata: Mapping[str, Any]) -> object:
    if hint is int and isinstance(value, str) and _GROUPED_DIGITS.fullmatch(value):
        digits = value.strip().replace(".", "")
        raise ConfigError(
            f"{path} is {value.strip()}: did you mean {digits}? Write it without a point."
        )
    value = coerce(_without_unit(path, value, metadata["unit"]), hint)
    if (normalize := metadata["normalize"]) is None:
        return value

    def normal(each: object) -> Any:
        try:
            return normalize(each) if isinstance(each, str) else each
        except ValueError as error:
            raise ConfigError(f"{path} {error}.") from None

    if isinstance(value, dict):
        return {key: normal(each) for key, each in value.items()}
    if not isinstance(value, list):
        return normal(value)
    entries = [normal(each) if isinstance(each, str) else [each] for each in value]
    return [entry for several in entries for entry in several]


def _without_unit(path: str, value: object, kind: QuantityKind | None) -> object:
    """Convert a value such as ``10 min`` to a number, and return any other value unchanged."""
    if kind is None or not isinstance(value, str) or parse_int(value) is not None:
        return value
    if not _WITH_UNIT.fullmatch(value):
        return value
    try:
        return parse_quantity(value, kind)
    except ValueError as error:
        raise ConfigError(f"{path} {error}.") from None


def merge_keys(
    kind: type[Any], first: Mapping[str, Any], second: Mapping[str, Any]
) -> dict[str, Any]:
    """Merge two sections; where both have a key, the value of ``second`` is used."""
    hints = key_types(kind)
    merged = {**first, **second}
    for name in first.keys() & second.keys():
        if is_dataclass(hints[name]):
            inner = cast("type[Any]", hints[name])
            merged[name] = merge_keys(inner, first[name], second[name])
    return merged


def _unknown_key(root: type[Any], path: str) -> str:
    parent = path.rpartition(".")[0]
    if any(key == parent for key, _, _ in iterate_keys(root)):
        return f"{shorten(path)} is not a key: give {parent} its whole value."
    hint = "see docs/reference/configuration.md."
    if close := similar_key(root, path):
        is_typo = close.rpartition(".")[0] == parent and _similar(
            path.rpartition(".")[2], [close], 0.7
        )
        hint = f"did you mean {close}{'' if is_typo else _EXPLAINED.get(close, '')}?"
    return f"{shorten(path)} is not a key; {hint}"


def similar_key(root: type[Any], path: str) -> str:
    """Return the key that an unknown one probably means; empty if none is close."""
    parent, _, name = path.rpartition(".")
    known = [known for known, _, _ in iterate_keys(root)]
    beside = [key for key in known if key.rpartition(".")[0] == parent]
    if not parent:  # the top level has only sections
        beside = sorted({key.partition(".")[0] for key in known})
    close = [key for key, names in _OTHER_NAMES.items() if name.replace("-", "_") in names.split()]
    close = close or ([] if name in beside else [key for key in known if key.endswith(f".{name}")])
    close = close or _similar(name, beside, 0.7) or _similar(name, known, 0.75)
    close = close or [key for key in beside if key.startswith(f"{path}_")]
    close = close or ([] if parent else difflib.get_close_matches(path, known, n=1, cutoff=0.6))
    return close[0] if close else ""


def _similar(name: str, keys: list[str], cutoff: float) -> list[str]:
    """Return the keys whose last part is most like a name. Equal sections would make all alike."""
    close = difflib.get_close_matches(name, {key.rpartition(".")[2] for key in keys}, 1, cutoff)
    return [key for key in keys if key.rpartition(".")[2] in close]


_WORDS = {
    "`int`": "a whole number", "`float`": "a number", "`str`": "text", "`bool`": "true or false",
    "`array`": "a list", "`object`": "keys with values", "`null`": "nothing",
}  # fmt: skip


def readable_error(root: type[Any], message: str, data: Mapping[str, Any]) -> str:
    """Turn msgspec's ``Expected `int`, got `str` - at `$.chunk.num_chunks``` into a sentence."""
    what, _, where = message.partition(" - at ")
    path = (re.search(r"\$\.?([^`]*)", where) or [where, ""])[1]
    enum = re.fullmatch(r"Invalid enum value (.*)", what)
    if enum:
        hint = next(hint for known, _, hint in iterate_keys(root) if known == path)
        return (
            f"{path} may not be {quoted(_look_up(data, path))}: use {' or '.join(get_args(hint))}."
        )
    for code, words in _WORDS.items():
        what = what.replace(code, words)
    wanted, _, got = what.partition(", got ")
    found = _look_up(data, path)
    if got == "nothing":
        return f"{path} has no value: give it one, or leave the key out."
    wanted = wanted.replace("Expected ", "must be ", 1)
    hint = ""
    if "number" in wanted and isinstance(found, str) and re.fullmatch(r"\s*-?\d+,\d+\s*", found):
        hint = ": write decimals with a point, and thousands without a separator"
    return f"{path} {wanted}, not {got if found is None else quoted(found)}{hint}."


def _look_up(data: Any, path: str) -> Any:
    """Return the value at ``a.b[0]``; None if it is missing, a list or a section."""
    for part in re.findall(r"[^.\[\]]+", path):
        if isinstance(data, Mapping):
            data = data.get(part)
        elif isinstance(data, (list, tuple)) and part.isdigit() and int(part) < len(data):
            data = data[int(part)]
        else:
            return None
    return data if isinstance(data, (str, int, float)) else None
