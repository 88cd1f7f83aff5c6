"""``p2pfl-torrent demo``: trains a swarm on this machine and compares it with training alone.

Each peer is a process of its own.
"""

from __future__ import annotations

import tempfile
import time
from argparse import Namespace
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from rich.console import Console
from rich.table import Table

from p2pfl_torrent.cli.child_processes import ChildProcess, ChildProcesses
from p2pfl_torrent.cli.command_output import check_writable, progress_stream, write_json
from p2pfl_torrent.cli.commands.topology_command import build_overlay
from p2pfl_torrent.cli.demo_swarm import (
    demo_config,
    describe_setup,
    max_demo_seconds,
    topology_name,
)
from p2pfl_torrent.cli.local_swarm import (
    POLL,
    LocalSwarm,
    RunDirectories,
    open_processes,
    open_run_directories,
)
from p2pfl_torrent.cli.training_task import choose_training_method, prepare_data
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.auto_mode import describe_choice
from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.history.peer_history import PeerHistory
from p2pfl_torrent.runlog.history.round_history import RoundHistory
from p2pfl_torrent.runlog.history.run_history import PARTIAL_MODES
from p2pfl_torrent.runlog.view.display import Display, create_console
from p2pfl_torrent.runlog.view.terminal_tables import rounds_table
from p2pfl_torrent.wording import describe_rounds, mean, number

CONFIG = "swarm.yaml"
PACED_UPLINK = "_P2PFL_TORRENT_PACED_UPLINK"  # as in overlay, which this package may not import
CENTRAL, ALONE = "central training", "training alone"  # labels of the two baseline processes

HINT = "To see why, run it again with --run-dir DIR, and then `p2pfl-torrent report DIR`."


class DemoError(P2PFLError):
    """The demo could not be completed; the text says why."""


def run(arguments: Namespace) -> int:
    """Run the swarm and the baselines, and print the comparison."""
    check_writable(arguments.json)
    config = demo_config(arguments)
    prepare_data(config.task)  # report or download missing data before any process starts
    config = config.with_values(task__download=False)
    rounds = config.federate.total_round_num
    console = create_console(progress_stream(arguments.json))
    for note in filter(None, (*choose_training_method(config).notes, describe_choice(config))):
        console.print(note, markup=False, soft_wrap=True)
    labels = [f"peer-{k}" for k in range(1, config.federate.client_num + 1)]
    if arguments.slow_link:
        console.print(describe_setup(config, labels[-1], arguments.slow_link), soft_wrap=True)
    began = time.monotonic()
    deadline = began + max_demo_seconds(arguments, config)
    swarm = LiveRun(config.swarm.name, topology_name(config), rounds, labels)
    run_dir = arguments.run_dir or (arguments.keep and tempfile.mkdtemp(prefix="p2pfl-demo-run-"))
    with open_run_directories("demo", run_dir or None, console, labels) as dirs:
        with open_processes(dirs, TMPDIR=str(dirs.scratch)) as group:
            with Display(swarm, console) as display:
                local, processes = _start_processes(
                    config, dirs, group, display, arguments.slow_link
                )
                for _ in local.follow():
                    for process in processes.values():
                        process.check()
                    _check_time(deadline)
            seconds = time.monotonic() - began
            baselines = _wait_for_baselines(processes, console, deadline, len(labels))
    peers = list(swarm.peers.values())
    print_results(console, swarm, baselines)
    if arguments.slow_link:
        console.print("", *describe_slow_link(peers), sep="\n", markup=False, soft_wrap=True)
    write_json(arguments.json, json_result(peers, baselines, seconds))
    why = failure_reason(peers, rounds)
    if why is not None:
        raise DemoError(why)
    return 0


def _start_processes(
    config: PeerConfig,
    dirs: RunDirectories,
    group: ChildProcesses,
    display: Display,
    slow_link: float | None,
) -> tuple[LocalSwarm, dict[str, ChildProcess]]:
    """Start the swarm, and the baselines, which are returned by their labels.

    Args:
        slow_link: Mbit/s that the last peer can send; None for no limit.
    """
    labels = list(display.run.peers)
    states = {label: dirs.scratch / f"state-{label}" for label in labels}
    local = LocalSwarm(group, dirs, display, states)
    if config.topology.type == "custom":
        config = config.with_values(topology__members=list(local.sites.values()))
        if added := build_overlay(config, 1).changes.describe_added():
            display.keep_line(added)
    config = config.with_values(network__bootstrap=[local.address])
    file = dirs.run / CONFIG
    file.write_text(config.to_yaml(), encoding="utf-8")
    for part, (label, state) in enumerate(states.items(), 1):
        options = ["--plain", "--part", f"{part}/{len(labels)}"]
        directories = ["--state", str(state), "--run-dir", str(dirs.run / label)]
        is_slow = label == labels[-1]
        paced = {PACED_UPLINK: str(slow_link * 1e6 / 8)} if slow_link and is_slow else {}
        arguments = ["join", str(file), *options, *directories]
        environment = group.environment | paced
        local.peers[label] = group.start(
            label, "p2pfl_torrent", *arguments, environment=environment
        )
    parts = map(str, range(1, len(labels) + 1))
    return local, {
        label: group.start(label, "p2pfl_torrent.cli.baselines", str(file), *trained)
        for label, trained in ((CENTRAL, ["0"]), (ALONE, parts))
    }


def _wait_for_baselines(
    processes: Mapping[str, ChildProcess], console: Console, deadline: float, peers: int
) -> BaselineAccuracies:
    """Wait for the accuracies that the swarm is compared with."""
    is_waiting = False
    while not (processes[CENTRAL].check() and processes[ALONE].check()):
        if not is_waiting:
            console.print("For comparison, training each peer alone and one model on all data ...")
            is_waiting = True
        _check_time(deadline)
        time.sleep(POLL)
    if is_waiting:
        console.print()
    alone = tuple(float(processes[ALONE].next_line()) for _ in range(peers))
    return BaselineAccuracies(alone, float(processes[CENTRAL].next_line()))


def _check_time(deadline: float) -> None:
    if time.monotonic() > deadline:
        raise DemoError(
            "The demo did not finish in time: use fewer peers, or a longer --timeout SECONDS."
        )


# The results of a demo, from the peers' reports: tables for the terminal, and JSON.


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
        "hashes_equal": len(RoundHistory(round, by_label, {}).models) <= 1,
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
