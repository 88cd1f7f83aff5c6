"""Plans of runs in which each site looks at its table of sites, and what those runs note down."""

import random
from dataclasses import dataclass, field
from typing import Any

from p2pfl_torrent.core.peer_statistics import SiteTable

NAMES = ("north", "south", "east", "harbour", "west", "hill")
FATES = ("", "late", "slow", "killed", "full")
FAULTY_ROUND = 3
KINDS: dict[str, dict[str, Any]] = {
    "auto": {},
    "secure": {"federate.secure_sums": True, "federate.secure_absent": 0},
    "ring": {"federate.mode": "swarm", "topology.type": "ring"},
    "neighbours": {"federate.mode": "neighbour", "topology.type": "ring"},
}


@dataclass(frozen=True)
class WatchedPlan:
    """A run of named sites.

    Attributes:
        trainings: the seconds that each site trains in a round.
        fate: of the site ``victim``. Its kill or its full disk comes in ``FAULTY_ROUND``.
        outage: the seconds for which it is late, down or full.
        voters: the sites that create an empty file go-on, halfway through the outage.
        shows: a site that shows its score in a sum, which all sites then make before each exchange.
        rate: of each link, in bytes per second.
    """

    trainings: dict[str, float]
    keys: dict[str, Any] = field(default_factory=dict)
    fate: str = ""
    victim: str = ""
    outage: float = 300.0
    voters: tuple[str, ...] = ()
    shows: str = ""
    rounds: int = 7
    values: int = 8192
    rate: float = 1e6


@dataclass
class Look:
    """A site's table, and for each site what its program really did then, and since when."""

    site: str
    table: SiteTable
    truth: dict[str, tuple[str, float]]


@dataclass
class Notes:
    """What the programs have noted.

    Attributes:
        ended, models: when each site has finished its rounds, and the hash of its final weights.
        counted: for each site and round, whose updates its merge had.
    """

    looks: list[Look] = field(default_factory=list)
    ended: dict[str, float] = field(default_factory=dict)
    models: dict[str, str] = field(default_factory=dict)
    counted: dict[str, dict[int, list[str]]] = field(default_factory=dict)


def draw_plan(seed: int) -> WatchedPlan:
    """Draw a plan. Any twenty seeds in a row have each fate with each kind of swarm."""
    rng = random.Random(seed)
    fate = FATES[seed % len(FATES)]
    keys = list(KINDS.values())[seed % len(KINDS)]
    longest = rng.choice([6, 120])
    names = NAMES[: rng.randint(4, 5)]
    rounds = 4 if fate else 7
    if seed % 10 == 7:  # an hour of pings takes half a minute, so these runs are few and short
        longest = 3700
        names = NAMES[:4]
        rounds = 2
    victim = rng.choice(names[1:]) if fate else ""
    share = 0.25 if fate == "slow" else 1.0
    trainings = {name: longest * share * rng.uniform(0.7, 1.0) for name in names}
    if fate == "slow":
        trainings[victim] = longest
    keys = {**keys, "federate.absence_timeout": 20_000}
    return WatchedPlan(trainings, keys, fate, victim, 120 + longest, rounds=rounds)
