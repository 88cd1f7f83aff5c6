"""Reads and checks the keys of a ``[[faults]]`` table. Errors name the table and the key."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from p2pfl_torrent.config import coerce
from p2pfl_torrent.core.errors import quoted
from p2pfl_torrent.core.parsing.quantities import SHARE, TIME, parse_quantity
from p2pfl_torrent.core.parsing.user_input import match_word
from p2pfl_torrent.wording import suggest
from testnet.faults.fault_actions import KEYS
from testnet.testnet_errors import DescriptionError

WHEN = ("at", "round")
WHO = ("peers", "share")  # `heal` takes neither
UNITS = {
    **dict.fromkeys(("at", "for", "after", "seconds", "over", "on", "off", "period"), TIME),
    **dict.fromkeys(("share", "factor", "loss", "range"), SHARE),
}
ENDLESS = 7 * 86400.0  # seconds: longer than any test of a fleet, and small enough to add up


@dataclass(frozen=True)
class FaultTable:
    """One ``[[faults]]`` table.

    Attributes:
        position: number of the table in the file, from 1.
        action: one of ``KEYS``.
        length: value of ``for`` in seconds; None if it is missing.

    Raises:
        DescriptionError: the action is unknown, or does not take one of the keys.
    """

    position: int
    raw: Mapping[str, Any]
    action: str = field(init=False)
    length: float | None = field(init=False)

    def __post_init__(self) -> None:
        action = self.raw.get("action")
        if isinstance(action, str):
            action = match_word(action, KEYS)
        if not isinstance(action, str) or action not in KEYS:
            raise DescriptionError(
                f"faults[{self.position}].action may not be {quoted(action)}: "
                f"{suggest(str(action), KEYS)}"
            )
        object.__setattr__(self, "action", action)
        known = ("action", *WHEN, *(() if action == "heal" else WHO), *KEYS[action])
        for key in self.raw:
            if key not in known:
                raise self.error(key, f"is not a key of this action: {suggest(key, known)}")
        object.__setattr__(self, "length", self.number_or("for", None, 0.0, None))

    def error(self, key: str, why: str) -> DescriptionError:
        """Return an error that names this table and one of its keys."""
        end = "" if why.endswith((".", "?")) else "."
        return DescriptionError(f"faults[{self.position}].{key} ({self.action}): {why}{end}")

    def when(self) -> tuple[int, float]:
        """Return the round, and the seconds from the start of that round."""
        if not any(key in self.raw for key in WHEN):
            raise self.error("at", "say when: at = 10 (seconds since round 1 began), or round = 2")
        begins = coerce(self.raw.get("round", 1), int)
        if not isinstance(begins, int) or isinstance(begins, bool) or begins < 1:
            raise self.error("round", f"must be a round's number, from 1, not {quoted(begins)}")
        return begins, self.number_or("at", 0.0, 0.0, None)

    def number(self, key: str, least: float | None, most: float | None) -> float:
        """Return a number after checking its bounds; the key must exist."""
        if key not in self.raw:
            raise self.error(key, f"is missing: {self.action} needs a number")
        return self._checked(key, self.raw[key], least, most)

    def number_or[T](self, key: str, default: T, least: float, most: float | None) -> float | T:
        """Return a number after checking its bounds, or the default if the key is missing."""
        return self.number(key, least, most) if key in self.raw else default

    def number_range(self, key: str, least: float, most: float) -> tuple[float, float]:
        """Return two numbers, the lower one first."""
        value = self.raw.get(key)
        if not isinstance(value, list | tuple) or len(value) != 2:
            raise self.error(key, f"must be two numbers such as [0.1, 1.0], not {quoted(value)}")
        low, high = (self._checked(key, each, least, most) for each in value)
        if low > high:
            raise self.error(key, f"must have the lower number first, not {quoted(value)}")
        return low, high

    def joined_text(self, key: str) -> str:
        """Return a string, or a list of strings joined by commas."""
        value = self.raw[key]
        texts = coerce(value, list[str])
        if (
            not isinstance(texts, list | tuple)
            or not texts
            or not all(isinstance(text, str) for text in texts)
        ):
            why = f"must be a text such as 'peer-1..5', or several, not {quoted(value)}"
            raise self.error(key, why)
        return ",".join(texts)

    def _checked(self, key: str, value: object, least: float | None, most: float | None) -> float:
        low, high = -ENDLESS if least is None else least, ENDLESS if most is None else most
        value = coerce(value, float)
        if isinstance(value, str) and key in UNITS and value.strip()[:1].isdigit():
            try:
                value = parse_quantity(value, UNITS[key])
            except ValueError as error:
                raise self.error(key, str(error)) from None
        if not isinstance(value, int | float) or isinstance(value, bool):
            raise self.error(key, f"must be a number, not {quoted(value)}")
        if not low <= value <= high:  # also false for NaN
            raise self.error(key, f"must be from {low:g} to {high:g}, not {quoted(value)}")
        return float(value)
