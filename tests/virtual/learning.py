"""Lets real peers learn on virtual time, and prints what the model knows of slow sites' digits."""

import argparse
import sys
from statistics import fmean

from tests.virtual.cases import Case, draw_slowdowns, with_min_work
from tests.virtual.learning_cases import draw_learning_case, model_bytes, with_slowdowns
from tests.virtual.machine_options import add_machine_options
from tests.virtual.runner import open_runner

LEAST_REFERENCE = 20  # percent; below it, even the reference has hardly learned the rare digits
MEAN_RARE_LOSS = 5  # points
MOST_RARE_LOSS = 20
MEAN_OTHERS_LOSS = 2
HEADER = (
    "seed  sites  kB    deadline  training  case            "
    "rare digits: swarm, dropping, undisturbed;  other digits: likewise;  one model;  exchange"
)

Figures = dict[str, float]


def rare_loss(figures: Figures) -> float:
    """Return by how many points the rare digits are below the reference that drops updates."""
    return figures["dropping rare"] - figures["swarm rare"]


def others_loss(figures: Figures) -> float:
    """Return by how many points the other digits are below the lower reference."""
    return min(figures["dropping others"], figures["undisturbed others"]) - figures["swarm others"]


def main() -> int:
    """Run a range of seeds; return 1 if any has failed, or if the model knows too little."""
    parser = argparse.ArgumentParser(prog="python -m tests.virtual.learning", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--seeds", type=int, default=1, help="how many to run (default: 1)")
    parser.add_argument("--log", action="store_true", help="print each case and its events")
    add_machine_options(parser)
    options = parser.parse_args()
    if options.seeds < 1:
        parser.error("--seeds must be 1 or more")
    results: dict[int, Figures] = {}
    has_problems = False
    print(HEADER)
    with open_runner() as run:
        for seed in range(options.seed, options.seed + options.seeds):
            case = with_min_work(draw_learning_case(seed), options.min_work)
            if options.unequal or options.min_work < 1:
                case = with_slowdowns(case, draw_slowdowns(seed, len(case.links)))
            outcome = run(case)
            if options.log:
                print(case, *outcome.log, sep="\n")
            print(describe(case, outcome.figures), *outcome.problems, sep="\n  ", flush=True)
            has_problems |= bool(outcome.problems)
            if "swarm rare" in outcome.figures:
                results[seed] = outcome.figures
    return 0 if results and _print_verdict(results) and not has_problems else 1


def describe(case: Case, figures: Figures) -> str:
    """Return a row of the table."""
    row = (
        f"{case.seed:<6}{len(case.links):<7}{model_bytes(case.width) // 1000:<6}"
        f"{case.deadline:<10}{min(case.trainings):<10.1f}{case.label:<16}"
    )
    if "swarm rare" not in figures:
        return row
    for digits in ("rare", "others"):
        for run in ("swarm", "dropping", "undisturbed"):
            row += f"{figures[f'{run} {digits}']:6.1f}"
        row += ";"
    return f"{row}{figures['rounds with one model']:3.0f};{figures['exchange seconds']:5.1f} s"


def _print_verdict(results: dict[int, Figures]) -> bool:
    """Print the losses of all seeds together, and return whether they are within the limits."""
    apart = [seed for seed, each in results.items() if each["dropping rare"] < LEAST_REFERENCE]
    rare = [rare_loss(each) for seed, each in results.items() if seed not in apart] or [0.0]
    others = fmean(map(others_loss, results.values()))
    print(
        f"Points below the reference: on the rare digits {fmean(rare):.1f} in the mean and "
        f"{max(rare):.1f} at most, on the others {others:.1f} in the mean. "
        f"Seeds whose reference has hardly learned the rare digits: {apart or 'none'}"
    )
    knows_rare = fmean(rare) <= MEAN_RARE_LOSS and max(rare) <= MOST_RARE_LOSS
    return knows_rare and others <= MEAN_OTHERS_LOSS


if __name__ == "__main__":
    sys.exit(main())
