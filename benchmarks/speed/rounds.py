"""Measures the time of a round in which almost no data is sent: the overhead of the protocol.

    python -m benchmarks rounds --peers 10 --kilobytes 36 --json -

The peers are processes on this machine in a full mesh. None of them trains, so all call exchange at
the same time. The time of a round is that of the slowest peer, from this call to the aggregate.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from statistics import median

from benchmarks.harness.child_process import joined_swarm
from benchmarks.harness.results_output import PEERS, TOPOLOGY, create_parser, format_table, write
from benchmarks.speed.exchange import Answers, exchange, specs


@dataclass(frozen=True, slots=True)
class ProtocolRound:
    """The results of one round.

    Attributes:
        protocol_seconds: of the slowest peer.
        cpu_seconds: of all peers, from the call of exchange to the aggregate.
        gossip_deliveries: gossip messages that all peers received since the last round, with
            duplicates.
        gossip_duplicates: the duplicates alone.
    """

    protocol_seconds: float
    cpu_seconds: float
    gossip_deliveries: int
    gossip_duplicates: int
    hashes_equal: bool


def figures(before: Answers, rows: Answers) -> ProtocolRound:
    """Return the results of a round from the answers after it and after the round before."""
    once, twice = (
        sum(row[name] for row in rows) - sum(row[name] for row in before)
        for name in ("gossip_delivered", "gossip_twice")
    )
    return ProtocolRound(
        protocol_seconds=max(row["seconds"] for row in rows),
        cpu_seconds=sum(row["cpu_seconds"] for row in rows),
        gossip_deliveries=once + twice,
        gossip_duplicates=twice,
        hashes_equal=len({row["hash"] for row in rows}) == 1,
    )


def measure(
    peers: int, kilobytes: float, topology: dict[str, object], rounds: int
) -> list[ProtocolRound]:
    """Measure some rounds of one swarm, after a first one that is not counted."""
    with joined_swarm(specs(peers, kilobytes / 1e3, topology, rounds + 1)) as fleet:
        answers = [exchange(fleet)[0] for _ in range(rounds + 1)]
    return [figures(before, rows) for before, rows in pairwise(answers)]


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    size = ("--kilobytes", 36.0, "K", "of an update")
    options = PEERS, size, *TOPOLOGY, ("--rounds", 50, "N")
    args = create_parser("rounds", "Protocol time of a round.", *options).parse_args(argv)
    topology: dict[str, object] = {"type": args.topology, "connections": args.connections}
    rounds = measure(args.peers, args.kilobytes, topology, args.rounds)
    result = summary(rounds)
    table = format_table([{"figure": name, "value": value} for name, value in result.items()])
    write(args.json, {**result, "runs": [asdict(each) for each in rounds]}, table)
    return 0 if result["hashes_equal"] else 1


def summary(rounds: Sequence[ProtocolRound]) -> dict[str, object]:
    """Summarise all rounds."""
    seconds = sorted(each.protocol_seconds for each in rounds)
    return {
        "protocol_seconds_median": median(seconds),
        "protocol_seconds_p90": seconds[int(0.9 * (len(seconds) - 1))],
        "cpu_seconds_per_round": median([each.cpu_seconds for each in rounds]),
        "gossip_deliveries_per_round": sum(each.gossip_deliveries for each in rounds) / len(rounds),
        "gossip_duplicates_per_round": sum(each.gossip_duplicates for each in rounds) / len(rounds),
        "hashes_equal": all(each.hashes_equal for each in rounds),
    }
