"""Describes a run with its faults, and draws one from a seed."""

from __future__ import annotations

import random
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from tests.virtual.timeline import draw_held_share

Kind = Literal[
    "outage",
    "freeze",
    "kill",
    "power cut",
    "lost weights",
    "interrupt",
    "error",
    "early end",
    "gone",
]
Phase = Literal["training", "waiting", "transfer"]
Loss = Literal["nothing", "everything", "contents", "some"]

PAUSES = ("outage", "freeze")  # the process survives these
FOR_GOOD = ("early end", "gone")
MOMENTUM = 0.5  # the default of nesterov
RETURN_SECONDS = 60.0  # after a fault, within which the others have met the site again
PATIENCE = "federate.absence_timeout"
SHORT_PATIENCE = {PATIENCE: 30, "federate.wait_timeout": 30}
NODE_DELAY = 0.005  # seconds, unless a case has another
LONG_ROUND = 60.0  # seconds; after a longer round, peers wait for each other with nothing set


@dataclass(frozen=True)
class Fault:
    """Something that keeps a site away. Unless that is for good, its program is started again.

    Attributes:
        kind: "lost weights" is a kill that also deletes the checkpoints. For good, a loop has an
            "early end", or a site is killed and "gone".
        phase: the fault begins ``delay`` seconds after the site has begun its "training" in
            ``round``, is "waiting" in ``exchange``, or is there while nobody trains ("transfer").
        has_new_key: whether the program starts again without its state directory and checkpoint.
    """

    kind: Kind
    site: int
    round: int
    phase: Phase
    delay: float
    seconds: float
    has_new_key: bool = False


@dataclass(frozen=True)
class Cut:
    """A power cut, ``delay`` seconds after a sync has begun. The syncs of all sites count from 0.

    Attributes:
        hits_all: whether all sites lose power, and not only the site of that sync.
        loss: of what is not synced. With "contents", files keep their names; "some" is drawn.
    """

    sync: int
    delay: float
    hits_all: bool
    loss: Loss
    seed: int = 0


@dataclass(frozen=True)
class SlowLink:
    """A site's bytes per second from its round ``first`` to ``last``, or else for good."""

    site: int
    rate: float
    first: int
    last: int | None
    is_uplink_only: bool = False


@dataclass(frozen=True)
class BlockedPair:
    """No packet passes between two sites while the first is in the rounds ``first`` to ``last``."""

    sites: tuple[int, int]
    first: int
    last: int | None = None


@dataclass(frozen=True)
class Case:
    """A run of several sites.

    Attributes:
        trainings: each site's seconds for a round.
        uses_init: whether the sites use the files of ``init --site``. If not, they have the
            defaults of ``join`` and different start weights, and most get a new port at each start.
        settings: further keys for all sites.
        hidden: the sites that nobody can dial. If there are any, a bootstrap node relays.
        relays, later_relays: the sites with ``network.relay``; the latter only after a restart.
        calls_sum: whether the program calls ``sum`` before each training.
        values: in each of the model's tensors.
        rate: the bytes per second of the slowest possible link.
        node_delay: the seconds from the bootstrap node to the middle of the network.
        slow_links: if there are any, ``DeadlineSwarm`` runs the case.
        longest_job: the most seconds that a call in a worker thread takes.
        program: a loop over "rounds", a loop with "attach", or a "trainer" with the callbacks'
            schedule. A loop with "own count" has attach too, but reads nothing from its site.
        go_on_after: the seconds after which users follow the advice to create ``go-on``, if ever.
        held_share: as in ``Timeline``.
        cut: if there is one, ``CutSwarm`` runs the case.
    """

    trainings: tuple[float, ...]
    rounds: int = 2
    faults: tuple[Fault, ...] = ()
    uses_init: bool = True
    settings: dict[str, Any] = field(default_factory=dict)
    hidden: tuple[int, ...] = ()
    blocked: tuple[BlockedPair, ...] = ()
    relays: tuple[int, ...] = ()
    later_relays: tuple[int, ...] = ()
    calls_sum: bool = False
    values: int = 512
    rate: float = 1e6
    slow_links: tuple[SlowLink, ...] = ()
    longest_job: float = 0.003
    seed: int = 0
    program: Literal["rounds", "attach", "own count", "trainer"] = "rounds"
    go_on_after: float | None = None
    held_share: float = 0.0
    node_delay: float = NODE_DELAY
    cut: Cut | None = None

    @property
    def momentum(self) -> float:
        return MOMENTUM if self.settings.get("federate.aggregator") == "nesterov" else 0.0

    @property
    def outlasts_patience(self) -> bool:
        """Whether long faults can use up a patience of ten minutes or more."""
        patience = max(600, self.settings.get(PATIENCE, 86_400 if self.uses_init else 0))
        return sum(fault.seconds for fault in self.faults) + RETURN_SECONDS > patience

    @property
    def is_secure(self) -> bool:
        return bool(self.settings.get("federate.secure_sums"))

    @property
    def is_patient(self) -> bool:
        """Whether the settings promise that rounds wait for a site that is away."""
        if "bittorrent.timeout" in self.settings:
            return False
        if PATIENCE in self.settings:
            return self.settings[PATIENCE] > 0
        is_long = max(self.trainings) > LONG_ROUND and "federate.sample" not in self.settings
        return self.uses_init or (is_long and all(fault.round > 1 for fault in self.faults))


@dataclass(frozen=True)
class Outcome:
    """What a run has shown.

    Attributes:
        problems: the checks that have failed.
        missed: the faults that were not injected, because their site had finished.
        seconds: of virtual time.
        trace: a hash of all traffic.
        exemptions: for each check that was switched off, also for a part of the run, the reason.
        figures: what a ``LearningCase`` or ``HealthyCase`` has measured, by name.
    """

    problems: list[str]
    missed: list[Fault]
    log: list[str]
    seconds: float
    cpu_seconds: float
    trace: str
    exemptions: dict[str, str] = field(default_factory=dict)
    figures: dict[str, float] = field(default_factory=dict)


def draw_case(seed: int) -> Case:
    """Draw a case; most are small and have no deadline."""
    rng = random.Random(seed)
    count, rounds = rng.choice([2, 2, 2, 3, 3, 3, 3, 4]), rng.choice([2, 2, 3])
    slowest = draw_spread(rng, 2, 15)
    trainings = tuple(draw_spread(rng, slowest / 5, slowest) for _ in range(count))
    settings = _draw_features(rng, count)
    uses_init = rng.random() < 0.6 or "federate.secure_sums" in settings
    if rng.random() < 0.15:
        settings |= {"federate.train_timeout": 2 * slowest, "bittorrent.timeout": 30}
    elif rng.random() < 0.1:
        settings[PATIENCE] = 0
    elif not uses_init and rng.random() < 0.6:
        settings[PATIENCE] = 600
    elif not uses_init and rng.random() < 0.5:
        trainings = (*trainings[1:], LONG_ROUND + 15)
    faults = [_draw_fault(rng, trainings, rounds) for _ in range(rng.choice([1, 1, 2, 3]))]
    if sum(fault.kind == "lost weights" for fault in faults) > 1:  # somebody must keep them
        faults = faults[:1]
    hidden = rng.sample(range(count), rng.randint(1, count)) if rng.random() < 0.25 else []
    case = Case(
        trainings,
        rounds,
        tuple(faults),
        uses_init,
        settings,
        tuple(sorted(hidden)),
        calls_sum=rng.random() < 0.2,
        values=rng.choice([512, 512, 4096]),
        longest_job=rng.choice([0.003, 0.2]),
        seed=seed,
        program=rng.choice(["rounds", "attach", "trainer"]),
    )
    if "federate.overlap" not in settings and rng.random() < 0.25:
        settings["federate.aggregator"] = "nesterov"
    settings["federate.drift_correction"] = rng.choice(["auto", "off"])
    with_absence = _draw_absence(rng, case)
    needs_all = (count == 2 or (count == 3 and case.is_secure)) and case.is_patient
    return _draw_stranding(rng, case) if needs_all and rng.random() < 0.3 else with_absence


def with_new_key(case: Case) -> Case:
    """In some open swarms, add a quick restart without a state directory to the faults."""
    rng = random.Random(f"new key {case.seed}")
    loses_weights = any(fault.kind == "lost weights" for fault in case.faults)
    if case.uses_init or rng.random() >= 0.3 or loses_weights:  # somebody must keep the weights
        return case
    drawn = _draw_fault(rng, case.trainings, case.rounds)
    fault = replace(
        drawn,
        kind=rng.choice(["interrupt", "interrupt", "kill"]),
        site=max(1, drawn.site),  # the others join through the first site's key
        seconds=draw_spread(rng, 0.5, 10),
        has_new_key=True,
    )
    # With two further rounds, the run is seldom over when the site is back.
    return replace(case, faults=(*case.faults, fault), rounds=max(case.rounds, fault.round + 2))


def draw_slowdowns(seed: int, sites: int) -> list[float]:
    """Return a factor for each site's training time. Up to a third of the sites are far slower."""
    rng = random.Random(f"machines {seed}")
    slow = rng.sample(range(sites), rng.randint(1, max(1, sites // 3)))
    return [draw_spread(rng, *((2, 8) if site in slow else (0.8, 1.2))) for site in range(sites)]


def with_slow_machines(case: Case) -> Case:
    """Return a case with unequal trainings, and without settings that rule out short rounds."""
    factors = draw_slowdowns(case.seed, len(case.trainings))
    trainings = tuple(round(min(case.trainings) * factor, 1) for factor in factors)
    settings = case.settings | {"federate.overlap": False, "federate.drift_correction": "off"}
    if "federate.train_timeout" in settings:
        settings["federate.train_timeout"] = 2 * max(trainings)
    # A loop with its own count does not learn of the steps that it has skipped.
    program = "attach" if case.program == "own count" else case.program
    return with_drawn_mode(replace(case, trainings=trainings, settings=settings, program=program))


def with_drawn_mode(case: Case) -> Case:
    """Give a case with slow links the mode reduce, if its seed is odd."""
    if not case.slow_links or case.seed % 2 == 0:
        return case
    settings = case.settings | {"topology.type": "full"}  # with which `auto` chooses that mode
    settings.pop("bittorrent.fill", None)
    return replace(case, settings=settings)


def with_distant_relay(case: Case) -> Case:
    """Hide all sites, move their relay far away, and give them a model for further connections."""
    delay = random.Random(f"relay {case.seed}").uniform(0.02, 0.07)
    hidden = tuple(range(len(case.trainings)))
    return replace(case, hidden=hidden, node_delay=delay, values=1 << 18, rate=4e5)


def with_holds(case: Case) -> Case:
    """Return a case with the holds that its seed draws."""
    return replace(case, held_share=draw_held_share(case.seed))


def _draw_stranding(rng: random.Random, case: Case) -> Case:
    """Keep a site that the others need away for longer than they wait."""
    return replace(
        case,
        faults=(replace(case.faults[0], seconds=draw_spread(rng, 60, 120)),),
        uses_init=True,  # an open swarm waits for newcomers instead
        settings=case.settings | SHORT_PATIENCE,
        program=rng.choice(["attach", "own count", "trainer"]),
    )


def _draw_absence(rng: random.Random, case: Case) -> Case:
    """In some cases, make the last fault a long one, or let its site leave for good."""
    *faults, last = case.faults
    chance = rng.random()
    go_on_after = None
    if chance < 0.15:
        last = replace(last, seconds=draw_spread(rng, 130, 900))
        go_on_after = rng.choice([None, None, 100])
    elif chance < 0.35:
        last = replace(last, kind=rng.choice(FOR_GOOD), seconds=0)
        if last.kind == "early end":
            last = replace(last, phase="training", delay=0)
        faults = [fault for fault in faults if fault.kind != "lost weights"]
        # A day of real peers would take minutes, so somebody ends such a wait.
        go_on_after = rng.choice([20, 100] if case.uses_init else [20, None])
    return replace(case, faults=(*faults, last), go_on_after=go_on_after)


def _draw_features(rng: random.Random, count: int) -> dict[str, Any]:
    choices: list[dict[str, Any]] = [
        {},
        {},
        {"federate.mode": "swarm"},
        {"federate.mode": "reduce", "topology.type": "full"},
        {"federate.overlap": True},
    ]
    if count >= 3:
        choices += [{"federate.secure_sums": True}] * 2 + [{"federate.sample": count - 1}]
    if count >= 4:
        choices += [{"topology.group_size": 2}] * 3
    return rng.choice(choices)


def _draw_fault(rng: random.Random, trainings: tuple[float, ...], rounds: int) -> Fault:
    kinds = ["outage", "kill"] * 3 + ["freeze", "power cut", "lost weights", "interrupt", "error"]
    kind, site = rng.choice(kinds), rng.randrange(len(trainings))
    phase = "training" if kind == "error" else rng.choice(["training", "waiting", "transfer"])
    longest = {"training": trainings[site], "waiting": max(trainings) - trainings[site]}
    delay = round(rng.uniform(0, longest.get(phase) or 0.3), 3)
    return Fault(kind, site, rng.randint(1, rounds), phase, delay, draw_spread(rng, 2, 90))


def draw_spread(rng: random.Random, low: float, high: float) -> float:
    """Draw a number whose logarithm is uniform."""
    return round(low * (high / low) ** rng.random(), 1)
