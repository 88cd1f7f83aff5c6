"""Draws fleets with one slow link, on which explanations are checked."""

import random
from dataclasses import dataclass, replace

from tests.runlog.page.run_plans import RunPlan, SitePlan

KINDS = {
    "reduce": {"federate.mode": "reduce"},
    "ring": {"federate.mode": "swarm", "topology.type": "ring"},
    "mesh": {"federate.mode": "swarm", "topology.type": "mesh", "topology.connections": 3},
}


@dataclass(frozen=True)
class SlowFleet:
    """A fleet without a deadline.

    Attributes:
        slow: the number of the site with the slow link.
        cut_share: a deadline that is too short, as a share of the longest exchange.
    """

    kind: str
    plan: RunPlan
    slow: int
    cut_share: float

    def with_deadline(self, seconds: float) -> SlowFleet:
        keys = {**self.plan.keys, "bittorrent.timeout": seconds}
        return replace(self, plan=replace(self.plan, keys=keys))

    def with_link(self, **link: float) -> SlowFleet:
        """Return the fleet with other fields of the slow site."""
        sites = list(self.plan.sites)
        sites[self.slow] = replace(sites[self.slow], **link)
        return replace(self, plan=replace(self.plan, sites=tuple(sites)))

    def with_fast_link(self) -> SlowFleet:
        """Return the fleet in which the slow site has the link of the first."""
        first = self.plan.sites[0]
        return self.with_link(rate=first.rate, downlink_factor=1.0, delay=first.delay)


def draw_fleet(seed: int) -> SlowFleet:
    """Draw four or five sites. One has a slow uplink, a slow downlink, or both."""
    rng = random.Random(seed)
    kind = list(KINDS)[seed % len(KINDS)]
    sites = [
        SitePlan(
            rate=rng.uniform(300_000, 3_000_000),
            delay=rng.uniform(0.005, 0.05),
            training=rng.uniform(1, 3),
        )
        for _ in range(5 if kind == "mesh" else rng.randint(4, 5))
    ]
    keys = {**KINDS[kind], "chunk.num_chunks": rng.choice([8, 12]), "swarm.seed": seed}
    plan = RunPlan(tuple(sites), keys, chunks=rng.randint(10, 16), record_interval=1.0)
    fleet = SlowFleet(kind, plan, rng.randrange(1, len(sites)), rng.uniform(0.25, 0.6))
    rate = rng.uniform(10_000, 25_000)
    up, down = rng.choice([(1, 1), (1, 4), (1, 50), (20, 1)])
    return fleet.with_link(
        rate=up * rate,
        downlink_factor=down / up,
        delay=rng.uniform(0.01, 0.3),
        training=rng.uniform(1, 6),
    )
