"""Reads a fleet's file, and converts its tables to structs. Every error names the key."""

import re
import tomllib
from collections.abc import Collection, Mapping, Sequence
from functools import cache
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin

import msgspec

from p2pfl_torrent.config import coerce, read_text
from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.parsing import quantities
from p2pfl_torrent.core.parsing.quantities import QuantityKind
from p2pfl_torrent.core.parsing.user_input import MAX_DIGITS, match_word
from p2pfl_torrent.wording import suggest
from testnet import units
from testnet.testnet_errors import DescriptionError

Table = dict[str, Any]
MAX_FILE_BYTES = 1 << 20  # a custom graph of 1,000 peers with 200 neighbours each
MAX_KEY_PARTS = 32  # a fleet's keys have 4; the parser's memory grows with the square of the parts

_EXPECTED = {int: "a whole number", str: "a text in quotes", bool: "true or false"}
_KEY_PART = r"""(?:[\w-]+|'[^'\n]*'|"(?:[^"\\\n]|\\.)*")"""
_LONG_KEY = re.compile(rf"(?:\.[ \t]*{_KEY_PART}[ \t]*){{{MAX_KEY_PARTS}}}")
_LONG_NUMBER = re.compile(rf"[=,\[\n][ \t]*[+-]?(?:0[xob]|\d)[\da-fA-F_]{{{MAX_DIGITS}}}")


def read_toml(file: Path) -> dict[str, Any]:
    """Parse a TOML file.

    Raises:
        DescriptionError: the file cannot be read or is not valid TOML.
    """
    try:
        text = read_text(file, MAX_FILE_BYTES)
        _check_lengths(file, text)
        return tomllib.loads(text)
    except OSError as error:
        reason = error.strerror or "cannot be read"
        raise DescriptionError(f"{file}: {reason}; give the path of a TOML file.") from error
    except ConfigError as error:  # not UTF-8, or too long
        raise DescriptionError(str(error)) from error
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise DescriptionError(f"{file}: not valid TOML: {error}.") from error


def _check_lengths(file: Path, text: str) -> None:
    """Raise DescriptionError for a key or a number that is too long for the parser."""
    for pattern, problem in (
        (_LONG_KEY, f"a key of more than {MAX_KEY_PARTS} parts"),
        (_LONG_NUMBER, f"a number of more than {MAX_DIGITS} digits"),
    ):
        if found := pattern.search(text):
            line = text.count("\n", 0, found.end()) + 1
            raise DescriptionError(f"{file}: line {line} has {problem}; is it the right file?")


def quantity(kind: QuantityKind, least: float, most: float) -> msgspec.Meta:
    """Annotate a float that may be written with a unit, such as "20 Mbit"."""
    return msgspec.Meta(ge=least, le=most, extra={"kind": kind})


def one_of(words: Collection[str]) -> msgspec.Meta:
    """Annotate a text that must be one of some words."""
    pattern = rf"^({'|'.join(map(re.escape, words))})\Z"
    return msgspec.Meta(pattern=pattern, extra={"words": tuple(words)})


def read_table[S: msgspec.Struct](data: object, path: str, schema: type[S]) -> S:
    """Convert a table of a fleet's file to the struct that declares its keys.

    Args:
        path: key of this table in the file, "" for the top.

    Raises:
        DescriptionError: the value is not a table, or a key is unknown or has a wrong value.
    """
    hints = _hints_of(schema)
    values = {
        key: read_value(value, _joined(path, key), hints[key])
        for key, value in known_keys(data, path, list(hints)).items()
    }
    return schema(**values)


def known_keys(data: object, path: str, known: Sequence[str]) -> Mapping[str, Any]:
    """Return a table; DescriptionError if it is none, or has another key than the known ones."""
    if not isinstance(data, Mapping):
        raise key_error(path, f"must be a table of keys and values, not {quoted(data)}")
    for key in data:
        if key not in known:
            raise DescriptionError(f"{_joined(path, key)} is not a key; {suggest(key, known)}")
    return data


def read_value(given: object, key: str, hint: Any) -> Any:
    """Convert a key's value to a type, which may have bounds; DescriptionError if it fails."""
    kind, limits = _parts_of(hint)
    try:
        value = _as_meant(given, kind, limits)
    except ValueError as error:
        raise key_error(key, str(error)) from None
    try:
        return msgspec.convert(value, prepared(Annotated[kind, limits]))
    except msgspec.ValidationError:
        raise key_error(key, _expectation(key, given, value, kind, limits)) from None


def key_error(key: str, why: str) -> DescriptionError:
    """Return an error that names a key, as in ``devices.attic``."""
    end = "" if why.endswith((".", "?")) else "."
    return DescriptionError(f"{key} {why}{end}")


def _joined(path: str, key: str) -> str:
    return f"{path}.{key}" if path else key


@cache
def _hints_of(schema: type[msgspec.Struct]) -> dict[str, Any]:
    return {each.name: each.type for each in msgspec.structs.fields(schema)}


def _parts_of(hint: Any) -> tuple[Any, msgspec.Meta]:
    """Return a hint's type and limits. None is only a default, since TOML cannot express it."""
    if get_origin(hint) in (Union, UnionType):
        hint = get_args(hint)[0]
    if get_origin(hint) is Annotated:
        kind, limits = get_args(hint)
        return kind, limits
    return hint, msgspec.Meta()


def _as_meant(given: object, kind: Any, limits: msgspec.Meta) -> object:
    """Resolve units and spellings as the peers' configuration does; ValueError for a bad unit."""
    extra = limits.extra or {}
    if "kind" in extra:
        return quantities.parse_quantity(given, extra["kind"])
    value = coerce(given, kind) if kind in (int, str, bool) else given
    if "words" in extra and isinstance(value, str):
        return match_word(value, extra["words"])
    return value


def _expectation(key: str, given: object, value: object, kind: Any, limits: msgspec.Meta) -> str:
    """Return what is wrong with a value that msgspec has refused, in the terms of the file."""
    extra = limits.extra or {}
    if "kind" in extra:
        least = float(limits.ge or 0)
        most = float(limits.le or 0)
        return f"is {quoted(given)}: it must be {_range(least, most, extra['kind'])}"
    if "words" in extra and isinstance(value, str):
        words = [word for word in extra["words"] if word]
        return f"may not be {quoted(value)}: {suggest(value, words)}"
    if kind is int and type(value) is int:
        return f"is {value}: it must be from {limits.ge} to {limits.le}"
    if get_origin(kind) is tuple:
        return f"must be tables, each begun by [[{key}]]"
    expected = _EXPECTED.get(kind, f"a table, as under [{key}]")
    return f"must be {expected}, not {quoted(value)}"


def _range(least: float, most: float, kind: QuantityKind) -> str:
    show = {"a rate": units.rate, "a size": units.size, "a time": units.time,
            "a share": units.percent}.get(kind.name, "{:g}".format)  # fmt: skip
    return f"from {show(least)} to {show(most)}"
