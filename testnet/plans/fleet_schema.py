"""Reads and checks the keys of a fleet's file. Every error names the key."""

from __future__ import annotations

import re
import sys
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

from p2pfl_torrent.config import coerce, read_text
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.parsing import quantities
from p2pfl_torrent.core.parsing.quantities import QuantityKind
from p2pfl_torrent.core.parsing.user_input import MAX_DIGITS, match_word
from p2pfl_torrent.wording import suggest
from testnet import units
from testnet.testnet_errors import DescriptionError

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

T = TypeVar("T")
MAX_FILE_BYTES = 1 << 20  # a custom graph of 1,000 peers with 200 neighbours each
MAX_KEY_PARTS = 32  # a fleet's keys have 4; the parser's memory grows with the square of the parts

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


class FleetTable:
    """A table of a fleet's file, whose values are checked when they are read.

    Args:
        path: key of this table in the file, "" for the top.
        known: all keys that the table may have.

    Raises:
        DescriptionError: the value is not a table, or it has an unknown key.
    """

    def __init__(self, data: object, path: str, known: Sequence[str]) -> None:
        if not isinstance(data, Mapping):
            raise DescriptionError(
                f"{path} must be a table of keys and values, not {quoted(data)}."
            )
        self.data: Mapping[str, Any] = data
        self.path = path
        for key in data:
            if key not in known:
                raise DescriptionError(f"{self.name(key)} is not a key; {suggest(key, known)}")

    def name(self, key: str) -> str:
        """Return the full name of a key, as in ``devices.attic``."""
        return f"{self.path}.{key}" if self.path else key

    def error(self, key: str, why: str) -> DescriptionError:
        """Return an error that names one of the keys."""
        end = "" if why.endswith((".", "?")) else "."
        return DescriptionError(f"{self.name(key)} {why}{end}")

    def quantity(
        self, key: str, kind: QuantityKind, least: float, most: float, default: T
    ) -> float | T:
        """Return a quantity after checking its bounds, or the default if the key is missing."""
        if key not in self.data:
            return default
        try:
            value = quantities.parse_quantity(self.data[key], kind)
        except ValueError as error:
            raise self.error(key, str(error)) from None
        if not least <= value <= most:
            raise self.error(
                key, f"is {quoted(self.data[key])}: it must be {_range(least, most, kind)}"
            )
        return value

    def integer(self, key: str, least: int, most: int, default: T) -> int | T:
        """Return an integer after checking its bounds, or the default if the key is missing."""
        if key not in self.data:
            return default
        value = coerce(self.data[key], int)
        if not isinstance(value, int) or isinstance(value, bool):
            raise self.error(key, f"must be a whole number, not {quoted(value)}")
        if not least <= value <= most:
            raise self.error(key, f"is {value}: it must be from {least} to {most}")
        return value

    def text(self, key: str, default: str) -> str:
        """Return a string, or the default if the key is missing."""
        value = coerce(self.data.get(key, default), str)
        if not isinstance(value, str):
            raise self.error(key, f"must be a text in quotes, not {quoted(value)}")
        return value

    def choice(self, key: str, known: Collection[str], default: str) -> str:
        """Return a string that must be one of the known ones."""
        value = match_word(self.text(key, default), known)
        if value not in known:
            hint = suggest(value, [word for word in known if word])
            raise self.error(key, f"may not be {quoted(value)}: {hint}")
        return value

    def boolean(self, key: str, default: bool) -> bool:
        """Return a boolean, or the default if the key is missing."""
        value = coerce(self.data.get(key, default), bool)
        if not isinstance(value, bool):
            raise self.error(key, f"must be true or false, not {quoted(value)}")
        return value

    def table(self, key: str) -> Mapping[str, Any]:
        """Return an inner table, empty if the key is missing."""
        value = self.data.get(key, {})
        if not isinstance(value, Mapping):
            raise self.error(
                key, f"must be a table, as under [{self.name(key)}], not {quoted(value)}"
            )
        return value

    def tables(self, key: str) -> tuple[Mapping[str, Any], ...]:
        """Return a list of tables, empty if the key is missing."""
        value = self.data.get(key, [])
        if not isinstance(value, list) or not all(isinstance(each, Mapping) for each in value):
            raise self.error(key, f"must be tables, each begun by [[{self.name(key)}]]")
        return tuple(value)


def _range(least: float, most: float, kind: QuantityKind) -> str:
    show = {"a rate": units.rate, "a size": units.size, "a time": units.time,
            "a share": units.percent}.get(kind.name, "{:g}".format)  # fmt: skip
    return f"from {show(least)} to {show(most)}"
