"""Converts the values of a configuration to the types of their keys, and words the errors."""

import math
import os
import re
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from datetime import timedelta
from typing import Any, cast, get_args, get_origin

from p2pfl_torrent.config.config_schema import iterate_keys, key_types
from p2pfl_torrent.config.open_keys import (
    PACE_KEYS,
    ROUNDS,
    advise_on_key,
    means_unset,
    without_unset,
)
from p2pfl_torrent.config.plain_names import PLAIN_NAMES, plain_entries
from p2pfl_torrent.config.site_settings import name_arguments
from p2pfl_torrent.config.unknown_keys import refuse_unknown_keys
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.parsing.number_conversion import as_float, as_int
from p2pfl_torrent.core.parsing.quantities import TIME, QuantityKind, parse_quantity, parts_of_time
from p2pfl_torrent.core.parsing.user_input import is_sequence, match_word, parse_float, parse_int
from p2pfl_torrent.core.run_length import UNLIMITED, UNLIMITED_ROUNDS

_WITH_UNIT = re.compile(r"\s*[0-9.]+\s*[A-Za-zµμ%/]+\s*")

_GROUPED_DIGITS = re.compile(r"\s*[1-9]\d{0,2}(\.\d{3})+\s*")

_BOOLEANS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}


def check_keys(root: type[Any], data: object) -> dict[str, Any]:
    """Check all keys, and return the data with each value converted to the type of its key.

    Keys may be nested, or dotted as in ``federate.mode``, or have a plain name; in the result all
    are nested. One of ``PACE_KEYS`` has the value None if the data unsets it.

    Raises:
        ConfigError: keys are unknown, or a value is wrong.
    """
    data = without_unset(data)
    plain = plain_entries(data)
    if isinstance(data, Mapping):
        data = {name: value for name, value in data.items() if name not in plain}
    refuse_unknown_keys(root, data)
    checked = _check_section(root, data, "")
    for name, value in plain.items():
        checked = _with_plain_entry(root, checked, name, value)
    return checked


def _with_plain_entry(
    root: type[Any], checked: dict[str, Any], name: str, value: object
) -> dict[str, Any]:
    key = PLAIN_NAMES[name]
    try:
        entry = _check_section(root, {key: value}, "")
    except ConfigError as error:
        raise ConfigError(name_arguments(str(error), [(key, name)])) from None
    converted = flatten(root, entry)[key]
    other = flatten(root, checked).get(key, converted)
    if other != converted and not _is_placeholder(key, other):
        raise ConfigError(f"{name} and {key} are one setting, but have two values: remove one.")
    return merge_keys(root, checked, entry)


def _is_placeholder(key: str, value: object) -> bool:
    """Whether a value is the address that ``init`` writes, which a site may add its own beside."""
    if key != "network.listen" or not isinstance(value, list) or len(value) != 1:
        return False
    return str(value[0]).startswith("/ip4/127.0.0.1/")


def _check_section(kind: type[Any], data: object, prefix: str) -> dict[str, Any]:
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
        if is_dataclass(hints[name]):
            section = cast("type[Any]", hints[name])
            value = _check_section(section, {inner: value} if inner else value, f"{path}.")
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
    if path in PACE_KEYS and means_unset(value):
        return None
    if path == ROUNDS and _means_unlimited(value):
        return UNLIMITED_ROUNDS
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


def _means_unlimited(value: object) -> bool:
    if isinstance(value, str):
        return value.strip().lower() == UNLIMITED
    return isinstance(value, float) and value == math.inf


def _without_unit(path: str, value: object, kind: QuantityKind | None) -> object:
    """Convert a value such as ``10 min`` to a number, and return any other value unchanged."""
    if kind is TIME and isinstance(value, timedelta):
        return value.total_seconds()
    if kind is None or not isinstance(value, str) or parse_int(value) is not None:
        return value
    if not (_WITH_UNIT.fullmatch(value) or parts_of_time(value)):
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
    found = None if path == "security.secret" else _look_up(data, path)
    if got == "nothing":
        return f"{path} has no value: give it one, or leave the key out{advise_on_key(path)}."
    wanted = wanted.replace("Expected ", "must be ", 1)
    hint = advise_on_key(path)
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


def coerce(value: object, hint: Any) -> object:
    """Convert a value to the type of its key, or return it unchanged if its meaning is not clear.

    Args:
        hint: int, float, str, bool, a Literal of strings, or a list or dict of these.
    """
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    if get_origin(hint) is list:
        return _as_list(value, get_args(hint)[0])
    if get_origin(hint) is dict:
        return _as_dict(value, *get_args(hint))
    if hint in (int, float):
        return _as_number(value, hint)
    if hint is str:
        return str(value) if type(value) is int else value
    if "on" in get_args(hint) and isinstance(is_on := coerce(value, bool), bool):
        return "on" if is_on else "off"  # other readers of YAML take these words for booleans
    if not isinstance(value, str):
        return value
    if hint is bool:
        return _BOOLEANS.get(value.strip().lower(), value)
    return match_word(value, get_args(hint))


def _as_number(value: object, hint: type[int] | type[float]) -> object:
    if isinstance(value, bool):
        return value
    if isinstance(value, str):
        number = parse_int(value) if hint is int else parse_float(value)
    else:
        number = as_int(value) if hint is int else as_float(value)
    return value if number is None else number


def _as_list(value: object, hint: Any) -> object:
    if isinstance(value, (str, int, float)) and not isinstance(value, bool):
        value = [value]  # a single entry, written without brackets
    elif isinstance(value, (set, frozenset)):
        value = sorted(value, key=str)
    if not is_sequence(value):
        return value
    if hint is int and set(map(type, value)) <= {int, str}:  # fast, for graphs with 100,000 numbers
        try:
            return [int(each) for each in value]
        except ValueError:
            pass
    return [coerce(each, hint) for each in value]


def _as_dict(value: object, key: Any, hint: Any) -> object:
    if not isinstance(value, Mapping):
        return value
    result = {coerce(name, key): coerce(each, hint) for name, each in value.items()}
    # If two keys convert to the same one, leave the error to the type check.
    return result if len(result) == len(value) else value
