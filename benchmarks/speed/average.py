"""Measures how long it takes until all peers have the average of their updates.

    python -m benchmarks average --peers 10 --megabytes 23.5 --json -

Each peer is a process with an update. All are connected before the time starts, start at the same
moment, and the time ends when the last one has the average. Each repeat runs every system once, one
after the other, with new processes. The systems are

- ours, in the mode ``reduce``, with encryption, checksums and files;
- gloo's ``all_reduce``, which has none of them;
- hivemind's ``DecentralizedAverager``, which encrypts, with one group of all peers. The time starts
  when the group is complete.

A ratio is the median of the repeats' ratios. A system that cannot be installed or does not finish
is left out, and ``missing`` says why. All traffic is on loopback.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median

from benchmarks.harness.results_output import (
    MEGABYTES,
    PEERS,
    REPEATS,
    create_parser,
    format_table,
    write,
)
from benchmarks.speed.compare import Results, RoundTimings, measure, only_timing, prepared
from benchmarks.systems.environments import default_cache
from benchmarks.systems.measurement import Workload, write_updates
from benchmarks.systems.system_table import AVERAGING, OURS, System


def seconds_of(laps: Sequence[RoundTimings]) -> list[float]:
    """Return the seconds of each repeat."""
    return [only_timing(each).seconds for each in laps]


def ratios(laps: Mapping[str, Sequence[RoundTimings]]) -> dict[str, float]:
    """Return our time divided by that of each other system, as the median over the repeats."""
    ours = seconds_of(laps.get(OURS, ()))
    return {
        f"ours_over_{name}": median(
            [mine / their for mine, their in zip(ours, seconds_of(theirs), strict=False)]
        )
        for name, theirs in laps.items()
        if ours and name != OURS
    }


def result_of(results: Results) -> dict[str, object]:
    """Return the measurements as JSON."""
    return {
        "systems": {
            name: {
                "seconds": seconds_of(laps),
                "cpu_seconds": median([only_timing(each).cpu_seconds for each in laps]),
            }
            for name, laps in results.laps.items()
        },
        "ratios": ratios(results.laps),
        "models_equal": models_equal(results),
        "missing": results.missing,
    }


def models_equal(results: Results) -> bool:
    """Return whether all processes of all systems had the right average after each round."""
    return all(only_timing(each).equal for laps in results.laps.values() for each in laps)


def table(results: Results) -> list[str]:
    """Return the medians as a table."""
    over = ratios(results.laps)
    rows: list[dict[str, object]] = [
        {
            "system": name,
            "seconds": median(seconds_of(laps)),
            "CPU-s": median([only_timing(each).cpu_seconds for each in laps]),
            "ours over it": over.get(f"ours_over_{name}", ""),
            "average": "right" if all(only_timing(each).equal for each in laps) else "WRONG",
        }
        for name, laps in results.laps.items()
    ]
    missing = [f"{name} is missing: {why}" for name, why in results.missing.items()]
    return [*(format_table(rows) if rows else []), *missing]


def chosen(text: str) -> list[System]:
    """Parse a comma-separated list of systems.

    Raises:
        argparse.ArgumentTypeError: a name is unknown.
    """
    names = [name.strip() for name in text.split(",")]
    unknown = [name for name in names if name not in AVERAGING]
    if unknown:
        raise argparse.ArgumentTypeError(
            f"no system is called {unknown[0] or 'nothing'}: use {', '.join(AVERAGING)}"
        )
    return [AVERAGING[name] for name in dict.fromkeys(names)]


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    args = arguments(argv)
    results = Results()
    pythons = prepared(args.systems, args.cache, results)
    with tempfile.TemporaryDirectory(prefix="p2pfl-benchmark-") as directory:
        write_updates(Path(directory), args.peers, args.megabytes)
        work = Workload(args.peers, "full", Path(directory), needs_average=True)
        measure(args.systems, pythons, work, dict.fromkeys(AVERAGING, args.repeats), results)
    what = {"peers": args.peers, "megabytes": args.megabytes, "repeats": args.repeats}
    write(args.json, {**what, **result_of(results)}, table(results))
    return 0 if results.laps and models_equal(results) else 1


def arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the command line."""
    what = "Until all peers have the average: ours beside gloo and hivemind."
    parser = create_parser("average", what, PEERS, MEGABYTES, REPEATS)
    add = parser.add_argument
    names = f"of {', '.join(AVERAGING)}; default all"
    add("--systems", type=chosen, default=",".join(AVERAGING), metavar="A,B", help=names)
    where = "where environments are kept; default %(default)s"
    add("--cache", type=Path, default=default_cache(), metavar="DIR", help=where)
    return parser.parse_args(argv)
