"""Ordinary swarms with a deadline, in each of which one ordinary thing goes wrong."""

from dataclasses import replace
from typing import Any

from tests.virtual.cases import KBIT, Case, Fault, Kind, Link
from tests.virtual.learning_cases import learning_case

ROUNDS = 10
NEVER = 1e6  # seconds; JSON has no infinity
ATTACH = {"federate.mode": "auto", "bittorrent.timeout": 10}
# As in the tutorial, except for the importance, which needs no gradients here.
RING = {"federate.mode": "swarm", "topology.type": "ring", "bittorrent.timeout": 10}


def scene(
    links: tuple[Link, ...],
    settings: dict[str, Any] = ATTACH,
    mishap: Fault | None = None,
    slowdowns: tuple[float, ...] = (),
) -> Case:
    """Return a run whose last site has the rare digits, and suffers the mishap."""
    case = learning_case(
        tuple(replace(link, delay=0.015) for link in links),
        rounds=ROUNDS,
        faults=(replace(mishap, site=len(links) - 1),) if mishap else (),
        settings=settings,
        task="marked digits",
        width=100,
        leaves_when_alone=False,
        start_gap=(0.05, 0.3),
    )
    factors = enumerate(slowdowns or [1] * len(links))
    trainings = tuple(10 * (1 + 0.02 * site) * factor for site, factor in factors)
    return replace(case, trainings=trainings, longest_run=1500)


def mishap(kind: Kind, seconds: float, first: int, last: int | None = None) -> Fault:
    """Return a fault that begins at the end of the training of the round ``first``."""
    return Fault(kind, 0, first, "waiting", 0, seconds, last_round=last)


def fast(count: int) -> tuple[Link, ...]:
    return (Link(),) * count


def dropping(first: int, last: int) -> Link:
    """Return a fast link that has 30 kbit/s in some rounds."""
    return Link(cut=tuple(range(first, last + 1)), cut_rate=30 * KBIT)


JAMMED_DSL = Link(160 * KBIT, (3, 4), 16 * KBIT, downlink_factor=8)

SCENES = {
    "two": scene(fast(2)),
    "two, a link drops": scene((*fast(1), dropping(4, ROUNDS))),
    "two, a slow lead": scene(fast(2), mishap=mishap("slow averages", 15, 1)),
    "two, a laptop sleeps": scene(fast(2), mishap=mishap("sleep", 60, 4)),
    "three, a late lead": scene(fast(3), mishap=mishap("slow averages", 15, 3, 3)),
    "three, a link drops": scene((*fast(2), dropping(4, 6))),
    "three, most links drop": scene((*fast(1), JAMMED_DSL, JAMMED_DSL)),
    "three, a slow machine": scene(fast(3), slowdowns=(1, 1, 3)),
    "five, a lead hangs": scene(fast(5), mishap=mishap("slow averages", NEVER, 3)),
    "five, a kill": scene(fast(5), mishap=mishap("kill", 20, 4)),
    "ring, a slow link": scene((*fast(3), Link(320 * KBIT, downlink_factor=8)), RING),
    "ring, a slow downlink": scene((*fast(3), Link(48 * KBIT, downlink_factor=0.05)), RING),
    "ring, a slow machine": scene(fast(4), RING, slowdowns=(1, 1, 1, 3)),
}
