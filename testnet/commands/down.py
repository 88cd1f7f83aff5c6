"""``python -m testnet down``: removes a run, even if its launcher was killed."""

from argparse import Namespace

from p2pfl_torrent.cli.command_output import print_lines
from p2pfl_torrent.runlog.fleet_files import runs_root
from p2pfl_torrent.runlog.history.fleet import ENDED_EVENT
from testnet.backends import docker_labels
from testnet.backends.factory import open_backend
from testnet.engine import wrong_engine_error
from testnet.faults import limited_disks
from testnet.launcher import describe_remains
from testnet.processes import process_tags
from testnet.programs import protection
from testnet.runs import run_directory
from testnet.runs.run_directory import RunDir, RunError
from testnet.testnet_errors import TestnetError, Unavailable

PATIENCE = 60.0  # seconds for a launcher to remove its run before it is killed


def run(arguments: Namespace) -> int:
    """Remove one run, or all."""
    if not arguments.all:
        if arguments.name is None:
            raise RunError("Say which run: `down NAME`, or `down --all`.")
        return _remove_by_name(arguments.name)
    failed = []
    for each in run_directory.runs():
        try:
            take_down(each)
        except TestnetError as error:
            failed.append(f"{each.name}: {error}")
    seen = process_tags.runs() | in_containers()
    others = sorted(seen - {each.key for each in run_directory.runs()})
    if others:
        print_lines(f"left alone, since they do not belong to {runs_root()}: {', '.join(others)}")
    if failed:
        raise RunError(" ".join(failed))
    return 0


def _remove_by_name(name: str) -> int:
    try:
        found = run_directory.find(name)
    except RunError:
        # The directory is gone, or belongs to another root. Processes and containers have the key.
        keys = {name, RunDir(runs_root() / name).key}
        containers, processes = keys & in_containers(), keys & process_tags.runs()
        if not containers and not processes:
            raise
        for key in containers:
            docker_labels.remove_run(key)
            print_lines(f"{name}: removed its containers and networks")
        for key in processes - containers:
            for process in process_tags.find_processes(key):
                if process.engine:  # killing it would leave its container behind
                    raise wrong_engine_error(name, process.engine) from None
            process_tags.kill_processes(key)
            print_lines(f"{name}: ended its processes")
        return 0
    take_down(found)
    return 0


def in_containers() -> set[str]:
    """Return the runs that have containers; none without an engine."""
    try:
        return set(docker_labels.runs())
    except Unavailable:
        return set()


def take_down(run: RunDir) -> None:
    """Remove everything of a run except its directory. May be repeated, also after it was killed.

    Raises:
        TestnetError: something cannot be removed.
    """
    killed = run_directory.stop_lock_holder(run, PATIENCE)
    if not run.plan.exists():
        print_lines(f"{run.name}: was never started")
        return
    if run.removed():
        print_lines(f"{run.name}: nothing is left of it")
        return
    with run_directory.lock_run(run, ending=True):
        left = describe_remains(run)
        # Do so even if nothing is found: the back end may have created more than processes.
        open_backend(run.read_plan(), run.path).remove()
        limited_disks.unmount(run)
        still = describe_remains(run)
        if still is not None:
            raise RunError(f"{still} of run {run.name} are left: run the command again.")
        protection.keep_only_results(run, run.read_plan())
        run.log_event(run_directory.REMOVED, "")
        if not run.ended():
            run.log_event(ENDED_EVENT, "the run was taken down")
        run_directory.give_to_caller(run)
    how = " (its launcher had to be killed)" if killed else ""
    print_lines(
        f"{run.name}: removed {left}{how}" if left else f"{run.name}: nothing is left of it{how}"
    )
