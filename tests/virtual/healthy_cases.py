"""Draws runs in which nothing fails, and all links are fast enough."""

import random
from collections.abc import Sequence
from typing import Any, NamedTuple

from tests.virtual.cases import Case, Link, draw_spread, unattended_case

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


class Training(NamedTuple):
    """A site's seconds for a round, and the ``drift`` and ``delay`` of its ``Link``."""

    seconds: float
    rates: tuple[float, ...]
    delay: float = 0.02


def healthy_case(
    sites: Sequence[Training],
    settings: dict[str, Any] | None = None,
    model_bytes: int = 150_000,
    **fields: Any,
) -> Case:
    """Return a run of sites that meet at a bootstrap node, which could relay."""
    rounds = len(sites[0].rates)
    return unattended_case(
        tuple(site.seconds for site in sites),
        tuple(Link(site.rates[0], delay=site.delay, drift=site.rates) for site in sites),
        rounds=rounds,
        settings=settings or {},
        task="noise",
        values=model_bytes // 4,
        has_node=True,
        link_lag=rounds,
        start_gap=(0, 0.2),
        is_strict=True,
        longest_run=LONGEST_RUN,
        **fields,
    )


def draw_healthy_case(seed: int, sizes: Sequence[int] = range(2, 13)) -> Case:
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
        sites.append(Training(training, rates, longest_delay * rng.uniform(0.7, 1)))
    return healthy_case(tuple(sites), settings, model_bytes, seed=seed)
