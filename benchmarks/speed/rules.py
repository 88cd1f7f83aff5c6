"""Switches off each rule for speed in turn, and shows how much longer exchanges take without it.

    python -m benchmarks rules --json -

The real round runs on virtual time, as in ``benchmarks scaling``, but with fixed CPU times, so that
runs can be repeated. A figure is the time of the exchanges without the rule, divided by that with
it: of the rounds from the third on or of the last round, whichever differs more. Rules that protect
the model are not listed.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean
from unittest.mock import patch

from benchmarks.codings import NoiseLearner
from benchmarks.harness.cpu_costs import CpuCosts
from benchmarks.harness.learning_run import LearningRun
from benchmarks.harness.link_namespaces import LinkRates
from benchmarks.harness.results_output import create_parser, format_table, write
from benchmarks.speed.links import IOT, MBIT, devices_of
from benchmarks.speed.scaling import ScaledSwarm
from p2pfl_torrent.core.adaptation import rules
from p2pfl_torrent.core.model.depths import EXACT

MODEL_BYTES, FACTOR, ROUNDS = 20_000_000, 64, 6
COSTS = CpuCosts(update=1e-8, source=3e-9, average=1e-8, step=4e-9, message=3e-4)
TRAINING = 10.0  # seconds
HOME = LinkRates(10 * MBIT, 100 * MBIT)
DEVICES = [rates for _, rates in devices_of("seed", 9)]


@dataclass(frozen=True, slots=True)
class Swarm:
    """Sites with their links.

    Attributes:
        late: the seconds by which the last site trains longer than the others.
        knows_uplinks: whether the sites report their uplinks.
    """

    links: Sequence[LinkRates]
    late: float = 0.0
    knows_uplinks: bool = True
    settings: Mapping[str, object] = field(default_factory=dict)


SWARMS = {
    "equal": Swarm([HOME] * 6),
    "symmetric": Swarm([LinkRates(10 * MBIT, 10 * MBIT)] * 5),
    "devices": Swarm(DEVICES),
    "sensor": Swarm([*[HOME] * 4, IOT[1]]),
    "unmeasured": Swarm([*[HOME] * 4, IOT[1]], knows_uplinks=False),
    "late": Swarm([HOME] * 4, late=40.0),
    "lan": Swarm([LinkRates(1000 * MBIT, 1000 * MBIT)] * 4),
    "groups": Swarm(
        [rates for _, rates in devices_of("seed", 12)],
        settings={"topology.type": "groups", "topology.group_size": 4},
    ),
}

SWITCHES: dict[str, Mapping[str, object]] = {
    "fast members lead more": {"MAX_UPLINK_RATIO": 1.0},
    "slow members do not lead": {"SLOW_UPLINK_RATIO": 0.0},
    "fast leads forward at once": {"FAST_UPLINK_RATIO": math.inf},
    "owners send their own copies": {"sends_own_copies": lambda *_: False},
    "checkers ask the lead first": {"MAX_SPARE_SECONDS": 0.0},
    "shallow members do not lead": {"PUNCTUAL_DEPTH": 0},
    "delegates lead less": {"DELEGATE_WEIGHT": 1.0},
    "slow delegates act last": {"order_delegates": lambda members, uplinks: members},
    "no layers after a quick round": {"was_quick": lambda *_: False},
    "no layers in the last round": {"_can_omit_last_layers": lambda *_: False},
    "files follow the last depth": {"_file_depths": lambda layers, _: range(1, layers + 1)},
    "slow members are cut short": {"FAR_SLOWER": math.inf},
    "averages for slow downlinks": {"estimate_downlink": lambda *_: 0},
}
"""For each rule, what switches it off in the module ``rules``."""


def exchange_seconds(swarm: Swarm, seed: int) -> list[float]:
    """Return the seconds of each round, without the slowest training."""
    settings = {"federate.total_round_num": ROUNDS, "swarm.seed": seed, **swarm.settings}
    scaled = ScaledSwarm(swarm.links, settings, MODEL_BYTES, FACTOR, COSTS)
    learners = {
        peer: NoiseLearner(index, TRAINING + (swarm.late if peer == max(scaled.links) else 0.0))
        for index, peer in enumerate(scaled.links)
    }
    uplinks = scaled.uplinks() if swarm.knows_uplinks else {}
    run = LearningRun(scaled.make_network, learners, scaled.start, uplinks=uplinks)
    run.run()
    seconds, before = [], 0.0
    for round, close in sorted(run.world.nodes[min(scaled.links)].closed.items()):
        end = max(each.at for each in run.outcomes if each.round == round)
        is_coded = any(each.manifest.deepest_layer(0) != EXACT for each in close.contributions)
        own_work = (COSTS.step + (COSTS.update if is_coded else 0)) * MODEL_BYTES
        seconds.append(end - before - TRAINING - swarm.late + own_work)
        before = end
    return seconds


def measure(swarm: Swarm, seeds: int) -> tuple[float, float]:
    """Return the mean seconds of an exchange from the third round on, and of the last one."""
    runs = [exchange_seconds(swarm, seed) for seed in range(seeds)]
    return fmean(fmean(run[2:-1]) for run in runs), fmean(run[-1] for run in runs)


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser("rules", "what each rule for speed gains", ("--seeds", 2, "N"))
    parser.add_argument("--swarm", choices=SWARMS, action="append", help="default: all")
    parser.add_argument("--rule", choices=SWITCHES, action="append", help="default: all")
    args = parser.parse_args(argv)
    usual = {name: measure(SWARMS[name], args.seeds) for name in args.swarm or SWARMS}
    rows = []
    for rule in args.rule or SWITCHES:
        row: dict[str, object] = {"rule": rule}
        with patch.dict(vars(rules), SWITCHES[rule]):
            for name, seconds in usual.items():
                pairs = zip(measure(SWARMS[name], args.seeds), seconds, strict=True)
                row[name] = max((off / on for off, on in pairs), key=lambda r: abs(math.log(r)))
        rows.append(row)
    write(args.json, {"seconds": usual, "rows": rows}, format_table(rows))
    return 0
