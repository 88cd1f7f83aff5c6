"""The actions of faults. Imports nothing heavy, because the command line's help lists them."""

from __future__ import annotations

from collections.abc import Mapping

KEYS: Mapping[str, tuple[str, ...]] = {
    "kill": (),
    "freeze": ("for",),
    "restart": ("after",),
    "partition": ("others", "for"),
    "heal": (),
    "slow_link": ("factor", "for"),
    "lossy_link": ("loss", "for"),
    "cpu_throttle": ("cpus", "for"),
    "disk_full": ("for",),
    "clock_skew": ("seconds", "for"),
    "battery_drain": ("over",),
    "intermittent": ("on", "off", "for"),
    "bandwidth_swings": ("range", "period", "for"),
}
"""The keys of each action, besides ``WHEN`` and ``WHO``. ``heal`` does not take ``WHO``."""

WHEN = ("at", "round")
WHO = ("peers", "share")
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
