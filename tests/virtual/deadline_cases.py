"""Draws runs in which a deadline cuts rounds short, because some links are slow."""

import random
from dataclasses import dataclass
from typing import Any

from tests.virtual.cases import Case, Link, unattended_case
from tests.virtual.ledger import TENSORS

VALUES = 4096
MODEL_BYTES = 4 * VALUES * len(TENSORS)
ROUNDS_TO_REUNITE = 3
SHARE_OF_TWO = 0.25  # of the seeds, which draw two sites
LAYERS = {"chunk.compression": "progressive", "chunk.progressive_share": 0.1}
DELTA = {"chunk.compression": "int8", "chunk.delta": True}
TOPK = {"chunk.compression": "topk", "chunk.topk_share": 0.2}
CODECS = ({}, LAYERS, LAYERS, DELTA, TOPK, *({"chunk.compression": c} for c in ("int8", "none")))


@dataclass(frozen=True)
class SlowLink:
    """A site's bytes per second from its round ``first`` to ``last``, or else for good."""

    site: int
    rate: float
    first: int
    last: int | None
    is_uplink_only: bool = False

    def of_usual_rate(self, rate: float) -> Link:
        cut = tuple(range(self.first, (self.last or self.first) + 1))
        stays_cut = self.last is None
        return Link(rate, cut, self.rate, stays_cut=stays_cut, is_cut_upwards=self.is_uplink_only)


def slow_links_case(
    trainings: tuple[float, ...], slow_links: tuple[SlowLink, ...], rate: float = 1e6, **fields: Any
) -> Case:
    """Return a case whose model shows with every codec which chunks of which updates have counted.

    Args:
        rate: the bytes per second of the links while they are not slow.
    """
    links = [Link(rate)] * len(trainings)
    for slow in slow_links:
        links[slow.site] = slow.of_usual_rate(rate)
    return unattended_case(
        trainings,
        tuple(links),
        task="ledger from zero",
        steps=20,
        leaves_when_alone=True,
        link_lag=1,
        longest_run=900,
        **fields,
    )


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
    return slow_links_case(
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
