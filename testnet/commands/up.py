"""``python -m testnet up``: starts a fleet, shows it, and removes it when it has finished."""

import signal
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import replace
from typing import TextIO

import psutil
from rich.console import Console

from p2pfl_torrent.cli.command_output import (
    check_writable,
    print_lines,
    progress_stream,
    write_json,
)
from p2pfl_torrent.cli.demo_swarm import topology_name
from p2pfl_torrent.cli.training_task import prepare_data
from p2pfl_torrent.runlog.fleet_files import runs_root
from p2pfl_torrent.runlog.view.display import create_console
from testnet import from_arguments, machine
from testnet.arguments import command_of
from testnet.entry import interrupt
from testnet.launcher import FleetJob, LauncherError, run_fleet
from testnet.plans.description import Fleet, swarm_config
from testnet.plans.plan import VIRTUAL, Plan
from testnet.plans.virtual_planning import suggest_virtual
from testnet.processes.daemonize import LOG, start_in_background
from testnet.programs import inputs
from testnet.runs.run_directory import RunDir, root_id
from testnet.runs.run_settings import describe_settings
from testnet.testnet_errors import DescriptionError
from testnet.virtual.memory import available_memory, check_memory


def run(arguments: Namespace) -> int:
    """Run a fleet to its end, or start it in the background."""
    check_writable(arguments.json)
    fleet = from_arguments.load_fleet(arguments)
    if arguments.keep and fleet.backend == VIRTUAL:
        raise DescriptionError("The nodes of a virtual fleet end with it: leave out --keep.")
    here = from_arguments.with_cluster(from_arguments.machine_for(fleet), fleet)
    job = create_job(arguments, fleet, here)
    if job.plan.is_virtual:
        check_memory(job.plan, available_memory())
    load = psutil.getloadavg()[0]  # before the preparation adds to it
    prepare(job, yes=arguments.yes, stream=progress_stream(arguments.json))
    # Only now, so that a mistake gets its one sentence and no advice beside it.
    if not job.plan.is_virtual and (advice := suggest_virtual(fleet, job.plan, here.cores, load)):
        print_lines(advice, file=progress_stream(arguments.json))
    if arguments.detach and not arguments.detached:
        return _detach(arguments, job.plan)
    signal.signal(signal.SIGHUP, interrupt)  # handle a closed terminal like Ctrl-C
    summary = run_fleet(job, lambda run: _console(arguments, run), keep=arguments.keep)
    write_json(arguments.json, summary)
    if summary["problem"]:
        raise LauncherError(summary["problem"])
    return 0


def create_job(arguments: Namespace, fleet: Fleet, here: machine.Machine) -> FleetJob:
    """Plan a fleet for this machine; TestnetError if it has a mistake."""
    plan = replace(from_arguments.make_plan(arguments, fleet, here), home=root_id(runs_root()))
    config = swarm_config(fleet, plan)
    return FleetJob(
        plan=plan,
        description=arguments.fleet.read_bytes(),
        config=config,
        topology=topology_name(config),
        faults=fleet.faults,
        tolerance=fleet.tolerance,
        workload=fleet.workload,
        start_timeout=fleet.start_timeout,
        checks_links=not arguments.skip_link_check,
        settings=describe_settings(fleet, plan),
        command=command_of(arguments),
    )


def prepare(job: FleetJob, *, yes: bool, stream: TextIO) -> None:
    """Do what may take minutes or ask a question: fetch the data, and build a missing image."""
    plan, task = job.plan, job.config.task
    if not job.workload.program:  # once, before many processes need it
        for folder in {inputs.data_folder(job.workload, peer.number) for peer in plan.peers}:
            if plan.backend != "docker" or task.recipe != inputs.DIGITS:  # the image has these
                prepare_data(replace(task, data_root=folder))
    inputs.check_data(plan, job.workload)
    if job.plan.backend == "docker":
        from testnet.image import ensure

        cuda = any(peer.gpu for peer in plan.peers)
        ensure(create_console(stream), yes=yes, cuda=cuda, packages=plan.packages)
    else:
        inputs.check_installed(plan.packages)


def _console(arguments: Namespace, run: RunDir) -> Console:
    if arguments.detached:
        return create_console((run.path / LOG).open("a", encoding="utf-8", buffering=1), plain=True)
    return create_console(progress_stream(arguments.json), plain=arguments.plain)


def _detach(arguments: Namespace, plan: Plan) -> int:
    pid = start_in_background(
        _background_arguments(arguments, plan), RunDir(runs_root() / plan.run)
    )
    print_lines(f"run {plan.run} continues in the background, as process {pid}")
    print_lines(f"  p2pfl-torrent watch {plan.run}            shows it")
    print_lines(f"  python -m testnet down {plan.run}         ends it")
    return 0


def _background_arguments(arguments: Namespace, plan: Plan) -> Sequence[str]:
    """Return the arguments of the launcher in the background."""
    chosen = ["--name", plan.run, "--backend", plan.backend, "--detached", "--yes"]
    return [*arguments.words, *chosen, "--", *arguments.program_arguments]
