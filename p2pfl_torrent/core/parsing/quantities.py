"""Parses quantities such as "50 Mbit", "2 GB", "10 min" and "2 %"."""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from p2pfl_torrent.core.errors import quoted
from p2pfl_torrent.core.parsing.user_input import match_word

MAX_TIME_LENGTH = 100  # characters; searching a far longer text would take long

_FORM = re.compile(r"\s*([0-9]*\.?[0-9]+(?:[eE][+-]?[0-9]+)?)\s*([A-Za-zµμ%/]*)\s*")
_TIME_PART = re.compile(r"\s*[0-9]*\.?[0-9]+\s*[A-Za-zµμ]+\s*")


@dataclass(frozen=True, slots=True)
class QuantityKind:
    """A kind of quantity.

    Attributes:
        name: with its article, as in "a rate".
        units: the factor of each unit. A number without a unit has factor 1.
        example: a valid value, for error messages.
        words: the units that are written out, in the singular.
    """

    name: str
    units: Mapping[str, float]
    example: str
    words: Mapping[str, str] = field(default_factory=dict)


RATE = QuantityKind(
    "a rate",
    {
        f"{prefix}{unit}": factor
        for prefix, factor in {"": 1.0, "k": 1e3, "M": 1e6, "G": 1e9}.items()
        for unit in ("bit", "bit/s", "bps")
    },
    "50 Mbit",
)
SIZE = QuantityKind(
    "a size",
    {
        "B": 1.0, "kB": 1e3, "MB": 1e6, "GB": 1e9, "TB": 1e12,
        "KiB": 2.0**10, "MiB": 2.0**20, "GiB": 2.0**30, "TiB": 2.0**40,
    },
    "2 GB",
    {"byte": "B", "kilobyte": "kB", "megabyte": "MB", "gigabyte": "GB", "terabyte": "TB"},
)  # fmt: skip
MEGABITS = QuantityKind(
    "a rate", {unit: factor / 1e6 for unit, factor in RATE.units.items()}, "50 Mbit"
)
"""A rate in Mbit/s, also if it has no unit."""
TIME = QuantityKind(
    "a time",
    {"us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1.0, "min": 60.0, "h": 3600.0, "d": 86400.0},
    "20 ms",
    {
        "millisecond": "ms", "sec": "s", "second": "s", "min": "min", "minute": "min", "hr": "h",
        "hour": "h", "day": "d",
    },
)  # fmt: skip
SHARE = QuantityKind("a share", {"%": 0.01}, "2 %", {"percent": "%"})
NUMBER = QuantityKind("a number", {}, "0.5")


def parts_of_time(text: str) -> list[str]:
    """Return the parts of a time with several units, such as "1 min 30 s"; else none."""
    if len(text) > MAX_TIME_LENGTH or _FORM.fullmatch(text):
        return []
    parts = _TIME_PART.findall(text)
    return parts if "".join(parts) == text else []


def parse_quantity(value: object, kind: QuantityKind) -> float:
    """Return a quantity in bit/s, bytes or seconds, or a share from 0 to 1.

    Raises:
        ValueError: the value is not such a quantity; the text says what it must be.
    """
    if kind is TIME and isinstance(value, str) and (parts := parts_of_time(value)):
        return sum(parse_quantity(part, kind) for part in parts)
    if isinstance(value, int | float) and not isinstance(value, bool):
        if math.isfinite(value):
            return float(value)
    elif isinstance(value, str) and (found := _FORM.fullmatch(value)) is not None:
        unit = kind.words.get(found[2].lower().removesuffix("s"), found[2])
        factor = kind.units.get(match_word(unit, kind.units)) if unit else 1.0
        if factor is not None:
            return float(found[1]) * factor
        known = ", ".join(unit for unit in kind.units if "/" not in unit) or "none"
        raise ValueError(f"has the unit {quoted(found[2])}: units of {kind.name} are {known}")
    raise ValueError(f"must be {kind.name} such as {kind.example!r}, not {quoted(value)}")
