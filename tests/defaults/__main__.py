"""Prints each program's scores with all seeds, and exits with 1 if the settings harm one."""

import argparse
import sys

import torch

from p2pfl_torrent.config import combine_sources
from tests.defaults.programs import PROGRAMS
from tests.defaults.swarm import PLAIN, SEEDS, TOLERANCE, settings_of_init, worst_scores


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.defaults", description=__doc__)
    parser.add_argument("programs", nargs="*", default=PROGRAMS, help="by default, all")
    parser.add_argument("--drift-correction", action="store_true", help="as the option of init")
    arguments = parser.parse_args()
    config = settings_of_init()
    if arguments.drift_correction:
        config = combine_sources(config, {"federate.drift_correction": "auto"})
    torch.set_num_threads(1)
    print("For each seed: the worst site's score with plain averaging, and the gain over that.")
    harmed = [name for name in arguments.programs if compare(name, config) < -TOLERANCE]
    print(f"Harmed: {', '.join(harmed) or 'none'}")
    return 1 if harmed else 0


def compare(name, config):
    """Print a line for each score of a program, and return the smallest gain."""
    rows = {}
    for seed in SEEDS:
        plain = worst_scores(PROGRAMS[name], PLAIN, seed)
        for score, value in worst_scores(PROGRAMS[name], config, seed).items():
            rows.setdefault(score, []).append((plain[score], value - plain[score]))
    for score, row in rows.items():
        print(f"{name:24}{score:12}", *(f"{plain:8.1f} {gain:+5.1f}" for plain, gain in row))
    return min(gain for row in rows.values() for _, gain in row)


if __name__ == "__main__":
    sys.exit(main())
