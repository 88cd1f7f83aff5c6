"""Cases of which the seed draws everything: scenario, size, deadline, patience and settings.

``python -m tests.simulation.drawn_cases FIRST COUNT`` runs them, and prints those that fail.
"""

import argparse
import random
import sys
from dataclasses import replace

from simulation.fault_injector import FOR_GOOD, Fault
from simulation.scenarios import SCENARIOS
from simulation.seed_runner import run_seeds
from simulation.simulated_run import Case
from simulation.waiting_invariants import NAMES
from tests.simulation.exemptions import describe_exemptions

LONG = ("hour", "pace")  # their seeds cost ten times as much
WEIGHTS = {name: 1 if name in ("calm", *LONG) else 4 for name in SCENARIOS} | {
    "absence": 8,
    "midway": 12,
}


def draw_case(seed):
    """Most are small, as consortia are, and have no deadline, as users have none."""
    rng = random.Random(f"case {seed}")
    (scenario,) = rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
    (peers,) = rng.choices([2, 3, 4, 5, 8], [25, 45, 20, 9, 1])
    (chunks,) = rng.choices([2, 3, 8], [80, 17, 3])
    has_deadline = rng.random() < 0.25
    case = Case(
        scenario,
        peers,
        rounds=rng.choice([3, 3, 3, 5]),
        seed=seed,
        chunks=chunks,
        deadline=has_deadline,
        absence_timeout=None if has_deadline else rng.choice([None, 900, 900]),
        **rng.choice([{"mode": "auto"}, {"draws_settings": True}]),
        makes_sums=rng.random() < 0.15,
        changes=rng.choice([{}, {}, {"federate.drift_correction": "auto"}]),
        spares_peers=False,
        go_on_after=rng.choice([None, None, None, 20, 100]),
    )
    if peers <= 3 and not has_deadline and random.Random(f"alone {seed}").random() < 0.3:
        case = replace(case, ends_if_alone=True)
    if rng.random() < 0.15:
        at = round(rng.uniform(0.5, case.rounds) * case.conditions().round_seconds, 2)
        departure = Fault(at, rng.choice(FOR_GOOD), rng.randrange(10) / 10, 0)
        return replace(case, faults=(*case.all_faults(), departure))
    return case


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("count", type=int)
    parser.add_argument("--jobs", type=int, default=1)
    args = parser.parse_args()
    exemptions = []
    summary = run_seeds(
        map(draw_case, range(args.first, args.first + args.count)),
        args.jobs,
        lambda result: print(f"seed {result.case.seed}: {result.violation}", flush=True),
        lambda result: exemptions.append(result.exemptions),
    )
    print(
        f"{len(summary.failed)} of {summary.seeds} seeds failed in {summary.seconds:.0f} s; "
        f"{summary.skipped} of {summary.faults} faults were not injected"
    )
    print(*describe_exemptions(NAMES, exemptions), sep="\n")
    return bool(summary.failed)


if __name__ == "__main__":
    sys.exit(main())
