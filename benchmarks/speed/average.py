"""Measures how long it takes until all peers have the average of their updates.

    python -m benchmarks average --peers 10 --megabytes 23.5 --json -

Each peer is a process with an update. All are connected before the time starts, start at the same
moment, and the time ends when the last one has the average. Each repeat runs every system once, one
after the other, with new processes. The systems are

- ours, in the mode ``reduce``, with encryption, checksums and files;
- the floor: a bare exchange on the same streams, also with checksums, signatures and files;
- gloo's ``all_reduce``, which has none of them;
- hivemind's ``DecentralizedAverager``, which encrypts, with one group of all peers. The time starts
  when the group is complete.

Of each system, the five rounds after the first are timed, and their median counts. In one more, one
of our peers counts the function calls of its network thread and the messages that it sends, which
hardly depend on the machine.

A ratio is the median of the repeats' ratios, without repeats that ended with a wrong average. A
system that cannot be installed or does not finish is left out, and ``missing`` says why. All
traffic is on loopback.
"""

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
from benchmarks.speed.compare import Results, RoundTimings, measure, prepared
from benchmarks.systems.child import COUNTED, OPEN
from benchmarks.systems.environments import default_cache
from benchmarks.systems.measurement import Workload, write_updates
from benchmarks.systems.system_table import AVERAGING, OURS, System


def seconds_of(laps: Sequence[RoundTimings]) -> list[float]:
    """Return the seconds of each repeat."""
    return [each[OPEN].seconds for each in laps]


def is_right(repeat: RoundTimings) -> bool:
    """Return whether all processes had the right average after each round of a repeat."""
    return all(timing.equal for timing in repeat.values())


def ratios(laps: Mapping[str, Sequence[RoundTimings]]) -> dict[str, float]:
    """Return our time divided by that of each other system, as the median over the repeats."""
    result = {}
    for name in (name for name in laps if name != OURS):
        pairs = zip(laps.get(OURS, ()), laps[name], strict=False)
        right = [seconds_of(pair) for pair in pairs if all(map(is_right, pair))]
        if right:
            result[f"ours_over_{name}"] = median(ours / theirs for ours, theirs in right)
    return result


def counts(results: Results) -> dict[str, float]:
    """Return the medians of what one of our peers has counted in a round."""
    counted = [each[COUNTED] for each in results.laps.get(OURS, ()) if COUNTED in each]
    figures = {
        "calls_per_round": [each.calls for each in counted if each.calls is not None],
        "messages_per_round": [each.messages for each in counted if each.messages is not None],
    }
    return {name: median(values) for name, values in figures.items() if values}


def result_of(results: Results) -> dict[str, object]:
    """Return the measurements as JSON."""
    return {
        "systems": {
            name: {
                "seconds": seconds_of(laps),
                "cpu_seconds": median([each[OPEN].cpu_seconds for each in laps]),
                "wrong_repeats": sum(not is_right(each) for each in laps),
            }
            for name, laps in results.laps.items()
        },
        "ratios": ratios(results.laps),
        **counts(results),
        "models_equal": models_equal(results),
        "missing": results.missing,
    }


def models_equal(results: Results) -> bool:
    """Return whether all our peers had the right average after each round."""
    return all(map(is_right, results.laps.get(OURS, ())))


def table(results: Results) -> list[str]:
    """Return the medians as a table."""
    over = ratios(results.laps)
    rows: list[dict[str, object]] = [
        {
            "system": name,
            "seconds": median(seconds_of(laps)),
            "CPU-s": median([each[OPEN].cpu_seconds for each in laps]),
            "ours over it": over.get(f"ours_over_{name}", ""),
            "average": "right" if all(map(is_right, laps)) else "WRONG",
        }
        for name, laps in results.laps.items()
    ]
    missing = [f"{name} is missing: {why}" for name, why in results.missing.items()]
    counted = [f"{name.replace('_', ' ')}: {count:,.0f}" for name, count in counts(results).items()]
    return [*(format_table(rows) if rows else []), *counted, *missing]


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
    what = "Until all peers have the average: ours beside a bare exchange, gloo and hivemind."
    parser = create_parser("average", what, PEERS, MEGABYTES, REPEATS)
    add = parser.add_argument
    names = f"of {', '.join(AVERAGING)}; default all"
    add("--systems", type=chosen, default=",".join(AVERAGING), metavar="A,B", help=names)
    where = "where environments are kept; default %(default)s"
    add("--cache", type=Path, default=default_cache(), metavar="DIR", help=where)
    return parser.parse_args(argv)
