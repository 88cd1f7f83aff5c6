"""Compares a constant and a falling learning rate at four sites that miss rounds.

Real peers with ``attach`` and a deadline learn scikit-learn's digits on virtual time.
"""

import argparse
from itertools import product
from statistics import fmean

from tests.virtual.cases import Case, Link, unattended_case
from tests.virtual.runner import open_runner

MISSED_SHARES = (0.0, 0.3)


def missed_rounds_case(missed_share: float, has_schedule: bool, seed: int) -> Case:
    """Return a run of ``stalling_loop.py``.

    Args:
        missed_share: the chance that a site stalls beyond the deadline in a round.
        has_schedule: whether the rate falls from twice the constant rate to zero, along a cosine.
    """
    return unattended_case(
        (10.0,) * 4,
        (Link(delay=0.015),) * 4,
        rounds=32,
        settings={"bittorrent.timeout": 5.0},
        task="noise",  # which the program does not use
        program="falling rate" if has_schedule else "constant rate",
        steps=15,
        stalled_share=missed_share,
        seed=seed,
    )


def main() -> None:
    """Print the accuracy of the final model, for each seed and in the mean."""
    parser = argparse.ArgumentParser("python -m tests.virtual.missed_rounds", description=__doc__)
    parser.add_argument("--seeds", type=int, default=6, help="how many to run (default: 6)")
    seeds = range(parser.parse_args().seeds)
    with open_runner() as run:
        for share, has_schedule in product(MISSED_SHARES, (False, True)):
            cases = (missed_rounds_case(share, has_schedule, seed) for seed in seeds)
            figures = [run(case).figures for case in cases]
            accuracies = [each["accuracy"] for each in figures]
            print(
                f"stalls in {share:.0%} of the rounds, {'cosine' if has_schedule else 'constant'}: "
                f"{fmean(accuracies):.1f} ({' '.join(f'{each:.1f}' for each in accuracies)}); "
                f"{fmean(each['counted'] for each in figures):.0%} of the updates have counted",
                flush=True,
            )


if __name__ == "__main__":
    main()
