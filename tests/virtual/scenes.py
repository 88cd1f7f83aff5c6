"""Runs ordinary swarms with a deadline on virtual time, and prints what their users get."""

import argparse
import sys
from dataclasses import replace

from tests.virtual.cases import Outcome
from tests.virtual.runner import open_runner
from tests.virtual.scene_cases import SCENES

FORMATS = {
    "kept": ".2f",
    "kept of others": ".2f",
    "score": ".1f",
    "undisturbed score": ".1f",
    "seconds": ".0f",
    "split rounds": ".0f",
}


def main() -> int:
    """Run some scenes with a range of seeds; return 1 if any has failed."""
    parser = argparse.ArgumentParser(prog="python -m tests.virtual.scenes", description=__doc__)
    parser.add_argument("part", nargs="?", default="", help="of the names of the scenes to run")
    parser.add_argument("--seed", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--seeds", type=int, default=1, help="how many to run (default: 1)")
    parser.add_argument("--log", action="store_true", help="print the events of each run")
    parser.add_argument(
        "--decides", action="store_true", help="let a site decide the round of its fault"
    )
    options = parser.parse_args()
    names = [name for name in SCENES if options.part in name]
    if not names:
        parser.error(f"no scene has such a name. The scenes are: {'; '.join(SCENES)}")
    has_failed = False
    with open_runner() as run:
        for name in names:
            for seed in range(options.seed, options.seed + options.seeds):
                outcome = run(replace(SCENES[name], seed=seed, decides=options.decides))
                if options.log:
                    print(*outcome.log, sep="\n")
                print(f"seed {seed}: {_describe(name, outcome)}", flush=True)
                has_failed |= bool(outcome.problems)
    return int(has_failed)


def _describe(name: str, outcome: Outcome) -> str:
    verdict = "FAILED" if outcome.problems else "passed"
    shown = (key for key in FORMATS if key in outcome.figures)
    figures = (f"{key} {outcome.figures[key]:{FORMATS[key]}}" for key in shown)
    return "\n  ".join([f"{verdict}; {name}: {', '.join(figures)}", *outcome.problems])


if __name__ == "__main__":
    sys.exit(main())
