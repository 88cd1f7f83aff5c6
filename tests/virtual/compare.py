"""Runs seeded cases on the working tree and on another commit, and prints both rates of failure.

    python -m tests.virtual.compare main tests/virtual/suite/test_deadlines.py -k inner_site
    python -m tests.virtual.compare main --drawn --deadlines --seed 2000 --seeds 50

Further arguments are passed to pytest, or with --drawn to `python -m tests.virtual`. Only the
library is taken from the commit, so both sides have the working tree's cases and checks.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import xml.etree.ElementTree as ET
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LIBRARY = "p2pfl_torrent"
HARNESS = ("tests", "testnet", "simulation", "scripts", "benchmarks", "examples")

Results = dict[str, dict[int, bool]]
"""Whether each seed has failed, by the name of the case."""


def check_out(commit: str, folder: Path) -> None:
    """Fill a folder with a commit's library and the working tree's tests."""
    archive = subprocess.run(
        ["git", "archive", commit, LIBRARY], cwd=ROOT, capture_output=True, check=False
    )
    if archive.returncode:
        sys.exit(f"Cannot read the commit {commit}: {archive.stderr.decode().strip()}")
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=folder, check=True)
    for name in HARNESS:
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "pyproject.toml", folder)


def run_tests(tree: Path, arguments: Sequence[str], seeds: range) -> Results:
    """Run pytest with each seed."""
    results: Results = defaultdict(dict)
    # An absolute path would select the working tree's test on both sides.
    relative = [each.removeprefix(f"{ROOT}{os.sep}") for each in arguments]
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.xml")
        command = ["pytest", "-q", f"--junitxml={report}", *relative]
        output = _run_module(tree, command, TEST_SEEDS=f"{seeds[0]}-{seeds[-1]}")
        tests = ET.parse(report).iter("testcase") if report.exists() else ()
    for test in tests:
        tags = {child.tag for child in test}
        found = re.fullmatch(r"(.*?)-?seed(\d+)\]", test.attrib["name"])
        if found and "skipped" not in tags:
            name = f"{test.attrib['classname']}::{found[1]}]".removesuffix("[]")
            results[name][int(found[2])] = not tags.isdisjoint(("failure", "error"))
    if not results:
        sys.exit(f"{output}\nNo seeded test has run: select a test of peers on virtual time.")
    return results


def run_drawn_cases(tree: Path, arguments: Sequence[str], seeds: range) -> Results:
    """Run the case that each seed draws."""
    command = ["tests.virtual", f"--seed={seeds[0]}", f"--seeds={len(seeds)}", *arguments]
    output = _run_module(tree, command)
    verdicts = re.findall(r"^seed (\d+): (passed|FAILED)", output, re.MULTILINE)
    if len(verdicts) < len(seeds):
        sys.exit(f"{output}\nOnly {len(verdicts)} of {len(seeds)} seeds have run.")
    return {"drawn cases": {int(seed): verdict == "FAILED" for seed, verdict in verdicts}}


def _run_module(tree: Path, command: Sequence[str], **variables: str) -> str:
    return subprocess.run(
        [sys.executable, "-m", *command],
        cwd=tree,
        env={**os.environ, "PYTHONPATH": str(tree), **variables},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    ).stdout


def _print_rates(title: str, results: Results) -> None:
    print(f"{title}:")
    for name, verdicts in results.items():
        failed = [seed for seed, has_failed in verdicts.items() if has_failed]
        listed = f" {failed}" if failed else ""
        print(f"  {name}: {len(failed)} of {len(verdicts)} seeds fail{listed}", flush=True)


def main(arguments: Sequence[str] | None = None) -> int:
    """Return 1 if a case fails more often on the working tree than on the commit."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.virtual.compare",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("commit", help="the commit to compare with")
    parser.add_argument("--drawn", action="store_true", help="let each seed draw its own case")
    parser.add_argument("--seed", type=int, default=1, help="the first seed (default: 1)")
    parser.add_argument("--seeds", type=int, default=10, help="how many to run (default: 10)")
    options, further = parser.parse_known_args(arguments)
    if options.seeds < 1:
        parser.error("--seeds must be 1 or more")
    if not options.drawn and not further:
        parser.error("name a test, or pass --drawn")
    seeds = range(options.seed, options.seed + options.seeds)
    run = run_drawn_cases if options.drawn else run_tests
    with tempfile.TemporaryDirectory() as folder:
        check_out(options.commit, Path(folder))
        after = run(ROOT, further, seeds)
        _print_rates("The working tree", after)
        before = run(Path(folder), further, seeds)
        _print_rates(options.commit, before)
    return int(any(sum(after[name].values()) > sum(before[name].values()) for name in after))


if __name__ == "__main__":
    sys.exit(main())
