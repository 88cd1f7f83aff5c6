"""``python -m tests.environments [NAME...] [-- ARGUMENTS]`` runs tests in other environments.

An environment that cannot be built is reported with the reason, and is no failure.
"""

import argparse
import os
import re
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from tests.environments.building import BUILT_VARIABLE, BuildError, build, environment
from tests.environments.selection import SELECTED

PYTEST = ("-m", "pytest", "-q", "-rfEs", "-p", "no:cacheprovider", "--timeout", "1200")
AT_A_TIME = 2
ALONE = "netem"  # its tests measure links


@dataclass(frozen=True)
class Outcome:
    """What became of one environment; ``state`` is "not built", "built", "passed" or "FAILED"."""

    name: str
    state: str
    text: str


def try_to_build(name: str) -> Outcome:
    began = time.monotonic()
    try:
        build(name)
    except BuildError as error:
        return Outcome(name, "not built", str(error))
    return Outcome(name, "built", f"after {time.monotonic() - began:.0f} s")


def run_tests(name: str, arguments: Sequence[str] = ()) -> Outcome:
    with environment(name).start(*PYTEST, *(arguments or SELECTED[name])) as process:
        output, _ = process.communicate()
    print(f"--- {name} ---\n{output}", flush=True)
    counts = re.findall(r"(?m)^.* in \d.*$", output)[-1:] or ["no result"]
    return Outcome(name, "FAILED" if process.returncode else "passed", counts[0])


def main() -> int:
    others = [name for name in SELECTED if name != "venv"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(others))
    parser.add_argument("--build", action="store_true", help="build them, and run no tests")
    parser.add_argument(
        "--without", action="append", default=[], choices=others, help="leave this one out"
    )
    parser.add_argument(
        "--skip-code", type=int, default=0, help="exit code if one cannot be built, and none fails"
    )
    words = sys.argv[1:]
    end = words.index("--") if "--" in words else len(words)
    options, arguments = parser.parse_args(words[:end]), words[end + 1 :]
    if unknown := set(options.names) - set(others):
        parser.error(f"there is no environment {min(unknown)}: use {', '.join(others)}")
    chosen = [name for name in options.names or others if name not in options.without]
    began = time.monotonic()
    os.environ["CI"] = "1"  # hypothesis tries the same examples everywhere
    with ThreadPoolExecutor(AT_A_TIME) as pool:
        outcomes = list(pool.map(try_to_build, chosen))
        if not options.build:
            built = [outcome.name for outcome in outcomes if outcome.state == "built"]
            os.environ[BUILT_VARIABLE] = " ".join(built)
            names = built if arguments else ["venv", *built]  # which takes longest
            outcomes = [outcome for outcome in outcomes if outcome.name not in built]
            together = [name for name in names if name != ALONE]
            outcomes += pool.map(partial(run_tests, arguments=arguments), together)
            if ALONE in names:
                outcomes.append(run_tests(ALONE, arguments))
    for outcome in outcomes:
        print(f"{outcome.name:10} {outcome.state}: {outcome.text}")
    print(f"The environments took {time.monotonic() - began:.0f} s.")
    states = {outcome.state for outcome in outcomes}
    if "FAILED" in states:
        return 1
    return options.skip_code if "not built" in states else 0


if __name__ == "__main__":
    sys.exit(main())
