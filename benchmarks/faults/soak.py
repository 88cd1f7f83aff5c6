"""Runs a swarm for half an hour: do memory, open files, threads and tasks stay constant?

    python -m benchmarks soak --peers 8 --minutes 30 --plot soak.png --json -

Real processes train on scikit-learn's digits, and rest before each round to leave the machine some
time. Growth is the median of the last quarter of the time, divided by that of the second quarter,
since caches fill in the first one.
"""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import median

import msgspec

from benchmarks.faults.kills import PATIENCE, ROUTE, ends_complete, newest_common, running_swarm
from benchmarks.harness.peer_process import (
    KEEP,
    USAGE,
    PeerProcess,
    Usage,
    wait_until,
    working_directory,
)
from benchmarks.harness.results_output import create_parser, format_table, write

SAMPLING = 5.0  # seconds between two samples

MEASURES: Mapping[str, Callable[[Usage], float]] = {
    "memory_mb": lambda usage: usage.anonymous / 1e6,
    "descriptors": lambda usage: usage.descriptors,
    "threads": lambda usage: usage.threads,
    "tasks": lambda usage: usage.tasks,
}
MOST_GROWTH = {"memory_mb": 1.05, "descriptors": 1.1, "threads": 1.1, "tasks": 1.1}
"""Growth that still counts as constant: memory varies a little, and so do connections and tasks."""


def usage_of(peer: PeerProcess) -> list[Usage]:
    """Return a peer's samples since its last start."""
    lines = (peer.logs / USAGE).read_bytes().splitlines()
    return [msgspec.json.decode(line, type=Usage) for line in lines]


def growth(samples: Sequence[Sequence[Usage]], measure: Callable[[Usage], float]) -> float:
    """Return the growth of the peer that grows most."""
    ratios = []
    for own in samples:
        quarter = len(own) // 4
        early = median([measure(usage) for usage in own[quarter : 2 * quarter]])
        ratios.append(median([measure(usage) for usage in own[-quarter:]]) / early)
    return max(ratios)


def lasted(peer: PeerProcess) -> float:
    """Return the seconds from a peer's first sample to the last."""
    samples = usage_of(peer)
    return samples[-1].t - samples[0].t if samples else 0.0


def draw(samples: Sequence[Sequence[Usage]], path: Path) -> None:
    """Draw a panel for each measure, with a line for each peer. Needs matplotlib."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(11, 6.5))
    measures: dict[str, Callable[[Usage], float]] = {**MEASURES, "rounds": lambda u: u.round}
    axes = figure.subplots(2, 3)
    for axis, (name, value) in zip(axes.flat, measures.items(), strict=False):
        highest = 0.0
        for own in samples:
            minutes = [(usage.t - own[0].t) / 60 for usage in own]
            values = [value(usage) for usage in own]
            highest = max(highest, *values)
            axis.plot(minutes, values, linewidth=0.8)
        axis.set_title(name.replace("_mb", ", MB"))
        axis.set_xlabel("minutes")
        axis.set_ylim(0, 1.15 * highest)
        axis.grid(alpha=0.3)
    axes.flat[-1].axis("off")
    figure.tight_layout()
    figure.savefig(path, dpi=100)


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser(
        "soak", "What a long run takes of the machine.",
        ("--peers", 8, "N"), ("--minutes", 30.0, "M"), ("--pause", 15.0, "S", "before each round"),
        ("--plot", "", "FILE", "draw the samples; needs matplotlib"), *ROUTE, KEEP,
    )  # fmt: skip
    args = parser.parse_args(argv)
    seconds = 60 * args.minutes
    if seconds < 6 * SAMPLING:
        parser.error("give at least 0.5 minutes, so that each quarter of the run has a sample")
    with (
        working_directory(args.keep) as directory,
        running_swarm(
            directory,
            args.peers,
            3,
            mode=args.mode,
            share=args.share,
            pause=args.pause,
            sampling=SAMPLING,
        ) as peers,
    ):
        wait_until(peers, seconds + PATIENCE, lambda: lasted(peers[0]) >= seconds)
        samples = [usage_of(peer) for peer in peers]
        rounds, equal = newest_common(peers), ends_complete(peers)
    grown = {name: growth(samples, value) for name, value in MEASURES.items()}
    flat = all(grown[name] <= most for name, most in MOST_GROWTH.items())
    result = {"rounds": rounds, "equal": equal, "flat": flat}
    if args.plot:
        draw(samples, Path(args.plot))
    write(args.json, {**result, "growth": grown}, format_table([{**result, **grown}]))
    return 0 if flat and equal else 1
