"""Draws runs in which the network splits in two, and heals again."""

import random
from typing import Any

from tests.virtual.cases import Case, Link, Split, draw_spread, unattended_case
from tests.virtual.tally import values_for

DEADLINE = 6  # seconds
LONG_SPLIT = 90  # seconds; without a deadline, the parts wait a minute for each other


def draw_split_case(seed: int) -> Case:
    """Return the case of a seed. Half of the splits heal in the last two rounds."""
    rng = random.Random(f"split {seed}")
    [sites] = rng.choices(range(2, 7), [2, 6, 5, 2, 1])  # large swarms take long
    rounds = rng.randint(3, 6)
    trainings = [draw_spread(rng, 4, 5) for _ in range(sites)]
    part = sorted(rng.sample(range(sites), rng.randint(1, sites // 2)))
    for slow in rng.choice([[], [], part, [rng.randrange(sites)]]):
        trainings[slow] = draw_spread(rng, 6, 14)
    samples = [round(draw_spread(rng, 10, 100)) for _ in range(sites)]
    if rng.random() < 0.4:
        samples[rng.choice(part)] = 900
    last = rng.choice([rounds, rounds - 1, rng.randint(1, rounds), rng.randint(1, rounds)])
    split = Split(
        part=tuple(part),
        first=rng.randint(max(1, last - 4), last),
        begins_after=round(rng.uniform(0, 1.1 * min(trainings)), 2),
        last=last,
        heals_after=round(rng.uniform(0, 1.5 * min(trainings)), 2),
        longest=draw_spread(rng, LONG_SPLIT, 2 * LONG_SPLIT),
    )
    settings: dict[str, Any] = rng.choice([{}, {}, {"federate.mode": "swarm"}])
    if rng.random() < 0.65:
        settings["bittorrent.timeout"] = DEADLINE
    return unattended_case(
        tuple(trainings),
        (Link(),) * sites,
        rounds=rounds,
        settings=settings,
        seed=seed,
        task="tally",
        samples=tuple(samples),
        values=values_for(sites),
        split=split,
        is_strict=True,
        is_attended=True,
    )
