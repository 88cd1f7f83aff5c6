"""Draws the scale of a run: trainings of a moment or a night, on links of any speed."""

import random
from dataclasses import replace

from p2pfl_torrent.core.exchange.waiting import MIN_SILENCE
from simulation.scenarios import Range, Scenario

MAX_SPREAD = 50.0  # between the trainings of the fastest peer and the slowest
LINK_SPREAD = 4.0  # between the slowest link and the fastest
ROUND_BYTES = 20_000  # that a peer typically receives in a round


def draw_logarithmically(bounds: Range, rng: random.Random) -> float:
    """Draw a number so that each order of magnitude is equally likely."""
    low, high = bounds
    return float(low * (high / low) ** rng.random())


def draw_scale(scenario: Scenario, seed: int) -> Scenario:
    """Return a scenario without a window, narrowed to the trainings and links of one run."""
    rng = random.Random(f"scale {seed}")
    slowest = draw_logarithmically(scenario.training, rng)
    rate = draw_logarithmically(scenario.rate, rng)
    hangs, unit = scenario.faults["hang"], max(1.0, slowest / MIN_SILENCE)
    return replace(
        scenario,
        training=(0.95 * slowest, slowest),
        spread=draw_logarithmically((1.0, MAX_SPREAD), rng),
        rate=(rate, LINK_SPREAD * rate),
        round_seconds=1.0 + slowest + ROUND_BYTES / rate,
        faults={**scenario.faults, "hang": (hangs[0], hangs[1] * unit, hangs[2] * unit)},
    )
