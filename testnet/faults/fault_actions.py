"""The actions of faults. Imports nothing heavy, because the command line's help lists them."""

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
"""The keys of each action, besides those that say when, and to which peers."""
