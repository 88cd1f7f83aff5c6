"""The result of a rule, and the phrases that the reasons of several rules share."""

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True)
class Choice[T]:
    """The result of a rule.

    Attributes:
        reason: completes the sentence "It was chosen because ...".
    """

    value: T
    rule: Callable[..., object]
    reason: str


def describe_rate(rate: float) -> str:
    """Return bytes per second in Mbit/s, with three digits."""
    return f"{float(f'{8e-6 * rate:.3g}'):g} Mbit/s"


ASKED = "chunk.progressive_share asks for that"


def describe_excess(needed: float, allowed: float) -> str:
    """Return the reason that exact values would take more seconds than are allowed."""
    return (
        f"exact values would take {needed:.1f} s, and with this round's training and coding time "
        f"only {allowed:.1f} s are allowed"
    )
