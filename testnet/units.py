"""Prints quantities as fleets' files have them: "50 Mbit", "2 GB", "20 ms", "2 %"."""


def rate(value: float) -> str:
    """Format a rate given in bit/s."""
    for factor, unit in ((1e9, "Gbit"), (1e6, "Mbit"), (1e3, "kbit")):
        if value >= factor:
            return f"{value / factor:g} {unit}"
    return f"{value:g} bit"


def size(value: float) -> str:
    """Format a number of bytes."""
    for factor, unit in ((1e9, "GB"), (1e6, "MB"), (1e3, "kB")):
        if value >= factor:
            return f"{value / factor:.3g} {unit}"
    return f"{value:g} B"


def time(value: float) -> str:
    """Format a number of seconds."""
    return f"{value * 1e3:g} ms" if value < 1 else f"{value:g} s"


def percent(value: float) -> str:
    """Format a share from 0 to 1."""
    return f"{value * 100:g} %"
