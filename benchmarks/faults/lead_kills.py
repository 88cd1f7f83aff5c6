"""Kills the busiest lead in each phase of a round in the mode ``reduce``: how long does it take?

    python -m benchmarks lead_kills --peers 10 --repeats 10 --json -

Real processes exchange noise. In each round, the member that leads the most chunks ends itself by
kill -9 at the chosen moment, and stays dead. A swarm is replaced when half of it is gone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from statistics import median

from benchmarks.harness.child_process import ChildProcess, joined_swarm
from benchmarks.harness.lead_death import PHASES
from benchmarks.harness.results_output import PEERS, create_parser, format_table, write
from benchmarks.swarm_member import MemberSpec

NO_KILL = "no kill"


def one_round(fleet: list[ChildProcess], phase: str) -> tuple[float, bool]:
    """Run a round, and remove its victim from the fleet.

    Returns:
        The seconds of the slowest survivor, and whether all have the same, fully averaged model.
    """
    for process in fleet:
        process.send_line("round")
    leads = [process.wait_for("trained")["leads"] for process in fleet]
    if phase != NO_KILL:
        fleet.pop(leads.index(max(leads))).send_line(f"die {phase}")
    for process in fleet:
        process.send_line("go")
    rows = [process.wait_for("hash") for process in fleet]
    is_right = len({row["hash"] for row in rows}) == 1 and not any(row["untouched"] for row in rows)
    return max(row["seconds"] for row in rows), is_right


def measure(peers: int, megabytes: float, repeats: int) -> dict[str, list[tuple[float, bool]]]:
    """Return the results of the rounds by phase."""
    config: dict[str, object] = {
        "federate": {"mode": "reduce", "client_num": peers, "total_round_num": peers},
        "topology": {"type": "full"},
        "bittorrent": {"timeout": 60.0},
    }
    results = defaultdict(list)
    due = list(PHASES) * repeats
    while due:
        with joined_swarm(
            [MemberSpec(config, place, megabytes) for place in range(peers)]
        ) as fleet:
            results[NO_KILL].append(one_round(fleet, NO_KILL))
            while due and 2 * len(fleet) > peers:
                phase = due.pop()
                results[phase].append(one_round(fleet, phase))
    return results


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    args = create_parser(
        "lead_kills", "The busiest lead is killed in each phase of a round.",
        PEERS, ("--megabytes", 2.0, "MB"), ("--repeats", 10, "N", "for each phase"),
    ).parse_args(argv)  # fmt: skip
    results = measure(args.peers, args.megabytes, args.repeats)
    figures = {
        phase: {
            "rounds": len(rounds),
            "median_seconds": median(seconds for seconds, _ in rounds),
            "longest_seconds": max(seconds for seconds, _ in rounds),
            "one_model": all(is_right for _, is_right in rounds),
        }
        for phase, rounds in results.items()
    }
    write(args.json, figures, format_table([{"phase": k, **row} for k, row in figures.items()]))
    return 0 if all(row["one_model"] for row in figures.values()) else 1
