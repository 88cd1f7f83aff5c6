"""Measures the share of a run that a site spends training, with the default settings.

    python -m benchmarks training_share --json -
    python -m benchmarks training_share --cases adapter --links loopback

Three sites with state directories change their weights, and sleep for the rest of a hundred steps,
as a program does while its GPU works. The rest of a round is the wait. A few rounds are timed. The
share is that of a run of a hundred, with its start and its exact last round, in which the other
rounds take as long as the usual timed one. Distant links need root and iproute2.
"""

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from benchmarks.harness.link_namespaces import LinkRates, NetworkError, NetworkNamespace
from benchmarks.harness.results_output import create_parser, format_table, write
from benchmarks.harness.timed_sites import RunTimes, Workload, time_run
from benchmarks.speed.whole_run import INSTITUTIONS_MBIT, SETTLED_FROM, places_of


class Case(NamedTuple):
    """The megabytes that a site exchanges, and the seconds of a step of its training."""

    megabytes: float
    step_seconds: float


CASES = {"small": Case(45, 0.02), "large": Case(500, 0.1), "adapter": Case(30, 0.3)}
LINKS = ("loopback", "distant")
SITES = 3
RUN_ROUNDS = 100


@contextmanager
def _places(links: str) -> Iterator[list[NetworkNamespace]]:
    if links == "loopback":
        yield [NetworkNamespace("", "127.0.0.1", LinkRates())] * SITES
    else:
        with places_of("institutions", SITES, INSTITUTIONS_MBIT) as places:
            yield places


def summarize(run: RunTimes, training: float) -> dict[str, float]:
    """Return the figures of a run with the given seconds of training in each round."""
    *earlier, last = run.rounds
    usual = median(earlier[SETTLED_FROM - 1 :] or earlier[-1:])
    whole = run.start + sum(run.rounds) + (RUN_ROUNDS - len(run.rounds)) * usual
    return {
        "start": run.start,
        "wait": usual - training,
        "last_wait": last - training,
        "percent_training": 100 * RUN_ROUNDS * training / whole,
    }


def measure(workload: Workload, links: str) -> dict[str, float]:
    """Time one run, and return its figures."""
    with _places(links) as places, TemporaryDirectory() as folder:
        sites = [(place, {"storage.state_dir": f"{folder}/{k}"}) for k, place in enumerate(places)]
        return summarize(time_run(workload, sites), workload.training_seconds)


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser(
        "training_share", "the share of a run that a site spends training",
        ("--rounds", 6, "N", "that are timed"), ("--repeats", 3, "N"),
        ("--steps", 100, "N", "of a round"),
        ("--megabytes", 0.0, "M", "in place of the size of each case"),
    )  # fmt: skip
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--links", nargs="+", choices=LINKS, default=LINKS)
    args = parser.parse_args(argv)
    if not 2 <= args.rounds <= RUN_ROUNDS or min(args.repeats, args.steps) < 1:
        parser.error(f"give 2 to {RUN_ROUNDS} rounds, and at least one repeat and one step")
    rows: list[dict[str, Any]] = []
    try:
        for name in args.cases:
            megabytes = args.megabytes or CASES[name].megabytes
            training = args.steps * CASES[name].step_seconds
            workload = Workload(megabytes, args.rounds, "same", training_seconds=training)
            for links in args.links:
                runs = [measure(workload, links) for _ in range(args.repeats)]
                figures = {key: median(run[key] for run in runs) for key in runs[0]}
                case = {"case": name, "links": links, "megabytes": megabytes, "training": training}
                rows.append(case | figures)
    except NetworkError as error:
        print(error, file=sys.stderr)
        return 1
    write(args.json, {"rows": rows}, format_table(rows))
    return 0
