"""``python -m testnet up``: starts a fleet, shows it, and removes it when it has finished."""

from __future__ import annotations

import signal
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TextIO

from rich.console import Console

from p2pfl_torrent.cli.command_output import check_writable, progress_stream, write_json
from p2pfl_torrent.cli.demo_swarm import topology_name
from p2pfl_torrent.cli.training_task import prepare_data
from p2pfl_torrent.fleetlog import runs_root
from p2pfl_torrent.progress.display import create_console
from testnet import from_arguments, machine
from testnet.entry import interrupt
from testnet.faults import fault_checks
from testnet.launcher import FleetJob, LauncherError, run_fleet
from testnet.plans import planning
from testnet.plans.description import Fleet, swarm_config
from testnet.plans.plan import Plan
from testnet.processes.daemonize import LOG, start_in_background
from testnet.runs.run_directory import RunDir, root_id

# Back ends whose peers read the data from the same files as this process.
SHARED_FILES = ("process", "netns", "ray")


def run(arguments: Namespace) -> int:
    """Run a fleet to its end, or start it in the background."""
    check_writable(arguments.json)
    fleet = from_arguments.load_fleet(arguments)
    here = machine.inspect_machine()
    plan = planning.plan(fleet, here, from_arguments.run_name(arguments, fleet))
    plan = fault_checks.add_fault_problems(
        fleet, plan, here
    )  # finds mistakes before anything is built
    plan = replace(plan, home=root_id(runs_root()))
    job = _job(fleet, plan, arguments.fleet)
    _prepare(job, yes=arguments.yes, stream=progress_stream(arguments.json))
    if arguments.detach:
        return _detach(arguments, plan)
    signal.signal(signal.SIGHUP, interrupt)  # handle a closed terminal like Ctrl-C
    summary = run_fleet(job, lambda run: _console(arguments, run), keep=arguments.keep)
    write_json(arguments.json, summary)
    if summary["problem"]:
        raise LauncherError(summary["problem"])
    return 0


def _job(fleet: Fleet, plan: Plan, path: Path) -> FleetJob:
    config = swarm_config(fleet, plan)
    return FleetJob(
        plan=plan,
        description=path.read_bytes(),
        config=config,
        topology=topology_name(config),
        faults=fleet.faults,
        tolerance=fleet.tolerance,
    )


def _prepare(job: FleetJob, *, yes: bool, stream: TextIO) -> None:
    """Do what may take minutes or ask a question: fetch the data, and build a missing image."""
    if job.plan.backend in SHARED_FILES:
        prepare_data(job.config.task)  # once, before many processes need it
    if job.plan.backend == "docker":
        from testnet.image import ensure

        ensure(create_console(stream), yes=yes, cuda=any(peer.gpu for peer in job.plan.peers))


def _console(arguments: Namespace, run: RunDir) -> Console:
    if arguments.detached:
        return create_console((run.path / LOG).open("a", encoding="utf-8", buffering=1), plain=True)
    return create_console(progress_stream(arguments.json), plain=arguments.plain)


def _detach(arguments: Namespace, plan: Plan) -> int:
    pid = start_in_background(
        _background_arguments(arguments, plan), RunDir(runs_root() / plan.run)
    )
    print(f"run {plan.run} continues in the background, as process {pid}")
    print(f"  p2pfl-torrent watch {plan.run}            shows it")
    print(f"  python -m testnet down {plan.run}         ends it")
    return 0


def _background_arguments(arguments: Namespace, plan: Plan) -> Sequence[str]:
    """Return the arguments of the launcher in the background."""
    command_line = [
        "up",
        str(arguments.fleet),
        "--name",
        plan.run,
        "--backend",
        plan.backend,
        "--detached",
    ]
    for option in ("clients", "rounds", "topology", "json"):
        value = getattr(arguments, option)
        if value is not None:
            command_line += [f"--{option}", str(value)]
    return [*command_line, "--yes", *(["--keep"] if arguments.keep else [])]
