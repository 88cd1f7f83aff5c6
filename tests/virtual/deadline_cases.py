"""Draws runs in which a deadline cuts rounds short, because some links are slow."""

from __future__ import annotations

import random
from typing import Any

from tests.virtual.cases import Case, SlowLink
from tests.virtual.ledger import TENSORS

VALUES = 4096
MODEL_BYTES = 4 * VALUES * len(TENSORS)
ROUNDS_TO_REUNITE = 3
SHARE_OF_TWO = 0.25  # of the seeds, which draw two sites
ONE_MODEL = "one model again"
NOBODY_LOST = "no site is lost"
TIMELY_COUNT = "timely chunks count"
# The checks that a run can switch off.
DEADLINE_INVARIANTS = (ONE_MODEL, NOBODY_LOST, TIMELY_COUNT)
SPLIT_ROUNDS = "split rounds among healthy sites"
ROUNDS = "rounds with an average"
FORKS = "rounds with several averages"
SLOW_LEAD = "a lead's link is slow in that round"
OTHER_START = "an update was trained from another start"
SLOW_FOR_GOOD = "a link is slow for good"
FINAL_MODELS_DIFFER = "the final models differ"
LAYERS = {"chunk.compression": "progressive", "chunk.progressive_share": 0.1}
DELTA = {"chunk.compression": "int8", "chunk.delta": True}
TOPK = {"chunk.compression": "topk", "chunk.topk_share": 0.2}
CODECS = ({}, LAYERS, LAYERS, DELTA, TOPK, *({"chunk.compression": c} for c in ("int8", "none")))


def deadline_case(
    sites: int,
    slow_links: tuple[SlowLink, ...],
    settings: dict[str, Any],
    *,
    spare: float = 3.0,
    seed: int = 0,
) -> Case:
    """Return a case that goes on until the sites must have one model again.

    Args:
        spare: how many times the other links can carry exact updates and a model by the deadline.
    """
    settings = {"topology.type": "mesh", "bittorrent.timeout": 5, "chunk.num_chunks": 4} | settings
    # The others may have begun the next round when a slow link recovers.
    last_slow = max(link.last + 1 if link.last else 0 for link in slow_links)
    return Case(
        trainings=(settings["bittorrent.timeout"],) * sites,
        rounds=last_slow + ROUNDS_TO_REUNITE + 1,  # the last one may be exact, and need no bases
        settings=settings,
        values=VALUES,
        rate=spare * sites * MODEL_BYTES / settings["bittorrent.timeout"],
        slow_links=slow_links,
        seed=seed,
    )


def draw_deadline_case(seed: int) -> Case:
    """Return the case of a seed."""
    rng = random.Random(f"deadline {seed}")
    sizes = range(3, 13)
    [sites] = rng.choices(sizes, [size**-3 for size in sizes])  # large swarms take long
    if random.Random(f"two sites {seed}").random() < SHARE_OF_TWO:
        sites = 2
    settings = {
        "topology.type": rng.choice(("mesh", "ring", "tree")),
        "bittorrent.timeout": rng.choice((4, 6, 10)),
        "bittorrent.fill": rng.choice(("last", "recycle", "renormalise", "round_start")),
        **rng.choice(CODECS),
    }
    first = rng.randint(1, 2)
    last = rng.choice((first, first, None))
    slow = rng.sample(range(sites), rng.randint(1, max(1, sites // 3)))
    links = tuple(
        SlowLink(site, rng.choice((1000, 2000, 4000, 8000)), first, last) for site in slow
    )
    return deadline_case(sites, links, settings, spare=rng.choice((3, 3, 30)), seed=seed)
