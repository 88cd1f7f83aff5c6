"""Measures a peer's memory: idle beside a bare py-libp2p host, and the peak in exchanges.

    python -m benchmarks memory --updates 10,20 --megabytes 23.5 --large 4x498 --json -

Only anonymous resident memory counts, since the kernel can reclaim memory that is backed by files.
Each exchange has as many peers as updates, in a full mesh of processes without torch, with the real
protocol, storage and averaging. Peaks are those of the peer that uses most, minus idle memory. They
include the peer's own update, which in real training is the user's model.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from statistics import median

from benchmarks.harness.child_process import ChildProcess, ProcessGroup, joined_swarm
from benchmarks.harness.results_output import MEGABYTES, create_parser, format_table, write
from benchmarks.speed.exchange import one_round, specs

REPEATS = 5  # of the processes that are only idle


@dataclass(frozen=True, slots=True)
class MemoryResult:
    """The results of one mesh; memory in 10^6 bytes.

    Attributes:
        idle_mb: highest memory of a peer before it has an update.
        peak_above_idle_mb: highest additional memory of a peer, including its own update.
        after_mb: highest memory of a peer after its update was released.
    """

    peers: int
    megabytes: float
    rounds: int
    idle_mb: float
    peak_above_idle_mb: float
    after_mb: float
    seconds: float
    hashes_equal: bool
    complete: bool

    @property
    def peak_without_update_mb(self) -> float:
        """Return the highest additional memory without the peer's own update."""
        return self.peak_above_idle_mb - self.megabytes


def bare_host() -> float:
    """Return the memory of a py-libp2p host in 10^6 bytes."""
    with ProcessGroup() as processes:
        return (
            float(
                processes.start("bare host", "harness.bare_host").wait_for("anonymous")["anonymous"]
            )
            / 1e6
        )


def resident(fleet: Sequence[ChildProcess]) -> list[float]:
    """Return the current memory of each peer in 10^6 bytes."""
    for process in fleet:
        process.send_line("memory")
    return [process.wait_for("anonymous")["anonymous"] / 1e6 for process in fleet]


def exchange(peers: int, megabytes: float, rounds: int) -> MemoryResult:
    """Measure the memory of one mesh."""
    with joined_swarm(specs(peers, megabytes, {"type": "full"}, rounds)) as fleet:
        idle = max(resident(fleet))
        done = [one_round(fleet) for _ in range(rounds)]
        return MemoryResult(
            peers=peers,
            megabytes=megabytes,
            rounds=rounds,
            idle_mb=idle,
            peak_above_idle_mb=max(each.rss_peak_mb for each in done) - idle,
            after_mb=max(resident(fleet)),
            seconds=max(each.seconds_merged for each in done),
            hashes_equal=all(each.hashes_equal for each in done),
            complete=all(each.complete for each in done),
        )


def idle_peer() -> float:
    """Return the memory of an idle peer in a swarm of two, in 10^6 bytes."""
    with joined_swarm(specs(2, 1.0, {"type": "full"}, 1)) as fleet:
        return resident(fleet)[0]


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser(
        "memory", "What a peer takes of memory.",
        ("--updates", "10,20", "A,B", "peers of each mesh"), MEGABYTES,
        ("--large", "4x498", "NxM", "another mesh; 0 for none"),
        ("--rounds", 1, "N", "in each mesh"),
    )  # fmt: skip
    args = parser.parse_args(argv)
    pairs = [(bare_host(), idle_peer()) for _ in range(REPEATS)]
    meshes = [(int(peers), args.megabytes) for peers in args.updates.split(",") if peers]
    if args.large != "0":
        peers, _, megabytes = args.large.partition("x")
        meshes.append((int(peers), float(megabytes)))
    done = [exchange(peers, megabytes, args.rounds) for peers, megabytes in meshes]
    result = {
        "bare_host_mb": median([bare for bare, _ in pairs]),
        "idle_peer_mb": median([idle for _, idle in pairs]),
        "idle_above_bare_mb": median([idle - bare for bare, idle in pairs]),
    }
    rows = [
        {**asdict(each), "peak_without_update_mb": each.peak_without_update_mb} for each in done
    ]
    table = format_table([result]) + (format_table(rows) if rows else [])
    write(args.json, {**result, "exchanges": rows}, table)
    return 0 if all(each.hashes_equal and each.complete for each in done) else 1
