"""The scenarios of the simulation: which faults happen, and how fast links and training are."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from simulation.faulty_network import GossipFaults

Range = tuple[float, float]


@dataclass(frozen=True, slots=True)
class Scenario:
    """The conditions of a run. Ranges are drawn from anew for each peer, fault or round.

    Attributes:
        summary: what happens, for ``python -m simulation --help``.
        faults: kind -> (number for ten peers in ten rounds, shortest, longest duration in seconds).
            For faults that concern the whole swarm, the number is for ten rounds with any number of
            peers. ``fault_injector.KINDS`` lists the kinds.
        gossip: how unreliable gossip is.
        rate: of each peer's link, in bytes per second. A model has 4,096 bytes.
        delay: of each peer's link in one direction, in seconds.
        training: seconds of training in a round.
        window: seconds for an exchange, counted from when half of the peers have trained. With
            None, no time-out is set.
        draws_scale: whether the seed narrows ``training`` and ``rate`` to one scale.
        spread: how many times faster than ``training`` the fastest peer trains.
        round_seconds: typical duration of a round; faults are spread over all rounds.
        topologies: overlays, of which the seed selects one.
        leaves: whether peers leave after the last round, once others have what they need.
    """

    summary: str
    faults: Mapping[str, tuple[float, float, float]] = field(default_factory=dict)
    gossip: GossipFaults = GossipFaults()  # noqa: RUF009 - it is immutable
    rate: Range = (1e5, 1e6)
    delay: Range = (0.001, 0.05)
    training: Range = (2.0, 5.0)
    window: float | None = 20.0
    draws_scale: bool = False
    spread: float = 1.0
    round_seconds: float = 6.0
    aggregator: str = "fedavg"
    topologies: tuple[str, ...] = ("mesh",)
    leaves: bool = False


SCENARIOS: dict[str, Scenario] = {
    "calm": Scenario("nothing goes wrong"),
    "churn": Scenario(
        "peers crash, freeze, leave, join and come back, with and without their disks",
        faults={
            "crash": (8, 0.5, 30),
            "wipe": (2, 0.5, 20),
            "gone": (1, 0, 0),
            "freeze": (5, 0.5, 25),
            "slow": (2, 5, 30),
            "leave": (1, 0, 0),
            "join": (3, 0, 0),
            "door": (1, 0, 0),
            "jump": (1, 1, 60),
        },
        gossip=GossipFaults(loss=0.05, duplicated=0.05, max_delay=0.2),
    ),
    "partition": Scenario(
        "some peers cannot reach the others for a while, and the bootstrap node fails",
        faults={"cut": (8, 1, 40), "door": (5, 0, 0), "crash": (1, 0.5, 20)},
    ),
    "halves": Scenario(
        "as partition, with a server optimizer, so that each side has moments of its own",
        faults={"cut": (8, 1, 40), "crash": (1, 0.5, 20)},
        aggregator="fedadam",
    ),
    "slow": Scenario(
        "links are slow and have long delays",
        faults={"slow": (10, 5, 60)},
        rate=(3e3, 1e5),
        delay=(0.01, 0.3),
    ),
    "gossip": Scenario(
        "most of the gossip is lost, duplicated or reordered",
        faults={"crash": (3, 0.5, 20), "join": (2, 0, 0)},
        gossip=GossipFaults(loss=0.7, duplicated=0.15, max_delay=5.0),
    ),
    "poison": Scenario(
        "some peers corrupt what they send, or sign two updates for one round",
        faults={"corrupt": (5, 1, 20), "twofaced": (4, 5, 15), "crash": (2, 0.5, 20)},
    ),
    "cheat": Scenario(
        "with --mode reduce, some peers sign wrong averages while others crash",
        faults={"cheat": (8, 5, 20), "crash": (3, 0.5, 20)},
    ),
    "remnant": Scenario(
        "the bootstrap node fails, then all but two peers crash and come back",
        faults={"door": (10, 0, 0), "decimate": (5, 5, 60), "gone": (2, 0, 0)},
    ),
    "hub": Scenario(
        "in stars, trees and rings, peers that many others depend on crash, freeze and leave",
        faults={"crash": (6, 0.5, 30), "freeze": (4, 0.5, 25), "leave": (1, 0, 0)},
        topologies=("star", "tree", "ring"),
    ),
    "farewell": Scenario(
        "each peer leaves after its last round, also those that come back late",
        faults={"crash": (8, 0.5, 30), "freeze": (4, 0.5, 25)},
        leaves=True,
    ),
    "hour": Scenario(
        "training takes a quarter of an hour, and some peers return after an hour",
        faults={"crash": (5, 3000, 4200), "freeze": (2, 60, 3600)},
        training=(600, 900),
        window=1400,  # with overlap, a member may publish a whole training after the others
        round_seconds=900,
    ),
    "pace": Scenario(
        "no time-out is set; the seed draws trainings of up to 12 hours, links, outages and hangs",
        faults={"outage": (5, 20, 400), "hang": (3, 100, 4000), "crash": (1, 1, 200)},
        rate=(10.0, 1e7),
        training=(0.1, 43_200),
        window=None,
        draws_scale=True,
    ),
    "absence": Scenario(
        "unequal peers train for minutes, and are stopped, killed, frozen or cut off meanwhile",
        faults=dict.fromkeys(("crash", "stop", "outage", "freeze"), (6, 1, 200)),
        training=(140, 150),
        window=None,
        spread=1.9,
        round_seconds=200,
        leaves=True,
    ),
    "midway": Scenario(
        "as absence, but rounds consist of slow transfers, which the faults interrupt",
        faults=dict.fromkeys(("crash", "stop", "outage", "freeze"), (6, 1, 30)),
        rate=(3e3, 3e4),
        delay=(0.05, 0.3),
        training=(0.5, 1.0),
        window=None,
        round_seconds=12,
    ),
    "deadline": Scenario(
        "some peers train for longer than the time-out, and hand in their weights later",
        faults={"crash": (1, 0.5, 20)},
        training=(60, 80),
        spread=50,
        round_seconds=25,
    ),
}
