"""The results of a demo, from the peers' reports: tables for the terminal, and JSON."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from rich.console import Console
from rich.table import Table

from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.history.peer_history import PARTIAL_MODES, PeerHistory
from p2pfl_torrent.runlog.history.round_history import RoundHistory
from p2pfl_torrent.runlog.view.terminal_tables import rounds_table
from p2pfl_torrent.wording import describe_rounds, mean, number

HINT = "To see why, run it again with --run-dir DIR, and then `p2pfl-torrent report DIR`."


@dataclass(frozen=True, slots=True)
class BaselineAccuracies:
    """Accuracies without a swarm, from the same initial weights and number of epochs.

    Attributes:
        alone: of one model for each peer, trained on that peer's data.
        central: of one model trained on all data.
    """

    alone: tuple[float, ...]
    central: float


def failure_reason(peers: Sequence[PeerHistory], rounds: int) -> str | None:
    """Return why the peers did not all finish, with the same model if their mode has one."""
    for peer in peers:
        last = peer.last_report
        if last is not None and last.solo:
            return f"{peer.label} was alone in round {last.round}. {HINT}"
        following = last.next_round if last is not None else 1  # later after catching up
        if following <= rounds:
            return f"{peer.label} did not finish round {following}. {HINT}"
    hashes = Counter(peer.last_report.model_hash for peer in peers if peer.last_report is not None)
    if len(hashes) > 1 and peers[0].joined.mode not in PARTIAL_MODES:
        each = ", ".join(f"{model[:8]} on {count}" for model, count in hashes.most_common())
        return f"The peers ended with different models: {each}. {HINT}"
    return None


def print_results(console: Console, swarm: LiveRun, baselines: BaselineAccuracies) -> None:
    """Print a table of the rounds and the comparison with the baselines."""
    peers = swarm.peers.values()
    console.print(rounds_table(swarm))
    for peer in peers:
        missed = {n: how for n in peer.reports if (how := swarm.how_missed(peer, swarm.account(n)))}
        for sentence in dict.fromkeys(missed.values()):
            text = describe_rounds(
                sentence, [peer.label], (n for n in missed if missed[n] == sentence)
            )
            console.print(f"{text}.", style="yellow", markup=False)
    console.print()
    console.print(accuracy_table(list(peers), baselines))


def accuracy_table(peers: Sequence[PeerHistory], baselines: BaselineAccuracies) -> Table:
    """Create a table that compares the merged models with training alone and on all data."""
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="dim")
    table.add_column("accuracy on all test data", no_wrap=True)
    for name in ("alone", "before last merge", "together"):
        table.add_column(name, justify="right", no_wrap=True)
    rows = []
    for peer, alone in zip(peers, baselines.alone, strict=True):
        last = peer.last_report
        rows.append(
            (alone, last.accuracy_before, last.accuracy_after) if last else (alone, None, None)
        )
        table.add_row(peer.label, *map(number, rows[-1]))
    table.add_row("mean", *(number(mean(each)) for each in zip(*rows, strict=True)), style="bold")
    table.add_row("all data in one place", "", "", number(baselines.central))
    return table


def describe_slow_link(peers: Sequence[PeerHistory]) -> Iterator[str]:
    """Yield what has become of the last peer's updates, and with which models the peers end."""
    *others, slow = peers
    entries = [
        [entry for entry in report.owners if entry.owner == slow.peer and entry.merged]
        for peer in others
        for report in peer.reports.values()
        if not report.late
    ]
    arrived = mean([sum(each.completeness for each in listed) for listed in entries]) or 0.0
    important = mean([sum(each.critical for each in listed) for listed in entries]) or 0.0
    if arrived >= 1:
        yield f"All chunks of the slow {slow.label} have arrived in time to be averaged."
    else:
        yield (
            f"Of the chunks of the slow {slow.label}, {100 * arrived:.0f} % arrived on average, "
            f"and {100 * important:.0f} % of the most important chunks. The others averaged what "
            "had arrived."
        )
    hashes = {peer.last_report.model_hash if peer.last_report else "" for peer in peers}
    if len(hashes) == 1 and all(hashes):
        yield f"All {len(peers)} peers end with one model, {hashes.pop()[:8]}."


def json_result(
    peers: Sequence[PeerHistory], baselines: BaselineAccuracies, seconds: float
) -> dict[str, Any]:
    """Return the demo's result for ``--json``."""
    numbers = sorted({round for peer in peers for round in peer.reports})
    return {
        "peers": len(peers),
        "seconds": seconds,
        "accuracy_central": baselines.central,
        "accuracy_alone": baselines.alone,
        "rounds": [_round(n, [peer for peer in peers if n in peer.reports]) for n in numbers],
    }


def _round(round: int, peers: Sequence[PeerHistory]) -> dict[str, Any]:
    """Return a round; ``seconds`` is the slowest peer's time for training and exchange."""
    by_label = {peer.label: peer.reports[round] for peer in peers}
    reports = list(by_label.values())
    return {
        "round": round,
        "seconds": max(r.metrics.get("train_seconds", 0.0) + r.seconds for r in reports),
        "exchange_seconds": max(r.seconds for r in reports),
        "completeness": mean(report.arrived for report in reports) or 0.0,
        "bytes_payload": sum(r.bytes_payload for r in reports),
        "bytes_duplicate": sum(r.bytes_duplicate for r in reports),
        "hashes_equal": len(RoundHistory(round, by_label, {}, {}).models) <= 1,
        "peers": [
            {
                "peer_id": peer.peer,
                "accuracy_local": report.accuracy_before,
                "accuracy_merged": report.accuracy_after,
                "model_hash": report.model_hash,
                "completeness": report.completeness,
                "viable": report.viable,
                "untouched": report.untouched,
                "closed_by": report.closed_by,
                "late": report.late,
            }
            for peer, report in zip(peers, reports, strict=True)
        ],
    }
