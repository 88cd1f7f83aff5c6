"""Draws runs in which nothing fails, and all links are fast enough."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from tests.virtual.cases import draw_spread

DRIFT = 3.0  # a link's best rate divided by its worst
LEAST_RATE = 32_000  # bytes per second
USUAL_SECONDS = 20  # stand for the deadline when the links of a run without one are drawn
MOST_SITE_SECONDS = 1800  # of training in a round, at all sites together; idle peers cost time too
LONGEST_RUN = 4000.0  # seconds
LAYERS = {"chunk.compression": "progressive"}
ROUTES = (
    *[{}] * 3,
    *({"topology.type": name} for name in ("ring", "mesh", "mesh", "tree", "star")),
    {"federate.mode": "reduce", "topology.type": "full"},
    {"federate.mode": "swarm", "topology.type": "full", **LAYERS},
    {"federate.mode": "swarm", "topology.type": "mesh"},
    {"federate.mode": "neighbour", "topology.type": "ring"},
    {"federate.mode": "fragment", "topology.type": "mesh"},
)


@dataclass(frozen=True)
class HealthySite:
    """A site and its link.

    Attributes:
        training: its seconds for a round.
        rates: the bytes per second of its link in each round.
        delay: as in ``Machine``. A round trip is twice the sum of two delays.
    """

    training: float
    rates: tuple[float, ...]
    delay: float = 0.02


@dataclass(frozen=True)
class HealthyCase:
    """A run of sites that meet at a bootstrap node, which could relay.

    Attributes:
        settings: further keys for all sites.
        planted_wait: as for ``plant_idle_wait``, to show that the checks notice it.
    """

    sites: tuple[HealthySite, ...]
    settings: dict[str, Any] = field(default_factory=dict)
    model_bytes: int = 150_000
    planted_wait: float = 0.0
    seed: int = 0

    @property
    def rounds(self) -> int:
        return len(self.sites[0].rates)

    @property
    def deadline(self) -> float | None:
        return self.settings.get("bittorrent.timeout")


def draw_healthy_case(seed: int, sizes: Sequence[int] = range(2, 13)) -> HealthyCase:
    """Return the case of a seed. Large swarms and long trainings are rare, since they take long."""
    rng = random.Random(f"healthy {seed}")
    [count] = rng.choices(sizes, [max(4, size) ** -3 for size in sizes])
    settings = dict(rng.choice(ROUTES))
    deadline = rng.choice((None, None, 10, 30, 120))
    if deadline:
        settings["bittorrent.timeout"] = deadline
    model_bytes = round(draw_spread(rng, 20_000, 1_000_000))
    longest = min(rng.choice((10, 10, 30, 30, 90, 600)), MOST_SITE_SECONDS / count)
    rounds = 4 if longest < 90 else 3
    # At its worst, a link carries everybody's exact update in half of the deadline.
    least_rate = max(LEAST_RATE, 2 * count * model_bytes / (deadline or USUAL_SECONDS))
    if settings.get("topology.type") in ("star", "tree"):
        least_rate *= count / 2  # a hub sends each update to many
    common_drift = [draw_spread(rng, 1, DRIFT) for _ in range(rounds)]
    drift_together = rng.random() < 0.5
    longest_delay = rng.choice((0.005, 0.03, 0.075))
    sites = []
    for _ in range(count):
        rate = least_rate * rng.choice((1, 1, 3, 30))
        own_drift = [draw_spread(rng, 1, DRIFT) for _ in range(rounds)]
        rates = tuple(rate * each for each in (common_drift if drift_together else own_drift))
        training = draw_spread(rng, longest / 5, longest)
        sites.append(HealthySite(training, rates, longest_delay * rng.uniform(0.7, 1)))
    return HealthyCase(tuple(sites), settings, model_bytes, seed=seed)
