"""``python -m testnet sweep``: runs a fleet with several values and seeds."""

import signal
import sys
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import replace

from p2pfl_torrent.cli.arguments import parse_arguments
from p2pfl_torrent.cli.command_output import print_lines
from p2pfl_torrent.cli.exit_with_parent import exit_with_parent
from p2pfl_torrent.runlog.fleet_files import write_sweep, write_varied
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.page.plotting import PlotsMissingError, check_matplotlib
from p2pfl_torrent.runlog.run_reader import load_run
from p2pfl_torrent.runlog.view.display import create_console
from testnet import ray_cluster
from testnet.commands import down, up
from testnet.entry import interrupt
from testnet.launcher import LauncherError, run_fleet
from testnet.runs.run_directory import RunDir, lock_holder
from testnet.sweeps import earlier_runs
from testnet.sweeps.server import write_server_costs
from testnet.sweeps.side_by_side import PendingRun, run_side_by_side
from testnet.sweeps.trials import Trial, plan_sweep
from testnet.sweeps.workers import LocalWorker, RayWorker, Worker
from testnet.testnet_errors import DescriptionError
from testnet.virtual.conductor import NodeHangs
from testnet.virtual.memory import available_memory, check_memory, least_memory

KEEPS_ITS_KEYS = (
    "This sweep has begun with your rehearsal keys, and keeps them. For runs that anybody can "
    "repeat, give another --name."
)


def run(arguments: Namespace) -> int:
    """Run all trials that have not finished yet. A failed trial does not stop the others."""
    name, trials = plan_sweep(arguments)
    if arguments.only:
        return _run_only(trials, arguments)
    _check_plots(arguments)
    write_sweep(name, [trial.run.name for trial in trials])
    write_varied(name, {trial.run.name: trial.values for trial in trials})
    signal.signal(signal.SIGHUP, interrupt)
    trials, warnings = earlier_runs.review(trials)
    virtual = [trial.job.plan for trial in trials if trial.job.plan.is_virtual]
    if virtual and not virtual[0].has_virtual_keys and not arguments.rehearsal_keys:
        warnings.append(KEEPS_ITS_KEYS)
    for warning in warnings:
        print_lines(warning)
    run_all = _run_in_turn if arguments.jobs is None else _run_side_by_side
    problems = run_all(trials, arguments)
    if len(problems) < len(trials):
        _report(name, arguments)
    if problems:
        raise LauncherError(
            f"{len(problems)} of {len(trials)} runs failed, and the same command repeats them. The "
            f"first was {problems[0]}"
        )
    return 0


def _check_plots(arguments: Namespace) -> None:
    """Report a missing matplotlib before hours of runs. It is an error if a page is asked for."""
    try:
        check_matplotlib()
    except PlotsMissingError as error:
        if arguments.report or arguments.targets:
            raise
        print_lines(error)


def _run_in_turn(trials: Sequence[Trial], arguments: Namespace) -> list[str]:
    """Run and show one trial after the other; return a sentence for each that has failed."""
    problems = []
    checked_links = set()
    for number, trial in enumerate(trials, 1):
        is_done = trial.has_finished()
        title = f"Run {number} of {len(trials)}"
        if is_done:
            print_lines(f"{title} has finished before: {trial.title}")
            continue
        if not arguments.plain:
            print_lines(f"{title} starts: {trial.title}")
        links = trial.job.plan.backend, *(peer.link for peer in trial.job.plan.peers)
        try:
            problem = _run_trial(trial, arguments, are_links_checked=links in checked_links)
        except KeyboardInterrupt:
            print_lines(f"The same command continues with run {number}.")
            raise
        if arguments.plain:
            how = "failed" if problem else "finished"
            outcome = problem or Findings(load_run(trial.run.path)).opening
            print_lines(f"{title} has {how}: {trial.title}. {outcome}")
        if trial.job.checks_links:
            checked_links.add(links)
        if problem:
            problems.append(f"{trial.run.name} ({trial.title}): {problem}")
    return problems


def _run_side_by_side(trials: Sequence[Trial], arguments: Namespace) -> list[str]:
    """Run several virtual trials at a time; return a sentence for each that has failed."""
    if not all(trial.job.plan.is_virtual for trial in trials):
        raise DescriptionError(
            "--jobs needs --backend virtual: real fleets would slow each other down."
        )
    pending = {}
    for number, trial in enumerate(trials, 1):
        title = f"Run {number} of {len(trials)}"
        if trial.has_finished():
            print_lines(f"{title} has finished before: {trial.title}")
        else:
            up.prepare(trial.job, yes=arguments.yes, stream=sys.stdout)
            pending[PendingRun(trial.run, title, trial.title)] = trial.job.plan
    if not pending:
        return []
    largest = max(pending.values(), key=least_memory)
    jobs = min(arguments.jobs, len(pending))
    notes = (note for plan in pending.values() for note in plan.not_enforced)
    for note in dict.fromkeys(note for note in notes if "GPU" in note):
        print_lines(note)  # the workers' own output is not shown
    with ray_cluster.named_cluster() as cluster:
        if cluster:
            check_memory(largest, max(machine.memory for machine in cluster) or sys.maxsize)
        else:
            check_memory(largest, available_memory(), jobs)

        def start(run: RunDir) -> Worker:
            words = [*arguments.words, "--only", run.name, "--", *arguments.program_arguments]
            return RayWorker(words, least_memory(largest)) if cluster else LocalWorker(words)

        try:
            problems = run_side_by_side(list(pending), jobs, start)
        except KeyboardInterrupt:
            print_lines("The same command continues with the runs that have not finished.")
            raise
    return [f"{each.run.name} ({each.values}): {why}" for each, why in problems.items() if why]


def _run_only(trials: Sequence[Trial], arguments: Namespace) -> int:
    """Run the one trial for which another ``sweep`` has started this process."""
    exit_with_parent()
    trial = next((each for each in trials if each.run.name == arguments.only), None)
    if trial is None:
        raise LauncherError("The program or its settings have changed since the sweep began.")
    if problem := _run_trial(trial, arguments, are_links_checked=True):
        raise LauncherError(problem)
    return 0


def _report(name: str, arguments: Namespace) -> None:
    """Compare the runs if the command asks for that, and else say how to."""
    if not (arguments.report or arguments.targets):
        print_lines(f"`p2pfl-torrent report {name}` compares the runs")
        return
    from p2pfl_torrent.cli.commands import report_command  # slow to import

    targets = [f"--target={target}" for target in arguments.targets]
    report_command.run(parse_arguments(["report", name, *targets]))


def _run_trial(trial: Trial, arguments: Namespace, *, are_links_checked: bool) -> str:
    """Run a trial; return why it failed, or "" if it did not."""
    if trial.run.plan.exists() and not trial.run.removed() and lock_holder(trial.run) is None:
        down.take_down(trial.run)  # an earlier sweep was killed
    job = replace(trial.job, checks_links=trial.job.checks_links and not are_links_checked)
    if job.plan.is_virtual:
        check_memory(job.plan, available_memory())
    up.prepare(job, yes=arguments.yes, stream=sys.stdout)
    console = create_console(plain=arguments.plain)
    console.quiet = arguments.plain and not arguments.only  # a worker's output goes to its log
    try:
        problem = str(run_fleet(job, lambda _: console)["problem"])
    except (LauncherError, NodeHangs) as error:
        return str(error)
    if trial.server and not problem:
        write_server_costs(trial.run, trial.server, job.plan.seed)
    return problem
