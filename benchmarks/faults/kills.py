"""Kills and restarts peers at random while a swarm learns: what is lost, or done twice?

    python -m benchmarks kills --peers 10 --kills 200 --json -

Real processes train on scikit-learn's digits. Peers are killed with kill -9 at any time, even while
they start, and restarted within ``--away`` seconds with the same state directory. In the end all
must finish two rounds in a row with the same model. With ``--damage``, one file of the state
directory is truncated, changed, zeroed or deleted before each restart. Then some work may be
repeated, but no peer may fail. With ``--mode auto --share 0.09``, updates travel as layers.
"""

import random
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.harness.peer_process import (
    KEEP,
    PeerProcess,
    create_peers,
    wait_until,
    working_directory,
)
from benchmarks.harness.results_output import PEERS, create_parser, format_table, write
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.user_events import RoundFinished, RoundStarted

KEPT = ("identity.key", "lock")
PATIENCE = 300.0  # seconds for the swarm to complete a round, at the start and at the end
ROUTE = (
    ("--mode", "swarm", "MODE", "as federate.mode"),
    ("--share", 0.0, "X", "with --mode auto: as chunk.progressive_share, so that layers are used"),
)
"""Options of the benchmarks that use ``running_swarm``."""


@dataclass(frozen=True, slots=True)
class KillResult:
    """What the peers' events show.

    Attributes:
        rounds: finished by the peer that got furthest.
        chunks: received by all peers; each layer and each average counts as one.
        fetched_twice: chunks that a peer received again although it had verified them.
        finished_twice: rounds that a peer finished more than once.
        forgotten: restarts after which a peer repeated a round that it had finished.
        missed: rounds whose result a peer downloaded, since the others had gone on.
        equal: whether all peers ended with the same model.
        damaged: number of damaged files.
        depth: the median share of an update's bytes that has counted; below 1 with layers.
    """

    kills: int
    seconds: float
    rounds: int
    chunks: int
    fetched_twice: int
    finished_twice: int
    forgotten: int
    missed: int
    equal: bool
    damaged: int = 0
    depth: float = 1.0

    @property
    def sound(self) -> bool:
        """Whether all ended with one model, and nothing was repeated unless files were damaged."""
        again = self.fetched_twice + self.forgotten + self.finished_twice
        return self.equal and (self.damaged > 0 or not again)


def config(peers: int, **topology: object) -> dict[str, dict[str, Any]]:
    """Return the configuration of a swarm that runs until it is stopped."""
    return {
        "federate": {
            "mode": "swarm",
            "client_num": peers,
            "total_round_num": 100_000,
            "train_timeout": 60.0,
        },
        "topology": topology,
        "bittorrent": {"timeout": 30.0},
        "chunk": {"num_chunks": 16, "block_size": 4096},
        "task": {"recipe": "digits", "epochs": 1},
    }


def merged_reports(peer: PeerProcess) -> dict[int, RoundReport]:
    """Return the reports of the rounds that a peer has averaged itself."""
    reports = (event.report for event in peer.events_of(RoundFinished))
    return {report.round: report for report in reports if not (report.late or report.solo)}


def all_complete(peers: Sequence[PeerProcess], round: int) -> bool:
    """Return whether all peers averaged all updates of a round, and got the same model."""
    reports = [merged_reports(peer).get(round) for peer in peers]
    if any(report is None or report.members != len(peers) for report in reports):
        return False
    found = [report for report in reports if report is not None]
    complete = all(report.closed_by == "complete" for report in found)
    return complete and len({report.model_hash for report in found}) == 1


def newest_common(peers: Sequence[PeerProcess]) -> int:
    """Return the latest round that all peers have averaged."""
    return min(max(merged_reports(peer), default=0) for peer in peers)


def ends_complete(peers: Sequence[PeerProcess]) -> bool:
    """Return whether the last two rounds that all have finished were complete."""
    newest = newest_common(peers)
    return newest > 1 and all_complete(peers, newest) and all_complete(peers, newest - 1)


def median_depth(peers: Sequence[PeerProcess]) -> float:
    """Return the median share of an update's bytes that has counted."""
    reports = [report for peer in peers for report in merged_reports(peer).values()]
    return median(
        [each.depth for report in reports for each in report.owners if each.merged] or [1]
    )


def corrupt_file(state: Path, rng: random.Random) -> None:
    """Damage a random file, but not the key, which cannot be recovered."""
    files = [path for path in state.rglob("*") if path.is_file() and path.name not in KEPT]
    if not files:
        return  # it was killed before it had created any
    path = rng.choice(sorted(files))
    data = path.read_bytes()
    index = rng.randrange(len(data) + 1)
    how = rng.choice(("cut", "alter", "blank", "delete"))
    if how == "delete":
        path.unlink()
    elif how == "cut":
        path.write_bytes(data[:index])
    else:
        size = 1 if how == "alter" else 4096
        old = data[index : index + size]
        new = bytes(byte ^ 0x10 for byte in old) if how == "alter" else bytes(len(old))
        path.write_bytes(data[:index] + new + data[index + size :])


class Killer:
    """Kills peers at random, and restarts each after a while.

    Args:
        every: mean seconds between two kills.
        away: longest time until a restart.
        damage: damage a file of the peer before its restart.

    Attributes:
        kills: number of kills so far.
    """

    def __init__(
        self, peers: Sequence[PeerProcess], every: float, away: float, seed: int, *, damage: bool
    ) -> None:
        self.kills = 0
        self._peers = peers
        self._every, self._away, self._damage = every, away, damage
        self._rng = random.Random(seed)
        self._next_kill = time.monotonic()
        self._restarts: list[tuple[float, PeerProcess]] = []

    def step(self, most: int) -> bool:
        """Do what is due; return whether there were ``most`` kills and all peers run again."""
        now = time.monotonic()
        for due in [due for due in self._restarts if due[0] <= now]:
            self._restarts.remove(due)
            if self._damage:
                corrupt_file(due[1].folder / "state", self._rng)
            due[1].start()
        up = [peer for peer in self._peers if not peer.is_down]
        if self.kills < most and now >= self._next_kill and 2 * len(up) > len(self._peers):
            victim = self._rng.choice(up)
            victim.kill()
            self._restarts.append((now + self._rng.uniform(0.0, self._away), victim))
            self.kills += 1
            self._next_kill = now + self._rng.expovariate(1.0 / self._every)
        return self.kills == most and not self._restarts


def findings(
    peers: Sequence[PeerProcess], kills: int, seconds: float, *, damage: bool = False
) -> KillResult:
    """Evaluate the events of all peers."""
    chunks: Counter[tuple[int, str]] = Counter()
    rounds: Counter[tuple[int, int]] = Counter()
    forgotten = missed = 0
    for number, peer in enumerate(peers):
        done = 0
        chunks.update((number, name) for name in peer.received_files())
        for event in peer.events:
            if isinstance(event, RoundStarted):
                forgotten += event.round <= done
            elif isinstance(event, RoundFinished) and not event.report.solo:
                done = max(done, event.report.round)
                rounds[number, event.report.round] += 1
                missed += event.report.late
    return KillResult(
        kills=kills,
        seconds=seconds,
        rounds=max(max(merged_reports(peer), default=0) for peer in peers),
        chunks=len(chunks),
        fetched_twice=sum(count > 1 for count in chunks.values()),
        finished_twice=sum(count > 1 for count in rounds.values()),
        forgotten=forgotten,
        missed=missed,
        equal=ends_complete(peers),
        damaged=kills if damage else 0,
        depth=median_depth(peers),
    )


@contextmanager
def running_swarm(
    directory: Path,
    count: int,
    connections: int,
    *,
    completed: int = 1,
    mode: str = "swarm",
    share: float = 0.0,
    **options: float,
) -> Iterator[list[PeerProcess]]:
    """Start a swarm, and wait until all peers have completed a round.

    Args:
        share: as ``chunk.progressive_share``; on loopback, ``auto`` uses layers only with one.
        options: see ``create_peers``.
    """
    settings = config(count, type="full" if mode == "reduce" else "mesh", connections=connections)
    settings["federate"]["mode"] = mode
    if mode == "auto":
        del settings["topology"]
    if share:
        settings["chunk"] |= {"compression": "progressive", "progressive_share": share}
    with create_peers(directory, count, settings, **options) as peers:
        for peer in peers:
            peer.start()
        wait_until(peers, PATIENCE, lambda: all_complete(peers, completed))
        yield peers


def measure(
    count: int, kills: int, every: float, away: float, seed: int, keep: str = "", *,
    damage: bool = False, mode: str = "swarm", share: float = 0.0,
) -> KillResult:  # fmt: skip
    """Run one swarm, and kill its peers at random."""
    began = time.monotonic()
    with (
        working_directory(keep) as directory,
        running_swarm(directory, count, 4, mode=mode, share=share) as peers,
    ):
        killer = Killer(peers, every, away, seed, damage=damage)
        wait_until(peers, PATIENCE + 10 * kills * (every + away), lambda: killer.step(kills))
        back = newest_common(peers)
        wait_until(
            peers, PATIENCE, lambda: newest_common(peers) > back + 1 and ends_complete(peers)
        )
        return findings(peers, kills, time.monotonic() - began, damage=damage)


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser(
        "kills", "Random kill -9 and restarts of a swarm.",
        PEERS, ("--kills", 200, "N"), ("--every", 1.5, "S", "mean time between kills"),
        ("--away", 2.0, "S", "longest time until restart"),
        ("--seed", 0, "N", "of the random choices"), *ROUTE, KEEP,
    )  # fmt: skip
    parser.add_argument("--damage", action="store_true", help="damage a file before each restart")
    args = parser.parse_args(argv)
    found = measure(
        args.peers, args.kills, args.every, args.away, args.seed, args.keep,
        damage=args.damage, mode=args.mode, share=args.share,
    )  # fmt: skip
    result = {**asdict(found), "sound": found.sound}
    write(args.json, result, format_table([result]))
    return 0 if found.sound else 1
