"""``p2pfl-torrent demo``: trains a swarm on this machine and compares it with training alone.

Each peer is a process of its own.
"""

import tempfile
import time
from argparse import Namespace
from collections.abc import Mapping

from rich.console import Console

from p2pfl_torrent.cli.child_processes import ChildProcess, ChildProcesses
from p2pfl_torrent.cli.command_output import check_writable, progress_stream, write_json
from p2pfl_torrent.cli.commands.topology_command import build_overlay
from p2pfl_torrent.cli.demo_result import (
    BaselineAccuracies,
    describe_slow_link,
    failure_reason,
    json_result,
    print_results,
)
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
from p2pfl_torrent.cli.training_method import choose_training_method
from p2pfl_torrent.cli.training_task import prepare_data
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.auto_mode import describe_choice
from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.view.display import Display, create_console

CONFIG = "swarm.yaml"
PACED_UPLINK = "_P2PFL_TORRENT_PACED_UPLINK"  # as in overlay, which this package may not import
CENTRAL, ALONE = "central training", "training alone"  # labels of the two baseline processes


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
