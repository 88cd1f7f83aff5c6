"""Compares a constant and a falling learning rate at four sites that miss rounds.

Real peers with ``attach`` and a deadline learn scikit-learn's digits on virtual time.
"""

from __future__ import annotations

import argparse
from dataclasses import dataclass
from itertools import product
from statistics import fmean

MISSED_SHARES = (0.0, 0.3)


@dataclass(frozen=True)
class MissedRoundsCase:
    """A run of ``StallingSwarm``.

    Attributes:
        missed_share: the chance that a site stalls beyond the deadline in a round.
        has_schedule: whether the rate falls from twice the constant rate to zero, along a cosine.
    """

    missed_share: float
    has_schedule: bool
    seed: int


def main() -> None:
    """Print the accuracy of the final model, for each seed and in the mean."""
    from tests.virtual.runner import open_runner  # which imports the case

    parser = argparse.ArgumentParser("python -m tests.virtual.missed_rounds", description=__doc__)
    parser.add_argument("--seeds", type=int, default=6, help="how many to run (default: 6)")
    seeds = range(parser.parse_args().seeds)
    with open_runner() as run:
        for share, has_schedule in product(MISSED_SHARES, (False, True)):
            figures = [run(MissedRoundsCase(share, has_schedule, seed)).figures for seed in seeds]
            accuracies = [each["accuracy"] for each in figures]
            print(
                f"stalls in {share:.0%} of the rounds, {'cosine' if has_schedule else 'constant'}: "
                f"{fmean(accuracies):.1f} ({' '.join(f'{each:.1f}' for each in accuracies)}); "
                f"{fmean(each['counted'] for each in figures):.0%} of the updates have counted",
                flush=True,
            )


if __name__ == "__main__":
    main()
