"""Example swarms for the live view, and its output as text."""

import io
from dataclasses import replace

from rich.console import Console, RenderableType

from p2pfl_torrent.core.peer_statistics import NeighbourStatistics, PeerStatistics, UpdateProgress
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round_account import MERGED, OwnerReport
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.user_events import Joined, RoundFinished, RoundStarted, TrainingProgress
from p2pfl_torrent.runlog.history.live_run import LiveRun

IDS = [PeerId(f"12D3KooW{letter * 44}") for letter in "ABCDEF"]


def report(round: int, model: str = "ab", **values: object) -> RoundReport:
    base = RoundReport(
        round=round, next_round=round + 1, closed_by="complete", members=6, owners=(),
        completeness=1.0, bytes_payload=1_200_000, bytes_duplicate=0, bytes_uploaded=1_000_000,
        seconds=1.25, exchange_seconds=1.0, aggregate_seconds=0.1, model_hash=model * 32,
        loss_before=0.9, loss_after=0.4, accuracy_before=0.712, accuracy_after=0.935,
    )  # fmt: skip
    return replace(base, **values)  # type: ignore[arg-type]


def owners(*statuses: str, round: int = 1) -> tuple[OwnerReport, ...]:
    """Entries of a round's report for the first members, with these statuses."""
    merged = {status: 4 * (status in MERGED) for status in statuses}
    return tuple(
        OwnerReport(
            owner, round, 10, 10.0 * bool(merged[status]), merged[status], 0, 4, status, 1.0
        )
        for owner, status in zip(IDS, statuses, strict=False)
    )


def snapshot(index: int, phase: str = "exchanging") -> PeerStatistics:
    """Statistics of a peer with three neighbours and half of each update."""
    others = [peer for peer in IDS if peer != IDS[index]]
    neighbours = tuple(
        NeighbourStatistics(p, True, True, 2, 1_250_000, 640_000, 10, 10, 1, 0, 0.02)
        for p in others[:3]
    )
    ranks = (0, 1, 2, 3, 4, 5, 6, 7)
    progress = tuple(
        UpdateProgress(p, 2, "..++####", (0, 1, 2, 2, 3, 3, 3, 3), 500, 1000, ranks) for p in others
    )
    return PeerStatistics(
        IDS[index], "f" * 64, 2, 8, phase, 42.4, tuple(IDS), (), "mesh", neighbours, progress,
        0.5, 5_000_000, 4_000_000, 1000, 100, 100, 10, 0,
    )  # fmt: skip


def a_swarm(peers: int = 6) -> LiveRun:
    """A swarm that is exchanging updates in round 2."""
    swarm = LiveRun("digits", "mesh of 3", 8, [f"peer-{n}" for n in range(1, peers + 1)])
    for index, label in enumerate(swarm.peers):
        swarm.handle_event(label, Joined("f" * 64, IDS[index], 1, 6))
    for index, label in enumerate(swarm.peers):
        swarm.handle_event(label, RoundFinished(report(1)))
        swarm.handle_event(label, RoundStarted(2, "cd" * 32, 6))
        swarm.handle_event(label, TrainingProgress(2, 5, 10, 0.5))
        swarm.update_statistics(label, snapshot(index))
    return swarm


def drawn(renderable: RenderableType, width: int) -> list[str]:
    """Render something, and return its lines."""
    console = Console(width=width, record=True, file=io.StringIO(), legacy_windows=False)
    console.print(renderable)
    return [line.rstrip() for line in console.export_text().splitlines()]


def run_of(*rounds: list[RoundReport], mode: str = "") -> LiveRun:
    """A swarm whose peers have finished these rounds, each given as its reports in their order."""
    swarm = LiveRun("s", "", 8, [f"peer-{n + 1}" for n in range(max(map(len, rounds)))])
    for label, peer_id in zip(swarm.peers, IDS, strict=False):
        swarm.handle_event(label, Joined("f" * 64, peer_id, 0, len(swarm.peers), mode))
    for reports in rounds:
        for label, each in zip(swarm.peers, reports, strict=False):
            swarm.handle_event(label, RoundFinished(each))
    return swarm
