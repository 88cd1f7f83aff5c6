"""Measures sending bytes from one process to another, with and without encryption.

    python -m benchmarks transport --json -

Compares our own channel, py-libp2p's Noise and yamux, trio's SSL and trio's TCP. Each has a pair of
processes, and they are measured in turns, so that other work on the machine affects all of them.
Hashing and disks are not included.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from itertools import product
from statistics import median

from benchmarks.harness.child_process import ChildProcess, ProcessGroup
from benchmarks.harness.results_output import REPEATS, create_parser, format_table, medians, write

PATHS = ("ours", "libp2p_stock", "trio_ssl", "trio_tcp")
MEGABYTES = (16, 128)
PIECES = (256, 1024)  # KiB: the size of a block, and of a chunk that is requested as a whole


@dataclass(frozen=True, slots=True)
class TransferResult:
    """One transfer; CPU time is that of both processes, per 10^9 bytes."""

    path: str
    megabytes: int
    piece_kib: int
    mb_per_s: float
    cpu_s_per_gb: float


@dataclass(frozen=True, slots=True)
class TransferRatio:
    """Our channel divided by another one for the same transfer, as the median over the repeats."""

    over: str
    megabytes: int
    piece_kib: int
    speed: float
    cpu: float


@dataclass(frozen=True, slots=True)
class ProcessPair:
    """Two connected processes."""

    path: str
    sender: ChildProcess
    receiver: ChildProcess

    def transfer(self, megabytes: int, piece_kib: int) -> TransferResult:
        """Measure one transfer."""
        size = piece_kib << 10
        count = max(1, round(megabytes * 1e6 / size))
        self.receiver.send_line(f"{count} {size}")
        self.receiver.wait_for("ready")
        self.sender.send_line(f"{count} {size}")
        received, sent = self.receiver.wait_for("cpu"), self.sender.wait_for("seconds")
        speed = count * size / 1e6 / sent["seconds"]
        cpu = (received["cpu"] + sent["cpu"]) / (count * size / 1e9)
        return TransferResult(self.path, megabytes, piece_kib, speed, cpu)


@contextmanager
def connected_pairs(paths: Sequence[str]) -> Iterator[list[ProcessPair]]:
    """Start a pair of processes for each kind of connection."""
    with ProcessGroup() as processes:
        pairs = []
        for path in paths:
            sender = processes.start(f"{path}'s sender", "harness.transport_end", path)
            address = sender.wait_for("address")["address"]
            receiver = processes.start(f"{path}'s receiver", "harness.transport_end", path, address)
            receiver.wait_for("open")
            pairs.append(ProcessPair(path, sender, receiver))
        yield pairs


Repeats = Sequence[Sequence[TransferResult]]
"""In each repeat, the same transfers in the same order."""


def measure(paths: Sequence[str], megabytes: Sequence[int], repeats: int) -> Repeats:
    """Measure all kinds of transfers in turns, after one of each that is not counted."""
    with connected_pairs(paths) as pairs:
        for pair in pairs:
            pair.transfer(16, PIECES[-1])
        kinds = list(product(megabytes, PIECES, pairs))
        return [[pair.transfer(size, piece) for size, piece, pair in kinds] for _ in range(repeats)]


def ratios(repeats: Repeats, over: str) -> list[TransferRatio]:
    """Return our ratios to another channel, computed within each repeat."""
    transfers = list(zip(*repeats, strict=True))  # those of one kind together
    ours = [same for same in transfers if same[0].path == "ours"]
    others = [same for same in transfers if same[0].path == over]
    return [
        TransferRatio(
            over,
            mine[0].megabytes,
            mine[0].piece_kib,
            median([a.mb_per_s / b.mb_per_s for a, b in zip(mine, theirs, strict=True)]),
            median([a.cpu_s_per_gb / b.cpu_s_per_gb for a, b in zip(mine, theirs, strict=True)]),
        )
        for mine, theirs in zip(ours, others, strict=True)
    ]


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results; the main ratios are the least favourable ones."""
    parser = create_parser("transport", "Bytes from one process to another.", REPEATS)
    parser.add_argument("--megabytes", type=int, nargs="+", default=list(MEGABYTES), metavar="M")
    parser.add_argument("--paths", nargs="+", choices=PATHS, default=list(PATHS), metavar="PATH")
    args = parser.parse_args(argv)
    if "ours" not in args.paths:
        parser.error("the ratios compare ours with the others: --paths must contain ours")
    repeats = measure(args.paths, args.megabytes, args.repeats)
    runs = [{"path": same[0].path, **medians(same)} for same in zip(*repeats, strict=True)]
    by_kind: list[TransferRatio] = []
    worst: dict[str, float] = {}
    for over in [path for path in PATHS if path != "ours" and path in args.paths]:
        found = ratios(repeats, over)
        by_kind += found
        worst[f"ours_over_{over}"] = min(ratio.speed for ratio in found)
        worst[f"cpu_ours_over_{over}"] = max(ratio.cpu for ratio in found)
    result = {
        "runs": runs,
        "ratios": worst,
        "ratios_by_kind": [asdict(ratio) for ratio in by_kind],
        "repeats": [[asdict(run) for run in each] for each in repeats],
    }
    table = [*format_table(runs), *(f"{name}: {value:.2f}" for name, value in worst.items())]
    write(args.json, result, table)
    return 0
