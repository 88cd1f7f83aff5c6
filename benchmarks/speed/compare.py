"""Compares a round with other systems that do the same work: every peer gets every update.

    python -m benchmarks compare --peers 10 --megabytes 23.5 --topology full --json -

Each repeat starts every system once, one after the other. A ratio is the median of the repeats'
ratios. Before each measurement, as much memory as it will write is used and freed. The systems
include different steps in their time, so each is compared with the matching figure of ours:

- libtorrent: with connecting on both sides. Our time also includes hashing and storing the peer's
  own update, which libtorrent has done before (``seconds``);
- gloo, and plain sockets if chosen: both sides are connected before (``seconds_open``);
- p2pfl and a central server: connected before, and until the updates are averaged
  (``seconds_merged``). p2pfl's time starts after its nodes have voted and sent the start weights;
  including that it takes ``seconds_from_start``. Its learner trains nothing.

Our CPU-seconds always include averaging. A system that cannot be installed or does not finish is
left out, and ``missing`` says why. The topology applies to ours, p2pfl, libtorrent and plain
sockets; gloo and a central server have their own.
"""

import argparse
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

from benchmarks.harness.child_process import ProcessFailed
from benchmarks.harness.results_output import (
    MEGABYTES,
    PEERS,
    REPEATS,
    create_parser,
    format_table,
    write,
)
from benchmarks.systems.child import DIALLED, OPEN
from benchmarks.systems.environments import PreparationError, default_cache, prepare
from benchmarks.systems.measurement import RoundTiming, Workload, run, write_updates
from benchmarks.systems.system_table import DEFAULT, OURS, SYSTEMS, System

RoundTimings = dict[str, RoundTiming]  # by DIALLED or OPEN: what the time includes


@dataclass(slots=True)
class Results:
    """The measurements so far, and why some are missing."""

    laps: dict[str, list[RoundTimings]] = field(default_factory=dict)
    missing: dict[str, str] = field(default_factory=dict)


def prepared(systems: Sequence[System], cache: Path, results: Results) -> dict[str, str]:
    """Return the Python interpreter of each system that can be installed."""
    pythons: dict[str, str] = {}
    for system in systems:
        if system.environment is None:
            pythons[system.name] = sys.executable
            continue
        try:
            pythons[system.name] = str(prepare(system.environment, cache))
        except PreparationError as error:
            results.missing[system.name] = str(error)
    return pythons


def measure(
    systems: Sequence[System],
    pythons: Mapping[str, str],
    work: Workload,
    repeats: Mapping[str, int],
    results: Results,
) -> None:
    """Measure all systems in turns."""
    for repeat in range(max(repeats[system.name] for system in systems)):
        for system in systems:
            if system.name in pythons and repeat < repeats[system.name]:
                measure_once(system, pythons[system.name], work, results)


def measure_once(system: System, python: str, work: Workload, results: Results) -> None:
    """Measure a system once more, unless it has failed before."""
    if system.name in results.missing:
        return
    with tempfile.TemporaryDirectory(dir=work.directory, prefix=system.name) as scratch:
        try:
            laps = run(system, python, work, Path(scratch))
        except ProcessFailed as error:
            results.missing[system.name] = str(error)
            return
    results.laps.setdefault(system.name, []).append(laps)


def seconds_of(laps: Sequence[RoundTimings], figure: str) -> list[float]:
    """Return one of our figures for each repeat."""
    if figure == "seconds":
        return [lap[DIALLED].seconds for lap in laps]
    if figure == "seconds_open":
        return [lap[OPEN].seconds for lap in laps]
    return [merged for lap in laps if (merged := lap[OPEN].merged_seconds) is not None]


def ratios(laps: Mapping[str, Sequence[RoundTimings]]) -> dict[str, float]:
    """Return our time divided by that of each other system, as the median over the repeats."""
    result: dict[str, float] = {}
    for name, theirs in laps.items():
        counterpart = SYSTEMS[name].counterpart
        if counterpart and OURS in laps:
            ours = seconds_of(laps[OURS], counterpart)
            pairs = zip(ours, theirs, strict=False)  # p2pfl may have fewer repeats
            result[f"ours_over_{name}"] = median(
                [mine / only_timing(their).seconds for mine, their in pairs]
            )
    return result


def only_timing(laps: RoundTimings) -> RoundTiming:
    """Return the only measurement of a system in one repeat."""
    (only,) = laps.values()
    return only


def figures(name: str, laps: Sequence[RoundTimings]) -> dict[str, object]:
    """Return a system's part of the JSON result."""
    every = [lap for each in laps for lap in each.values()]
    equal: dict[str, object] = {"hashes_equal": all(lap.equal for lap in every)}
    if name != OURS:
        only = [only_timing(each) for each in laps]
        return {
            "seconds": [lap.seconds for lap in only],
            "seconds_from_start": [lap.seconds_from_start for lap in only],
            "cpu_seconds": median([lap.cpu_seconds for lap in only]),
            **equal,
        }
    return {
        "seconds": seconds_of(laps, "seconds"),
        "seconds_open": seconds_of(laps, "seconds_open"),
        "seconds_merged": seconds_of(laps, "seconds_merged"),
        "cpu_seconds": median([each[DIALLED].cpu_seconds for each in laps]),
        "cpu_seconds_open": median([each[OPEN].cpu_seconds for each in laps]),
        "duplicate_ratio": [each[OPEN].duplicate_ratio for each in laps],
        "links_before_dialling": max(each[DIALLED].links_before for each in laps),
        **equal,
    }


def table(results: Results, over: Mapping[str, float]) -> list[str]:
    """Return the medians as a table."""
    timed: dict[str, list[RoundTiming]] = {}
    for name, laps in results.laps.items():
        for kind in laps[0]:
            label = f"{name}, {kind}" if name == OURS else name
            timed[label] = [each[kind] for each in laps]
    merged = {
        name: [lap.merged_seconds for lap in laps if lap.merged_seconds is not None]
        for name, laps in timed.items()
    }
    rows: list[dict[str, object]] = [
        {
            "system": name,
            "seconds": median([lap.seconds for lap in laps]),
            "until averaged": median(merged[name]) if merged[name] else "",
            "CPU-s": median([lap.cpu_seconds for lap in laps]),
            "ours over it": over.get(f"ours_over_{name}", ""),
            "results": "equal" if all(lap.equal for lap in laps) else "NOT equal",
        }
        for name, laps in timed.items()
    ]
    missing = [f"{name} is missing: {why}" for name, why in results.missing.items()]
    return [*(format_table(rows) if rows else []), *missing]


def chosen(text: str) -> list[System]:
    """Parse a comma-separated list of systems.

    Raises:
        argparse.ArgumentTypeError: a name is unknown.
    """
    names = [name.strip() for name in text.split(",") if name.strip()]
    unknown = [name for name in names if name not in SYSTEMS]
    if unknown or not names:
        raise argparse.ArgumentTypeError(
            f"no system is called {', '.join(unknown) or 'nothing'}: use {', '.join(SYSTEMS)}"
        )
    return [SYSTEMS[name] for name in dict.fromkeys(names)]


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    args = arguments(argv)
    results = Results()
    repeats = dict.fromkeys(SYSTEMS, args.repeats)
    if args.repeats_p2pfl is not None:
        repeats["p2pfl"] = args.repeats_p2pfl
    pythons = prepared(args.systems, args.cache, results)
    with tempfile.TemporaryDirectory(prefix="p2pfl-benchmark-") as directory:
        write_updates(Path(directory), args.peers, args.megabytes)
        work = Workload(args.peers, args.topology, Path(directory))
        measure(args.systems, pythons, work, repeats, results)
    over = ratios(results.laps)
    what: dict[str, object] = {
        "peers": args.peers,
        "megabytes": args.megabytes,
        "topology": args.topology,
        "repeats": args.repeats,
    }
    systems = {name: figures(name, laps) for name, laps in results.laps.items()}
    result = {**what, "systems": systems, "ratios": over, "missing": results.missing}
    write(args.json, result, table(results, over))
    return 0 if all(system["hashes_equal"] for system in systems.values()) else 1


def arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the command line."""
    what = "Our round beside those of other systems, which are installed where needed."
    parser = create_parser("compare", what, PEERS, MEGABYTES, REPEATS)
    add = parser.add_argument
    add("--topology", default="full", choices=("full", "ring"))
    names = f"of {', '.join(SYSTEMS)}; default {', '.join(DEFAULT)}"
    add("--systems", type=chosen, default=",".join(DEFAULT), metavar="A,B", help=names)
    add("--repeats-p2pfl", type=int, metavar="N", help="fewer, since each takes about a minute")
    where = "where environments are kept; default %(default)s"
    add("--cache", type=Path, default=default_cache(), metavar="DIR", help=where)
    return parser.parse_args(argv)
