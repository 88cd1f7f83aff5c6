"""Kills some peers in every round: do the others finish in time, and what is learned?

    python -m benchmarks churn --peers 10 --rounds 12 --killed 0.3 --json -

Real processes train on scikit-learn's digits, first without disturbance. In a second run other
peers are killed with kill -9 in each round, at random times, and restarted at once. A peer that ran
from the start of a round, and was not killed in it, must finish it before its deadline.
"""

import random
import time
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean, median

from benchmarks.faults.kills import config, merged_reports, newest_common, running_swarm
from benchmarks.harness.peer_process import KEEP, PeerProcess, wait_until, working_directory
from benchmarks.harness.results_output import PEERS, create_parser, format_table, write
from p2pfl_torrent.core.exchange.round_clock import EXTENSION_SHARE
from p2pfl_torrent.core.user_events import Joined, PeerEvent, RoundFinished, RoundStarted

ROUND_PATIENCE = 120.0  # seconds for one round, far longer than its deadline


@dataclass(frozen=True, slots=True)
class ChurnResult:
    """The results of one swarm.

    Attributes:
        accuracy: of the merged models after the last round, averaged over the peers that merged it.
        survived: number of (peer, round) pairs in which the peer was neither killed nor returning.
        unfinished: those of them in which the peer did not average the round itself.
        overdue: those in which its exchange took longer than the deadline, extended or not.
        longest: seconds of their longest exchange.
        round_seconds: median time from the start of a round to that of the next.
    """

    kills: int
    accuracy: float
    survived: int
    unfinished: int
    overdue: int
    longest: float
    round_seconds: float


class PeerKiller:
    """Kills some peers in every round, each at a random time, and restarts them at once."""

    def __init__(
        self, peers: Sequence[PeerProcess], share: float, length: float, seed: int
    ) -> None:
        self.killed: set[tuple[int, int]] = set()  # (part, round)
        self._peers = peers
        self._count = round(share * len(peers))
        self._length = length
        self._rng = random.Random(seed)
        self._round = 1
        self._due: list[tuple[float, PeerProcess]] = []

    def step(self, newest: int) -> None:
        """Kill the peers that are due; ``newest`` is the latest round that any peer has begun."""
        now = time.monotonic()
        if newest > self._round:
            self._round = newest
            victims = self._rng.sample(self._peers, self._count)
            self._due += [(now + self._rng.uniform(0.0, self._length), peer) for peer in victims]
        for due in [due for due in self._due if due[0] <= now]:
            self._due.remove(due)
            _, victim = due
            victim.kill()
            self.killed.add((victim.spec.part, max(latest_round(victim), self._round)))
            self.killed.add((victim.spec.part, latest_round(victim)))
            victim.start()


def latest_round(peer: PeerProcess) -> int:
    """Return the latest round that a peer has begun."""
    return max((event.round for event in peer.events_of(RoundStarted)), default=0)


def rounds_of_returning(events: Iterable[PeerEvent]) -> set[int]:
    """Return the rounds that a peer may miss after each restart, until it is back.

    These are two at most, after the one in which it was killed: one in which it starts, and one in
    which it downloads the weights.
    """
    found: set[int] = set()
    killed_in, reported, starts, is_returning = 0, 0, 0, False
    for event in events:
        if isinstance(event, Joined):
            starts += 1
            is_returning = starts > 1
        elif isinstance(event, RoundFinished):
            reported = event.report.round
        elif isinstance(event, RoundStarted):
            if is_returning:  # a round is reported just after the next one has started
                found.update(
                    range(max(reported + 1, killed_in - 1), min(event.round, killed_in + 2) + 1)
                )
            killed_in, is_returning = event.round, False
    return found


def run_swarm(
    directory: Path, count: int, rounds: int, share: float, length: float, seed: int, mode: str
) -> ChurnResult:
    """Run a swarm for some rounds, and return its results.

    Args:
        length: seconds of an undisturbed round, in which the kills are spread.
    """
    directory.mkdir()
    with running_swarm(directory, count, 4, mode=mode) as peers:
        killer = PeerKiller(peers, share, length, seed)
        starts = {1: time.monotonic()}

        def step() -> bool:
            newest = max(map(latest_round, peers))
            starts.setdefault(newest, time.monotonic())
            if newest <= rounds:
                killer.step(newest)
            return newest > rounds and newest_common(peers) >= rounds

        wait_until(peers, ROUND_PATIENCE * rounds, step)
        timed = (n for n in range(2, rounds) if n in starts and n + 1 in starts)
        lengths = [starts[n + 1] - starts[n] for n in timed]
        return evaluate_rounds(peers, rounds, killer.killed, median(lengths))


def evaluate_rounds(
    peers: Sequence[PeerProcess], rounds: int, killed: set[tuple[int, int]], length: float
) -> ChurnResult:
    """Evaluate the rounds of a swarm."""
    survivors = [
        (peer, round)
        for peer in peers
        for round in range(1, rounds + 1)
        if (peer.spec.part, round) not in killed and round not in rounds_of_returning(peer.events)
    ]
    reports = [merged_reports(peer).get(round) for peer, round in survivors]
    finished = [report for report in reports if report is not None]
    window = config(len(peers))["bittorrent"]["timeout"]
    scores = (merged_reports(peer).get(rounds) for peer in peers)
    return ChurnResult(
        kills=sum(peer.num_starts - 1 for peer in peers),
        accuracy=fmean(report.accuracy_after or 0.0 for report in scores if report is not None),
        survived=len(survivors),
        unfinished=len(reports) - len(finished),
        overdue=sum(
            report.exchange_seconds > window * (1 + EXTENSION_SHARE * report.extended)
            for report in finished
        ),
        longest=max(report.exchange_seconds for report in finished),
        round_seconds=length,
    )


def main(argv: Sequence[str]) -> int:
    """Run a swarm without kills, then one with them, and print the results."""
    parser = create_parser(
        "churn", "Peers killed in every round.",
        PEERS, ("--rounds", 12, "N"), ("--killed", 0.3, "SHARE", "each round"),
        ("--seed", 0, "N", "of the random choice of victims"), KEEP,
    )  # fmt: skip
    parser.add_argument("--mode", choices=("swarm", "reduce"), default="swarm")
    args = parser.parse_args(argv)
    if args.rounds < 3:
        parser.error("give at least three rounds: the first and the last are not timed")
    results: dict[str, ChurnResult] = {}
    with working_directory(args.keep) as directory:
        length = 0.0
        for name, share in (("undisturbed", 0.0), ("killed", args.killed)):
            results[name] = run_swarm(
                directory / name, args.peers, args.rounds, share, length, args.seed, args.mode
            )
            length = results[name].round_seconds
    killed = results["killed"]
    points = 100 * (killed.accuracy - results["undisturbed"].accuracy)
    figures = {name: asdict(result) for name, result in results.items()}
    table = format_table([{"swarm": name, **row} for name, row in figures.items()])
    write(args.json, {"points": points, **figures}, table)
    return 0 if not killed.unfinished and not killed.overdue and points >= -1 else 1
