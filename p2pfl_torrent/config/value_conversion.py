"""Converts a value to the type of its key, if it can only have one meaning."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, get_args, get_origin

from p2pfl_torrent.core.number_conversion import as_float, as_int
from p2pfl_torrent.core.user_input import is_sequence, match_word, parse_float, parse_int

_BOOLEANS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}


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
