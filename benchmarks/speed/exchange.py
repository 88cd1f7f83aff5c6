"""Measures one round of a real swarm, in which every peer gets the updates of all others.

    python -m benchmarks exchange --peers 10 --megabytes 23.5 --topology full --json -

Processes on this machine use the real protocol, storage and averaging. Times start when all may
begin, and end when the last peer has every update (``seconds``) or has averaged them
(``seconds_merged``).
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

from benchmarks.harness.child_process import ChildProcess, joined_swarm
from benchmarks.harness.results_output import (
    MEGABYTES,
    PEERS,
    TOPOLOGY,
    create_parser,
    format_table,
    medians,
    write,
)
from benchmarks.swarm_member import MemberSpec

Answers = Sequence[dict[str, Any]]
"""The peers' answers after a round."""


@dataclass(frozen=True, slots=True)
class ExchangeRound:
    """The results of one round; memory in 10^6 bytes, of the peer that uses most.

    Attributes:
        cpu_seconds: of all peers, from the call of exchange to the aggregate.
        duplicate_ratio: payload received more than once, divided by all other payload.
        control_ratio: all other bytes on the chunk streams, divided by the payload.
        upload_spread: the largest upload of a peer, divided by the mean.
    """

    seconds: float
    seconds_merged: float
    cpu_seconds: float
    duplicate_ratio: float
    control_ratio: float
    upload_spread: float
    rss_idle_mb: float
    rss_peak_mb: float
    hashes_equal: bool
    complete: bool


def specs(
    peers: int, megabytes: float, topology: dict[str, object], rounds: int
) -> list[MemberSpec]:
    """Return the peers of a swarm that exchanges random noise for some rounds."""
    config: dict[str, object] = {
        "federate": {
            "mode": "swarm",
            "client_num": peers,
            "total_round_num": rounds + 1,
            "join_timeout": 300.0,
        },
        "topology": topology,
        "bittorrent": {"timeout": 600.0},
    }
    return [MemberSpec(config, index, megabytes) for index in range(peers)]


def exchange(fleet: Sequence[ChildProcess]) -> tuple[Answers, list[int]]:
    """Let all peers exchange one update; return their answers, and their memory before it."""
    for process in fleet:
        process.send_line("round")
    idle = [process.wait_for("trained")["idle"] for process in fleet]
    for process in fleet:
        process.send_line("go")
    return [process.wait_for("hash") for process in fleet], idle


def one_round(fleet: Sequence[ChildProcess]) -> ExchangeRound:
    """Let all peers exchange one update, and return the results."""
    rows, idle = exchange(fleet)
    payload = sum(row["payload"] for row in rows)
    uploads = [row["uploaded"] for row in rows]
    return ExchangeRound(
        seconds=max(row["exchange_seconds"] for row in rows),
        seconds_merged=max(row["seconds"] for row in rows),
        cpu_seconds=sum(row["cpu_seconds"] for row in rows),
        duplicate_ratio=sum(row["duplicate"] for row in rows) / payload,
        control_ratio=sum(row["control"] for row in rows) / payload,
        upload_spread=max(uploads) * len(uploads) / sum(uploads),
        rss_idle_mb=max(idle) / 1e6,
        rss_peak_mb=max(row["peak"] for row in rows) / 1e6,
        hashes_equal=len({row["hash"] for row in rows}) == 1,
        complete=all(row["closed_by"] == "complete" for row in rows),
    )


def measure(
    peers: int, megabytes: float, topology: dict[str, object], rounds: int
) -> list[ExchangeRound]:
    """Measure some rounds of one swarm, after a first one that is not counted."""
    with joined_swarm(specs(peers, megabytes, topology, rounds + 1)) as fleet:
        one_round(fleet)  # opens connections, creates files and measures rates
        return [one_round(fleet) for _ in range(rounds)]


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    options = PEERS, MEGABYTES, *TOPOLOGY, ("--rounds", 5, "N", "that are measured")
    args = create_parser("exchange", "One round of a real swarm.", *options).parse_args(argv)
    topology: dict[str, object] = {"type": args.topology, "connections": args.connections}
    rounds = measure(args.peers, args.megabytes, topology, args.rounds)
    runs = [asdict(each) for each in rounds]
    equal = all(each.hashes_equal for each in rounds)
    complete = all(each.complete for each in rounds)
    result = {**medians(rounds), "hashes_equal": equal, "complete": complete}
    table = [*format_table([*runs, result]), "medians in the last line"]
    write(args.json, {**result, "runs": runs}, table)
    return 0 if equal else 1
