"""Finds the rounds, seconds and bytes that runs need to reach a target score."""

import math
import re
from dataclasses import dataclass

from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.parsing.user_input import match_word, parse_float
from p2pfl_torrent.runlog.comparison.variants import (
    ALL_BYTES,
    BYTES,
    ROUND,
    SECONDS,
    Comparison,
    RunCurve,
)
from p2pfl_torrent.runlog.history.round_history import direction
from p2pfl_torrent.wording import printable

COSTS = (ROUND, SECONDS, BYTES, ALL_BYTES)
_TARGET = re.compile(r"(?:(?P<score>.+?)(?P<sign>[<>]?=))?(?P<value>[^<>=%]+)(?P<percent>%?)")


@dataclass(frozen=True, slots=True)
class Target:
    """A value that a score should reach, from below if ``is_rising``, and else from above."""

    score: str
    value: float
    is_rising: bool

    def __str__(self) -> str:
        return f"{printable(self.score)} {'>=' if self.is_rising else '<='} {self.value:g}"

    def costs(self, run: RunCurve) -> dict[str, float] | None:
        """Return the ``COSTS`` until a run first reaches the target; None if it never does."""
        for round, values in sorted(run.rounds.items()):
            score = values.get(self.score, math.nan)
            if score >= self.value if self.is_rising else score <= self.value:
                return {ROUND: round} | {name: values[name] for name in COSTS[1:] if name in values}
        return None


def parse_target(text: str, comparison: Comparison) -> Target:
    """Read a target such as ``accuracy=0.9``, ``reward>=20``, or ``90%`` for the first score.

    Raises:
        ConfigError: the text has another form, or names no score of the runs.
    """
    found = _TARGET.fullmatch(text.strip())
    value = parse_float(found["value"].strip()) if found else None
    if found is None or value is None or not math.isfinite(value):
        raise ConfigError(f"--target is {quoted(text)}: write it like accuracy=0.9.")
    known = [*comparison.scores, *comparison.extremes]
    if not known:
        raise ConfigError(
            "The runs have no scores: leave --target out, or pass evaluate= to attach."
        )
    score = match_word((found["score"] or known[0]).strip(), known)
    if score not in known:
        raise ConfigError(
            f"The runs have no score {quoted(score)}: give --target one of "
            f"{', '.join(map(quoted, known))}."
        )
    sign = {">=": 1, "<=": -1}.get(found["sign"]) or direction(score)
    if not sign:
        name = printable(score)
        raise ConfigError(
            f"It is not known whether {name} should rise or fall: give --target "
            f"'{name}>={value:g}' or '{name}<={value:g}'."
        )
    return Target(score, value / 100 if found["percent"] else value, is_rising=sign > 0)
