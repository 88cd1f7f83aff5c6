"""Describes a run, and what it has shown. All kinds of cases are values of one ``Case``."""

import math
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
    "sleep",
    "jammed downlink",
    "slow averages",
    "slow merges",
]
Phase = Literal["training", "waiting", "transfer"]
ProgramName = Literal["rounds", "attach", "own count", "trainer", "constant rate", "falling rate"]
TaskName = Literal["ledger", "ledger from zero", "tally", "noise", "digits", "marked digits"]
Loss = Literal["nothing", "everything", "contents", "some"]

PAUSES = ("outage", "freeze", "sleep", "jammed downlink")  # the process survives these
FOR_GOOD = ("early end", "gone")
SLOW_JOBS = {"slow averages": "average", "slow merges": "merge"}  # methods of RoundMerger
OWN_MODELS = ("neighbour", "fragment")  # the modes without a common model
KBIT = 125  # bytes per second
FAST = 20_000 * KBIT
MOMENTUM = 0.5  # the default of nesterov
RETURN_SECONDS = 60.0  # after a fault, within which the others have met the site again
PATIENCE = "federate.absence_timeout"
SHORT_PATIENCE = {PATIENCE: 30, "federate.wait_timeout": 30}
NODE_DELAY = 0.005  # seconds, unless a case has another
SLOW_MACHINE = 1.6  # times the shortest training; ``draw_slowdowns`` leaves a gap there
LONG_ROUND = 60.0  # seconds; after a longer round, peers wait for each other with nothing set


@dataclass(frozen=True)
class Fault:
    """Something that happens to a site. If it ends the program for a time, that is started again.

    Attributes:
        kind: "lost weights" is a kill that also deletes the checkpoints. For good, a loop has an
            "early end", or a site is killed and "gone". "sleep" is a freeze and an outage. With a
            "jammed downlink", the site receives next to nothing. With "slow averages", each of its
            jobs as a lead or checker takes so many ``seconds`` longer, from ``round`` to
            ``last_round``; with "slow merges", each of its merges does.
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
    last_round: int | None = None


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
class Link:
    """A site's link. Its rates are the bytes per second of its downlink.

    Attributes:
        cut: the rounds in which it has only ``cut_rate``.
        downlink_factor: how many times as fast as the uplink the downlink is.
        delay: as in ``Machine``. A round trip is twice the sum of two delays.
        drift: the rate in each round, if that varies although the link is healthy.
        stays_cut: whether the last cut lasts for good.
        is_cut_upwards: whether a cut leaves the downlink as it is.
        is_slow: whether even ``rate`` may be too little for a deadline.
    """

    rate: float = FAST
    cut: tuple[int, ...] = ()
    cut_rate: float = 0.0
    downlink_factor: float = 1.0
    delay: float = 0.02
    drift: tuple[float, ...] = ()
    stays_cut: bool = False
    is_cut_upwards: bool = False
    is_slow: bool = False

    @property
    def is_healthy(self) -> bool:
        return not (self.cut or self.is_slow)

    def is_cut_in(self, round: int) -> bool:
        return round in self.cut or (self.stays_cut and round > self.cut[-1])

    def rate_in(self, round: int) -> float:
        if self.is_cut_in(round):
            return self.cut_rate
        return self.drift[round - 1] if self.drift and round else self.rate


@dataclass(frozen=True)
class BlockedPair:
    """No packet passes between two sites while the first is in the rounds ``first`` to ``last``."""

    sites: tuple[int, int]
    first: int
    last: int | None = None


@dataclass(frozen=True)
class Split:
    """No packet passes between the sites of ``part`` and the others.

    Attributes:
        begins_after: seconds after any site has begun the round ``first``.
        heals_after: seconds after any site has begun the round ``last``, or after the split has
            begun, whichever is later.
        longest: the seconds after which it heals anyway, since both parts may be waiting.
    """

    part: tuple[int, ...]
    first: int
    begins_after: float
    last: int
    heals_after: float
    longest: float


@dataclass(frozen=True)
class Case:
    """A run of several sites. The defaults are those of a run with faults.

    Attributes:
        trainings: each site's seconds for a round.
        uses_init: whether the sites use the files of ``init --site``. If not, they have the
            defaults of ``join`` and different start weights.
        settings: further keys for all sites.
        is_strict: whether every fault must be injected, and every site must leave with the common
            model, even one that was warned that it does not.
        longest_run: the seconds after which a run counts as stuck, beside those of its faults.

        task: what the sites train; see ``tasks.py``.
        samples: of each site, for a tally.
        values: in each tensor of a ledger, a tally or noise.
        width: of the two hidden layers that learn digits.
        rare_sites: so many sites, the last ones, alone have the digits 8 and 9.

        program: a loop over "rounds", a loop with "attach", or a "trainer" with the callbacks'
            schedule. A loop with "own count" has attach too, but reads nothing from its site.
            The loops with a "constant rate" and a "falling rate" train a model of their own.
        steps: of a training.
        reports_progress: whether a loop over rounds reports each step.
        leaves_when_alone: whether that loop ends after a round without any other site.
        calls_sum: whether the program calls ``sum`` before each training.
        stalled_share: the chance that a loop with a rate stalls beyond the deadline in a round.
        is_attended: whether users follow the advice to start programs again.
        go_on_after: the seconds after which users follow the advice to create ``go-on``, if ever.

        links: one for each site. If there are none, they are drawn.
        rate: the bytes per second of the slowest link that may be drawn.
        link_lag: a link has the rate of its site's round, but lags by at most so many rounds
            behind the foremost site. Otherwise a slow link could keep itself slow.
        has_fixed_ports: if not, most sites without ``init`` get a new port at each start.
        hidden: the sites that nobody can dial. If there are any, a bootstrap node relays.
        has_node: whether the sites meet at such a node anyway.
        node_delay: the seconds from the bootstrap node to the middle of the network.
        relays, later_relays: the sites with ``network.relay``; the latter only after a restart.

        start_gap: the least and most seconds between the starts of two sites.
        longest_job: the most seconds that a call in a worker thread takes.
        held_share: as in ``Timeline``.
        decides: whether the last site is the decider of the round in which its trouble begins.
        false_downlink: the bytes per second that site 1 claims for its downlink, if it lies.
        planted_wait: as for ``plant_idle_wait``, to show that the invariants notice it.
        counts_calls: whether the sites' costs include their calls of Python functions.
        label: describes how the case was drawn.
    """

    trainings: tuple[float, ...]
    rounds: int = 2
    faults: tuple[Fault, ...] = ()
    uses_init: bool = True
    settings: dict[str, Any] = field(default_factory=dict)
    seed: int = 0
    is_strict: bool = False
    longest_run: float = 1500.0

    task: TaskName = "ledger"
    samples: tuple[int, ...] = ()
    values: int = 512
    width: int = 128
    rare_sites: int = 1

    program: ProgramName = "rounds"
    steps: int = 4
    reports_progress: bool = True
    leaves_when_alone: bool = False
    calls_sum: bool = False
    stalled_share: float = 0.0
    is_attended: bool = True
    go_on_after: float | None = None

    links: tuple[Link, ...] = ()
    rate: float = 1e6
    link_lag: int = 0
    has_fixed_ports: bool = False
    hidden: tuple[int, ...] = ()
    has_node: bool = False
    node_delay: float = NODE_DELAY
    blocked: tuple[BlockedPair, ...] = ()
    split: Split | None = None
    relays: tuple[int, ...] = ()
    later_relays: tuple[int, ...] = ()

    start_gap: tuple[float, float] = (0.1, 0.5)
    longest_job: float = 0.003
    held_share: float = 0.0
    cut: Cut | None = None
    decides: bool = False
    false_downlink: int = 0
    planted_wait: float = 0.0
    counts_calls: bool = False
    label: str = ""

    @property
    def deadline(self) -> float:
        return self.settings.get("bittorrent.timeout", math.inf)

    @property
    def has_own_models(self) -> bool:
        return self.settings.get("federate.mode") in (*OWN_MODELS, "independent")

    @property
    def has_noise(self) -> bool:
        return "privacy.clip_norm" in self.settings

    @property
    def has_slow_links(self) -> bool:
        return not all(link.is_healthy for link in self.links)

    def is_healthy(self, site: int) -> bool:
        """Whether nothing is wrong with a site's link and machine."""
        has_slow_link = bool(self.links) and not self.links[site].is_healthy
        has_slow_machine = self.trainings[site] >= SLOW_MACHINE * min(self.trainings)
        has_fault = any(fault.site == site for fault in self.faults)
        return not (has_slow_link or has_slow_machine or has_fault)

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
        figures: what ``figures.py`` has measured, by name.
        finals: a hash of each site's final model; empty if it has none.
    """

    problems: list[str]
    missed: list[Fault]
    log: list[str]
    seconds: float
    cpu_seconds: float
    trace: str
    exemptions: dict[str, str] = field(default_factory=dict)
    figures: dict[str, float] = field(default_factory=dict)
    finals: list[str] = field(default_factory=list)


def unattended_case(trainings: tuple[float, ...], links: tuple[Link, ...], **fields: Any) -> Case:
    """Return a case whose sites join by an address, and loop over rounds with nobody watching."""
    usual = Case(
        trainings,
        links=links,
        uses_init=False,
        has_fixed_ports=True,
        reports_progress=False,
        is_attended=False,
        start_gap=(0.2, 0.2),
    )
    return replace(usual, **fields)


def with_holds(case: Case) -> Case:
    """Return a case with the holds that its seed draws."""
    return replace(case, held_share=draw_held_share(case.seed))


def with_min_work(case: Case, share: float) -> Case:
    """Return a case whose slow sites may end their rounds after this share of their steps."""
    settings = case.settings | {"federate.min_work": share}
    return replace(case, settings=settings) if share < 1 else case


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
    if not case.has_slow_links or case.seed % 2 == 0:
        return case
    settings = case.settings | {"topology.type": "full"}  # with which `auto` chooses that mode
    settings.pop("bittorrent.fill", None)
    return replace(case, settings=settings)


def draw_spread(rng: random.Random, low: float, high: float) -> float:
    """Draw a number whose logarithm is uniform."""
    return round(low * (high / low) ** rng.random(), 1)
