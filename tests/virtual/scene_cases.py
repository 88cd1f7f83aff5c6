"""Ordinary swarms with a deadline, in each of which one ordinary thing goes wrong."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from tests.virtual.learning_cases import KBIT, LearningCase, Link

ROUNDS = 10
NEVER = 1e6  # seconds; JSON has no infinity
ATTACH = {"federate.mode": "auto", "bittorrent.timeout": 10}
# As in the tutorial, except for the importance, which needs no gradients here.
RING = {"federate.mode": "swarm", "topology.type": "ring", "bittorrent.timeout": 10}


@dataclass(frozen=True)
class Mishap:
    """What happens to the last site of a scene, from its round ``first`` to ``last``.

    Attributes:
        kind: with "slow averages", each of its jobs as a lead or checker takes so many ``seconds``
            longer; with "slow merges", each of its merges does. With "sleep" and "kill", it is away
            for that long, from the end of its training. With "jammed downlink", it receives next to
            nothing in that time.
    """

    kind: Literal["slow averages", "slow merges", "sleep", "kill", "jammed downlink"]
    seconds: float
    first: int
    last: int = ROUNDS


@dataclass(frozen=True)
class Scene(LearningCase):
    """A run of ``SceneSwarm``. Only the last site has the rare digits.

    Attributes:
        decides: whether the last site is the decider of the round in which its trouble begins.
    """

    mishap: Mishap | None = None
    decides: bool = False

    @property
    def first_troubled_round(self) -> int:
        return self.mishap.first if self.mishap else min(self.links[-1].cut, default=1)

    def is_healthy(self, site: int) -> bool:
        """Whether nothing is wrong with a site's link and machine."""
        has_mishap = self.mishap is not None and site == len(self.links) - 1
        is_slow = bool(self.slowdowns) and self.slowdowns[site] > 1
        return self.links[site] == Link() and not (has_mishap or is_slow)


def scene(links: tuple[Link, ...], settings: dict[str, Any] = ATTACH, **others: Any) -> Scene:
    return Scene(links, width=100, training=10, settings=settings, rounds=ROUNDS, **others)


def fast(count: int) -> tuple[Link, ...]:
    return (Link(),) * count


def dropping(first: int, last: int) -> Link:
    """Return a fast link that has 30 kbit/s in some rounds."""
    return Link(cut=tuple(range(first, last + 1)), cut_rate=30 * KBIT)


JAMMED_DSL = Link(160 * KBIT, (3, 4), 16 * KBIT, downlink_factor=8)

SCENES = {
    "two": scene(fast(2)),
    "two, a link drops": scene((*fast(1), dropping(4, ROUNDS))),
    "two, a slow lead": scene(fast(2), mishap=Mishap("slow averages", 15, 1)),
    "two, a laptop sleeps": scene(fast(2), mishap=Mishap("sleep", 60, 4)),
    "three, a late lead": scene(fast(3), mishap=Mishap("slow averages", 15, 3, 3)),
    "three, a link drops": scene((*fast(2), dropping(4, 6))),
    "three, most links drop": scene((*fast(1), JAMMED_DSL, JAMMED_DSL)),
    "three, a slow machine": scene(fast(3), slowdowns=(1, 1, 3)),
    "five, a lead hangs": scene(fast(5), mishap=Mishap("slow averages", NEVER, 3)),
    "five, a kill": scene(fast(5), mishap=Mishap("kill", 20, 4)),
    "ring, a slow link": scene((*fast(3), Link(320 * KBIT, downlink_factor=8)), RING),
    "ring, a slow downlink": scene((*fast(3), Link(48 * KBIT, downlink_factor=0.05)), RING),
    "ring, a slow machine": scene(fast(4), RING, slowdowns=(1, 1, 1, 3)),
}
