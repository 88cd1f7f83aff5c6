"""Freezes a peer for a while: when do the others notice, who waits, and how does it return?

    python -m benchmarks freeze --peers 6 --seconds 60 --json -

Real processes train on scikit-learn's digits. A process frozen by SIGSTOP keeps its connections, so
the others can only notice that it does not answer.
"""

import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from benchmarks.faults.kills import PATIENCE, ROUTE, all_complete, newest_common, running_swarm
from benchmarks.harness.peer_process import KEEP, PeerProcess, wait_until, working_directory
from benchmarks.harness.results_output import create_parser, format_table, write
from p2pfl_torrent.core.user_events import MemberChanged

PAUSE = 1.0  # seconds that each peer rests before training, so that the machine is not overloaded


@dataclass(frozen=True, slots=True)
class FreezeResult:
    """The results, in seconds after the peer was frozen unless another start is given.

    Attributes:
        suspected: until the first of the others suspected it.
        given_up: until all others had declared it dead.
        rounds: number of rounds that the others finished meanwhile.
        waited: longest exchange that began after it was declared dead.
        back: from waking it until all others saw it again.
        caught_up: from waking it until a round in which all peers merged all updates.
    """

    suspected: float
    given_up: float
    rounds: int
    waited: float
    back: float
    caught_up: float


def time_of_change(peer: PeerProcess, member: str, change: str, since: float) -> float | None:
    """Return when a peer first reported this change of a member after ``since``; None if never."""
    for at, event in zip(peer.event_times, peer.events, strict=True):
        if at >= since and isinstance(event, MemberChanged):
            if (event.member, event.change) == (member, change):
                return at
    return None


def measure(peers: Sequence[PeerProcess], seconds: float) -> FreezeResult:
    """Freeze one peer of a running swarm."""
    frozen, *others = peers
    member = frozen.peer_id
    before = newest_common(others)
    began = time.time()
    frozen.freeze()
    wait_until(others, seconds + PATIENCE, lambda: time.time() >= began + seconds)
    reached = newest_common(others)
    thawed = time.time()
    frozen.thaw()

    def has_caught_up() -> bool:
        newest = newest_common(peers)
        return newest > reached + 1 and all_complete(peers, newest)

    wait_until(peers, PATIENCE, has_caught_up)
    caught_up = time.time()
    suspected = [time_of_change(peer, member, "suspected", began) for peer in others]
    given_up = [time_of_change(peer, member, "dead", began) for peer in others]
    back = [time_of_change(peer, member, "returned", thawed) for peer in others]
    last = max((at for at in given_up if at is not None), default=began + seconds)
    waited = [
        report.exchange_seconds
        for peer in others
        for at, report in peer.finished()
        if last + report.seconds < at < thawed
    ]
    return FreezeResult(
        suspected=min(at for at in suspected if at is not None) - began,
        given_up=last - began if None not in given_up else float("inf"),
        rounds=reached - before,
        waited=max(waited, default=float("inf")),
        back=max(at or float("inf") for at in back) - thawed,
        caught_up=caught_up - thawed,
    )


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    options = ("--peers", 6, "N"), ("--seconds", 60.0, "S"), *ROUTE, KEEP
    args = create_parser("freeze", "A peer that is stopped for a while.", *options).parse_args(argv)
    with (
        working_directory(args.keep) as directory,
        running_swarm(
            directory, args.peers, 3, completed=2, mode=args.mode, share=args.share, pause=PAUSE
        ) as peers,
    ):
        found = measure(peers, args.seconds)
    result = asdict(found)
    write(args.json, result, format_table([result]))
    return 0 if found.given_up <= 10 and found.back < float("inf") else 1
