"""Draws runs in which real peers learn digits, and only sites on slow links have some of them."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, field
from typing import Any

ROUNDS = 20
KBIT = 125  # bytes per second
FAST = 20_000 * KBIT
LEAST_SHARE = 0.04  # of every update, which a link must carry in a round for its site to take part
USUAL_SECONDS = 20  # stand for the deadline when the links of a run without one are drawn
DEVICE_SHARE = 0.2  # of the seeds
ROUTES = {
    "reduce": {},
    "ring": {"topology.type": "ring"},
    "mesh": {"topology.type": "mesh"},
    "tree": {"topology.type": "tree"},
    "full": {"federate.mode": "swarm", "chunk.compression": "progressive"},
}


@dataclass(frozen=True)
class Link:
    """A site's link.

    Attributes:
        rate: bytes per second of the downlink.
        cut_rate: the same in the rounds of ``cut``.
        downlink_factor: how many times as fast as the uplink the downlink is.
    """

    rate: float = FAST
    cut: tuple[int, ...] = ()
    cut_rate: float = 0.0
    downlink_factor: float = 1.0

    def rate_in(self, round: int) -> float:
        return self.cut_rate if round in self.cut else self.rate


@dataclass(frozen=True)
class LearningCase:
    """A run.

    Attributes:
        links: one for each site.
        rare_sites: so many sites, the last ones, alone have the digits 8 and 9. With 0, all sites
            have alike data.
        width: of the model's two hidden layers.
        training: seconds of each site's training.
        first_training: those of the first site, if it is slower.
        slowdowns: a factor for each site's seconds, if the machines are unequal.
        settings: keys for all sites, beside ``federate.mode: auto``.
        false_downlink: the bytes per second that site 1 claims for its downlink, if it lies.
        label: describes how the links were drawn.
    """

    links: tuple[Link, ...]
    rare_sites: int = 1
    width: int = 128
    training: float = 2.0
    first_training: float = 0.0
    settings: dict[str, Any] = field(default_factory=dict)
    rounds: int = ROUNDS
    false_downlink: int = 0
    seed: int = 0
    label: str = ""
    slowdowns: tuple[float, ...] = ()

    @property
    def model_bytes(self) -> int:
        return model_bytes(self.width)

    @property
    def deadline(self) -> float:
        return self.settings.get("bittorrent.timeout", math.inf)

    def can_take_part(self, site: int, round: int) -> bool:
        """Whether a site's link can carry ``LEAST_SHARE`` of every update by the deadline."""
        link = self.links[site]
        updates = max(len(self.links) - 1, link.downlink_factor)
        return LEAST_SHARE * self.model_bytes * updates <= link.rate_in(round) * self.deadline


def model_bytes(width: int) -> int:
    """Return the size of a model with 64 inputs, two hidden layers and ten classes."""
    return 4 * (width * width + 76 * width + 10)


def draw_learning_case(seed: int) -> LearningCase:
    """Return the case of a seed."""
    if (device_rng := random.Random(f"device {seed}")).random() < DEVICE_SHARE:
        return _draw_device_case(device_rng, seed)
    return draw_slow_links_case(seed)


def draw_slow_links_case(seed: int) -> LearningCase:
    """Return a case on any route, in which some or all links are slow."""
    rng = random.Random(f"learning {seed}")
    sizes = range(4, 11)
    [sites] = rng.choices(sizes, [size**-3 for size in sizes])  # large swarms take long
    [route] = rng.choices(list(ROUTES), (3, 2, 2, 1, 1))
    width = round(_draw_between(rng, 56, 670))  # 30 kB to 2 MB
    deadline = rng.choice((10, 10, 20, 30, None))
    pattern = rng.choice(("once", "often", "always", "all"))
    rare_sites = rng.choice((1, 1, 2))
    needed = LEAST_SHARE * model_bytes(width) * (sites - 1) / (deadline or USUAL_SECONDS)
    if pattern == "all":
        links = [_draw_link(rng, needed, ())] * sites
    else:
        slow = [_draw_link(rng, needed, _draw_cut(rng, pattern)) for _ in range(rare_sites)]
        links = [Link()] * (sites - rare_sites) + slow
    return LearningCase(
        tuple(links),
        rare_sites,
        width,
        training=round(2 * 30 ** (rng.random() ** 2), 1),  # up to a minute; long ones take long
        settings=ROUTES[route] | ({"bittorrent.timeout": deadline} if deadline else {}),
        seed=seed,
        label=f"{route}, {pattern}",
    )


def _draw_device_case(rng: random.Random, seed: int) -> LearningCase:
    """Draw a run in the mode reduce, in which a device needs seconds to send 4 % of its update."""
    deadline = rng.choice((20, 30, None, None))
    pattern = rng.choice(("once", "always"))
    device = Link(512 * KBIT, _draw_cut(rng, pattern), 128 * KBIT, downlink_factor=4)
    return LearningCase(
        (*[Link()] * rng.choice((3, 4, 5)), device),
        width=round(_draw_between(rng, 400, 670)),
        settings={"bittorrent.timeout": deadline} if deadline else {},
        seed=seed,
        label=f"device, {pattern}",
    )


def _draw_cut(rng: random.Random, pattern: str) -> tuple[int, ...]:
    count = {"once": 1, "often": 5, "always": 0}[pattern]
    return tuple(sorted(rng.sample(range(2, ROUNDS), count)))


def _draw_link(rng: random.Random, needed: float, cut: tuple[int, ...]) -> Link:
    """Draw a link that carries the ``needed`` bytes per second, except in the cut rounds.

    The least rates leave room for the messages that do not grow with the model.
    """
    factor = rng.choice((1, 1, 2, 4))
    least = 16 * KBIT * factor
    rate = max(64 * KBIT, 2 * least, needed * _draw_between(rng, 1.5, 15))
    cut_rate = max(least, needed * _draw_between(rng, 0.2, 0.8))
    return Link(rate, cut, cut_rate, factor)


def _draw_between(rng: random.Random, least: float, most: float) -> float:
    """Draw a number whose logarithm is uniform."""
    return least * (most / least) ** rng.random()
