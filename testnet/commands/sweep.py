"""``python -m testnet sweep``: runs a fleet with several values and seeds.

A run's name has a hash of all that defines the run. So the same command finds the runs that have
finished, also after values or seeds were added, and repeats those whose program has changed.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import signal
import sys
from argparse import Namespace
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import product

from p2pfl_torrent.cli.arguments import parse_arguments
from p2pfl_torrent.cli.exit_with_parent import exit_with_parent
from p2pfl_torrent.fleetlog import ALONE, POOLED, runs_root, write_sweep
from p2pfl_torrent.progress.display import create_console
from p2pfl_torrent.wording import some_of
from testnet import from_arguments, ray_cluster
from testnet.commands import down, up
from testnet.entry import interrupt
from testnet.launcher import FleetJob, LauncherError, run_fleet
from testnet.plans.baselines import with_baselines
from testnet.plans.description import Fleet
from testnet.plans.plan import VIRTUAL
from testnet.programs.program_sources import program_source
from testnet.runs.run_directory import RunDir, lock_holder
from testnet.runs.run_settings import describe_settings
from testnet.sweeps.side_by_side import PendingRun, run_side_by_side
from testnet.sweeps.workers import LocalWorker, RayWorker, Worker
from testnet.testnet_errors import DescriptionError
from testnet.virtual.conductor import NodeHangs
from testnet.virtual.memory import available_memory, check_memory, least_memory

NAME_LENGTH = 31  # of the sweep's name in that of a run, which has up to 40 characters
MAX_RUNS = 10_000  # without baselines; all are planned and checked before the first starts


@dataclass(frozen=True, slots=True)
class Trial:
    """One run of a sweep, with its values and seed in words."""

    title: str
    job: FleetJob

    @property
    def run(self) -> RunDir:
        """The directory of its run."""
        return RunDir(runs_root() / self.job.plan.run)

    def has_finished(self) -> bool:
        """Return whether an earlier command has run it to its end."""
        try:
            return not json.loads(self.run.summary.read_bytes())["problem"]
        except (OSError, ValueError, KeyError):
            return False

    def peer_ids(self) -> dict[int, str]:
        """Return the PeerIds of a finished trial by number, without peers that never joined."""
        peers = json.loads(self.run.summary.read_bytes()).get("by_peer", [])
        return {number: peer["peer_id"] for number, peer in enumerate(peers, 1) if peer["peer_id"]}


def run(arguments: Namespace) -> int:
    """Run all trials that have not finished yet. A failed trial does not stop the others."""
    name, trials = plan_sweep(arguments)
    if arguments.only:
        return _run_only(trials, arguments)
    write_sweep(name, [trial.run.name for trial in trials])
    signal.signal(signal.SIGHUP, interrupt)
    if warning := describe_other_graphs(trials):
        print(warning, flush=True)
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


def _run_in_turn(trials: Sequence[Trial], arguments: Namespace) -> list[str]:
    """Run and show one trial after the other; return a sentence for each that has failed."""
    problems = []
    checked_links = set()
    for number, trial in enumerate(trials, 1):
        is_done = trial.has_finished()
        state = "has finished before" if is_done else "starts"
        print(f"Run {number} of {len(trials)} {state}: {trial.title}", flush=True)
        if is_done:
            continue
        links = trial.job.plan.backend, *(peer.link for peer in trial.job.plan.peers)
        try:
            problem = _run_trial(trial, arguments, are_links_checked=links in checked_links)
        except KeyboardInterrupt:
            print(f"The same command continues with run {number}.")
            raise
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
            print(f"{title} has finished before: {trial.title}", flush=True)
        else:
            up.prepare(trial.job, yes=arguments.yes, stream=sys.stdout)
            pending[PendingRun(trial.run, title, trial.title)] = trial.job.plan
    if not pending:
        return []
    largest = max(pending.values(), key=least_memory)
    jobs = min(arguments.jobs, len(pending))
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
            print("The same command continues with the runs that have not finished.")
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
        print(f"`p2pfl-torrent report {name}` compares the runs")
        return
    from p2pfl_torrent.cli.commands import report_command  # slow to import

    targets = [f"--target={target}" for target in arguments.targets]
    report_command.run(parse_arguments(["report", name, *targets]))


def plan_sweep(arguments: Namespace) -> tuple[str, list[Trial]]:
    """Return the sweep's name and its trials, after checking all of them.

    Raises:
        P2PFLError: a value is wrong, or does not fit the other settings.
    """
    here = None
    name = ""
    trials = {}
    for title, own in _variants(arguments):
        fleet = from_arguments.load_fleet(own)
        here = from_arguments.with_cluster(from_arguments.machine_for(fleet, here), fleet)
        name = from_arguments.run_name(own, fleet) + ("" if arguments.name else "-sweep")
        has_baselines = own.alone or own.pooled is not None
        for training, each in with_baselines(fleet, own.pooled) if has_baselines else [("", fleet)]:
            # A baseline belongs to one federated run, also if it has replaced the varied key.
            origin = training and training + _fingerprint(fleet)
            own.name = f"{name[:NAME_LENGTH]}-{_fingerprint(each, origin)}"
            job = replace(up.create_job(own, each, here), training=training)
            job = replace(job, settings=describe_settings(fleet, job.plan))
            if training in (ALONE, POOLED):
                job = _as_baseline(job)
            trials[own.name] = Trial(", ".join(filter(None, [training, title])), job)
    return name, list(trials.values())


def describe_other_graphs(trials: Sequence[Trial]) -> str:
    """Return a warning about finished trials whose peers had other keys; "" if there are none."""
    from p2pfl_torrent.peer.rehearsal_keys import RehearsalKeys  # libp2p takes a second to load

    keys = RehearsalKeys.load()
    others = [
        str(place)
        for place, trial in enumerate(trials, 1)
        if trial.job.training not in (ALONE, POOLED)
        and trial.has_finished()
        and any(peer != keys.peer_id(number) for number, peer in trial.peer_ids().items())
    ]
    if not others:
        return ""
    runs = f"Run {others[0]}" if len(others) == 1 else f"Runs {some_of(others)}"
    return (
        f"{runs} had other graphs and leads than new runs of the same seed, since the peers had "
        "other keys. To compare all settings on the same graphs, start again with another --name."
    )


def _as_baseline(job: FleetJob) -> FleetJob:
    """Leave out the check of links, and peers that would repeat the first one's pooled training."""
    plan, workload = job.plan, job.workload
    if job.training == POOLED:
        folders = {workload.data(peer.number) for peer in plan.peers}
        if missing := sorted(folder for folder in folders if not os.path.exists(folder)):
            raise DescriptionError(
                f"{missing[0] or 'The path'} does not exist: give --pooled the data of all sites, "
                "laid out as one site's."
            )
        plan = replace(plan, peers=plan.peers[: len(folders)])
    return replace(job, plan=plan, checks_links=False)


def _variants(arguments: Namespace) -> Iterator[tuple[str, Namespace]]:
    """Yield each trial's arguments. Values alternate, so that a busy hour affects all alike."""
    keys = [key for key, _ in arguments.varied]
    if twice := [key for key in keys if keys.count(key) > 1]:
        raise DescriptionError(f"--vary has {twice[0]} twice: list its values once, with commas.")
    if {"seed", "swarm.seed"} & {*keys, *dict(arguments.settings)}:
        raise DescriptionError(
            "A sweep sets the seed itself: give --seeds, and --seed for the first."
        )
    runs = arguments.seeds * math.prod(len(values) for _, values in arguments.varied)
    if runs > MAX_RUNS:
        raise DescriptionError(
            f"These values and seeds make {runs:,} runs, and a sweep can have {MAX_RUNS:,}: "
            "give --vary fewer keys or values, or lower --seeds."
        )
    first = 1 if arguments.seed is None else arguments.seed
    for seed in range(first, first + arguments.seeds):
        for values in product(*(values for _, values in arguments.varied)):
            chosen = list(zip(keys, values, strict=True))
            own = {**vars(arguments), "seed": seed, "settings": [*arguments.settings, *chosen]}
            yield ", ".join([*map("=".join, chosen), f"seed {seed}"]), Namespace(**own)


def _fingerprint(fleet: Fleet, origin: str = "") -> str:
    program = program_source(fleet.workload.program) if fleet.workload.program else b""
    defining = replace(fleet, start_timeout=0.0, tolerance=0.0)  # these do not change a result
    if fleet.backend == VIRTUAL:
        of_devices = [(each.step_time, each.round_time) for each in fleet.profiles.values()]
        origin += repr([(fleet.step_time, fleet.round_time), *of_devices, *fleet.real_clock])
    return hashlib.sha256(f"{defining!r}{origin}".encode() + program).hexdigest()[:8]


def _run_trial(trial: Trial, arguments: Namespace, *, are_links_checked: bool) -> str:
    """Run a trial; return why it failed, or "" if it did not."""
    if trial.run.plan.exists() and not trial.run.removed() and lock_holder(trial.run) is None:
        down.take_down(trial.run)  # an earlier sweep was killed
    job = replace(trial.job, checks_links=trial.job.checks_links and not are_links_checked)
    if job.plan.is_virtual:
        check_memory(job.plan, available_memory())
    up.prepare(job, yes=arguments.yes, stream=sys.stdout)
    try:
        return str(run_fleet(job, lambda _: create_console(plain=arguments.plain))["problem"])
    except (LauncherError, NodeHangs) as error:
        return str(error)
