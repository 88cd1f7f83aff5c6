"""Measures what secure sums cost, beside plain ``reduce`` and Flower's SecAgg+.

    python -m benchmarks secure_sums --peers 10 --megabytes 10 --json -

The processes are those of the benchmark ``average``. Bytes are what all processes together received
on their TCP connections, as the kernel counts them. A ratio is the median of the repeats' ratios.
"""

import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from benchmarks.harness.results_output import PEERS, REPEATS, create_parser, format_table, write
from benchmarks.speed.compare import Results, measure, only_timing, prepared
from benchmarks.systems.environments import default_cache
from benchmarks.systems.measurement import Workload, write_updates
from benchmarks.systems.system_table import SUMMING

BASELINE = "reduce"
FIGURES = ("seconds", "cpu_seconds", "bytes_received")


def rows_of(results: Results) -> list[dict[str, object]]:
    """Return, for each system, the medians of its figures and their ratios to plain ``reduce``."""
    timings = {name: [only_timing(lap) for lap in laps] for name, laps in results.laps.items()}
    rows = []
    for name, own in timings.items():
        row: dict[str, object] = {"system": name}
        for figure in FIGURES:
            values = [getattr(timing, figure) for timing in own]
            plain = [getattr(timing, figure) for timing in timings.get(BASELINE, ())]
            ratios = [value / base for value, base in zip(values, plain, strict=False)]
            row[figure] = median(values)
            row[f"{figure}_ratio"] = median(ratios) if ratios else None
        rows.append({**row, "is_right": all(timing.equal for timing in own)})
    return rows


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    what = "A round with secure sums, beside plain reduce and Flower's SecAgg+."
    parser = create_parser("secure_sums", what, PEERS, ("--megabytes", 10.0, "M"), REPEATS)
    parser.add_argument("--systems", nargs="+", choices=SUMMING, default=list(SUMMING))
    where = "where environments are kept; default %(default)s"
    parser.add_argument("--cache", type=Path, default=default_cache(), metavar="DIR", help=where)
    args = parser.parse_args(argv)
    systems, results = [SUMMING[name] for name in dict.fromkeys(args.systems)], Results()
    pythons = prepared(systems, args.cache, results)
    with tempfile.TemporaryDirectory(prefix="p2pfl-benchmark-") as directory:
        write_updates(Path(directory), args.peers, args.megabytes)
        work = Workload(args.peers, "full", Path(directory), needs_average=True)
        measure(systems, pythons, work, dict.fromkeys(SUMMING, args.repeats), results)
    rows = rows_of(results)
    missing = [f"{name} is missing: {why}" for name, why in results.missing.items()]
    sizes = {"peers": args.peers, "megabytes": args.megabytes, "repeats": args.repeats}
    table = [*(format_table(rows) if rows else []), *missing]
    write(args.json, {**sizes, "systems": rows, "missing": results.missing}, table)
    return 0 if rows and all(row["is_right"] for row in rows) else 1
