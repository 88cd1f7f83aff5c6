"""Measures how fast a full mesh connects: every peer dials all others and opens a chunk stream.

    python -m benchmarks connect --peers 10 --json -

Processes on this machine join, exchange membership and dial as usual. When the time starts, all of
them are listening; it ends when every peer has its own stream to each other peer. So each
connection carries two streams. The time of a stream starts when its peer learns that the other one
is a member.
"""

import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from statistics import fmean
from typing import Any

from benchmarks.harness.child_process import joining_swarm
from benchmarks.harness.results_output import PEERS, create_parser, format_table, medians, write
from benchmarks.swarm_member import MemberSpec

KILOBYTES = 36.0  # size of the model, which is not exchanged here


@dataclass(frozen=True, slots=True)
class MeshResult:
    """The results of connecting one mesh.

    Attributes:
        seconds: until every connection has both streams.
        longest_link_ms: longest time of a stream.
        cpu_seconds: of all peers in this time.
    """

    seconds: float
    links: int
    mean_link_ms: float
    longest_link_ms: float
    cpu_seconds: float


def specs(peers: int) -> list[MemberSpec]:
    """Return peers that listen and wait until they may connect."""
    config: dict[str, object] = {
        "federate": {
            "mode": "swarm",
            "client_num": peers,
            "total_round_num": 1,
            "join_timeout": 120.0,
        },
        "topology": {"type": "full", "timeout": 120.0},
        "bittorrent": {"linger": 0.0},
    }
    return [MemberSpec(config, index, KILOBYTES / 1e3, waits=True) for index in range(peers)]


def figures(rows: Sequence[dict[str, Any]], began: float) -> MeshResult:
    """Return the results from the peers' answers.

    Raises:
        ValueError: a stream is missing.
    """
    times = [seconds for row in rows for seconds in row["links"].values()]
    ends = len(rows) * (len(rows) - 1)
    if len(times) != ends:
        raise ValueError(f"{len(times)} streams are open, not {ends}: a connection is missing")
    return MeshResult(
        seconds=max(row["at"] for row in rows) - began,
        links=ends // 2,
        mean_link_ms=fmean(times) * 1e3,
        longest_link_ms=max(times) * 1e3,
        cpu_seconds=sum(row["cpu_seconds"] for row in rows),
    )


def measure(peers: int) -> MeshResult:
    """Connect one mesh of new processes."""
    with joining_swarm(specs(peers)) as fleet:
        began = time.monotonic()
        for process in fleet:
            process.send_line("go")
        return figures([process.wait_for("ready") for process in fleet], began)


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser("connect", "How fast a full mesh comes up.", PEERS, ("--runs", 5, "N"))
    args = parser.parse_args(argv)
    results = [measure(args.peers) for _ in range(args.runs)]
    runs, middle = [asdict(result) for result in results], medians(results)
    table = format_table([*runs, middle])
    write(args.json, {**middle, "runs": runs}, [*table, "medians in the last line"])
    return 0
