"""Collects the choices of a round, to report them when it ends."""

from typing import Any, Literal

from p2pfl_torrent.core.adaptation.choice import Choice
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.user_events import ChoiceMade

Subject = Literal["update", "averages", "leads", "uplink"]


def describe_depth(depth: int) -> str:
    """Return a depth in words."""
    return "exact values" if depth == EXACT else f"{depth} layer{'s' if depth > 1 else ''}"


class ChoiceLog:
    """The choices that are not reported yet. Of equal ones for many chunks, it keeps the last."""

    def __init__(self) -> None:
        self._events: dict[tuple[int, Subject, str], ChoiceMade] = {}

    def add(self, round: int, subject: Subject, text: str, choice: Choice[Any]) -> None:
        """Record a choice, whose value ``text`` gives in words."""
        event = ChoiceMade(round, subject, text, choice.reason, choice.rule.__name__)
        self._events[round, subject, text] = event

    def take(self) -> list[ChoiceMade]:
        """Return the recorded choices, and forget them."""
        events, self._events = self._events, {}
        return list(events.values())
