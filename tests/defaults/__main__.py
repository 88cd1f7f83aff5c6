"""Prints each program's scores with all seeds, and exits with 1 if the settings harm one."""

import argparse
import sys
from statistics import fmean

import torch

from p2pfl_torrent.config import combine_sources
from tests.defaults.programs import PROGRAMS
from tests.defaults.swarm import (
    PLAIN,
    SEEDS,
    TOLERANCE,
    settings_of_init,
    with_adam_correction,
    worst_scores,
)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.defaults", description=__doc__)
    parser.add_argument("programs", nargs="*", default=PROGRAMS, help="by default, all")
    parser.add_argument("--drift-correction", action="store_true", help="as the option of init")
    parser.add_argument("--adam-correction", action="store_true", help="against the files of init")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    arguments = parser.parse_args()
    config = settings_of_init()
    if arguments.drift_correction:
        config = combine_sources(config, {"federate.drift_correction": "auto"})
    plain = PLAIN
    if arguments.adam_correction:
        plain = config
        config = with_adam_correction(config)
    torch.set_num_threads(1)
    print("For each seed: the worst site's score without the settings, and their gain.")
    gains = {name: compare(name, plain, config, arguments.seeds) for name in arguments.programs}
    print(f"Mean gain: {fmean(gain for each in gains.values() for gain in each):+.1f}")
    harmed = [name for name in gains if min(gains[name]) < -TOLERANCE]
    print(f"Harmed: {', '.join(harmed) or 'none'}")
    return 1 if harmed else 0


def compare(name, plain_config, config, seeds):
    """Print a line for each score of a program, and return all gains."""
    rows = {}
    for seed in seeds:
        plain = worst_scores(PROGRAMS[name], plain_config, seed)
        for score, value in worst_scores(PROGRAMS[name], config, seed).items():
            rows.setdefault(score, []).append((plain[score], value - plain[score]))
    for score, row in rows.items():
        print(f"{name:24}{score:12}", *(f"{plain:8.1f} {gain:+5.1f}" for plain, gain in row))
    return [gain for row in rows.values() for _, gain in row]


if __name__ == "__main__":
    sys.exit(main())
