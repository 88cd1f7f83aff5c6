"""Draws runs in which real peers learn digits, and only sites on slow links have some of them."""

import random
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from tests.virtual.cases import FAST, KBIT, Case, Link, unattended_case

ROUNDS = 20
STEPS = 10  # in a round
LEAST_SHARE = 0.04  # of every update, which a link must carry in a round for its site to take part
# From each other site in a round. Four sites on a mesh send 5.5 kB beside their weights in 20 s.
MESSAGE_BYTES = 4000
USUAL_SECONDS = 20  # stand for the deadline when the links of a run without one are drawn
DEVICE_SHARE = 0.2  # of the seeds
ROUTES = {
    "reduce": {},
    "ring": {"topology.type": "ring"},
    "mesh": {"topology.type": "mesh"},
    "tree": {"topology.type": "tree"},
    "full": {"federate.mode": "swarm", "chunk.compression": "progressive"},
}


def learning_case(
    links: tuple[Link, ...], *, training: float = 2.0, first_training: float = 0.0, **fields: Any
) -> Case:
    """Return a run in which the sites learn digits.

    Args:
        training: the seconds of each site's training.
        first_training: those of the first site, if it is slower.
    """
    usual = unattended_case(
        (max(training, first_training), *[training] * (len(links) - 1)),
        tuple(replace(link, is_slow=link.rate < FAST) for link in links),
        rounds=ROUNDS,
        task="digits",
        steps=STEPS,
        leaves_when_alone=True,
        is_strict=True,
        longest_run=4000,
    )
    return replace(usual, **fields)


def with_slowdowns(case: Case, factors: Sequence[float]) -> Case:
    """Return a case in which each site's training takes so many times as long."""
    trainings = tuple(each * factor for each, factor in zip(case.trainings, factors, strict=True))
    return replace(case, trainings=trainings, longest_run=case.longest_run * max(factors))


def can_take_part(case: Case, site: int, round: int) -> bool:
    """Whether a link can carry ``LEAST_SHARE`` of every update and all messages by the deadline."""
    link = case.links[site]
    updates = max(len(case.links) - 1, link.downlink_factor)
    weights = LEAST_SHARE * model_bytes(case.width) * updates
    messages = MESSAGE_BYTES * (len(case.links) - 1)
    return weights + messages <= link.rate_in(round) * case.deadline


def model_bytes(width: int) -> int:
    """Return the size of a model with 64 inputs, two hidden layers and ten classes."""
    return 4 * (width * width + 76 * width + 10)


def draw_learning_case(seed: int) -> Case:
    """Return the case of a seed."""
    if (device_rng := random.Random(f"device {seed}")).random() < DEVICE_SHARE:
        return _draw_device_case(device_rng, seed)
    return draw_slow_links_case(seed)


def draw_slow_links_case(seed: int) -> Case:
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
    return learning_case(
        tuple(links),
        rare_sites=rare_sites,
        width=width,
        training=round(2 * 30 ** (rng.random() ** 2), 1),  # up to a minute; long ones take long
        settings=ROUTES[route] | ({"bittorrent.timeout": deadline} if deadline else {}),
        seed=seed,
        label=f"{route}, {pattern}",
    )


def _draw_device_case(rng: random.Random, seed: int) -> Case:
    """Draw a run in the mode reduce, in which a device needs seconds to send 4 % of its update."""
    deadline = rng.choice((20, 30, None, None))
    pattern = rng.choice(("once", "always"))
    device = Link(512 * KBIT, _draw_cut(rng, pattern), 128 * KBIT, downlink_factor=4)
    return learning_case(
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
