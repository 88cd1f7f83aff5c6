"""Plans the runs of a sweep: each combination of values with each seed, and their baselines."""

import json
import math
import os
from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product

from p2pfl_torrent.runlog.fleet_files import runs_root
from p2pfl_torrent.runlog.history.fleet import ALONE, POOLED, SERVER
from p2pfl_torrent.runlog.history.round_costs import SERVER_FILE
from p2pfl_torrent.system.files import read_file
from testnet import from_arguments
from testnet.commands import up
from testnet.launcher import FleetJob
from testnet.machine import Machine
from testnet.plans.baselines import with_baselines
from testnet.plans.description import Fleet
from testnet.runs.run_directory import RunDir
from testnet.runs.run_settings import describe_settings
from testnet.sweeps.run_names import fingerprint, run_name
from testnet.sweeps.server import ServerPlan, matters_to_server, plan_server, with_exact_averages
from testnet.testnet_errors import DescriptionError

MAX_RUNS = 10_000  # without baselines; all are planned and checked before the first starts


@dataclass(frozen=True, slots=True)
class Trial:
    """One run of a sweep.

    Attributes:
        values: those of ``--vary``, by name.
        server: None unless the run is that of ``--server``.
        changed_files: the files that have changed since it ran, so that it has to run again.
    """

    job: FleetJob
    values: Mapping[str, str]
    server: ServerPlan | None = None
    changed_files: Sequence[str] = ()

    @property
    def title(self) -> str:
        """Its kind of training, its values and its seed, in words."""
        parts = [self.job.training, *map("=".join, self.values.items())]
        return ", ".join([*filter(None, parts), f"seed {self.job.plan.seed}"])

    @property
    def run(self) -> RunDir:
        """The directory of its run."""
        return RunDir(runs_root() / self.job.plan.run)

    def has_finished(self) -> bool:
        """Return whether an earlier command has run it to its end."""
        if self.changed_files or (self.server and not (self.run.path / SERVER_FILE).exists()):
            return False
        try:
            return not json.loads(read_file(self.run.summary))["problem"]
        except OSError, ValueError, KeyError:
            return False

    def peer_ids(self) -> dict[int, str]:
        """Return the PeerIds of a finished trial by number, without peers that never joined."""
        peers = json.loads(read_file(self.run.summary)).get("by_peer", [])
        return {number: peer["peer_id"] for number, peer in enumerate(peers, 1) if peer["peer_id"]}


def plan_sweep(arguments: Namespace) -> tuple[str, list[Trial]]:
    """Return the sweep's name and its trials, after checking all of them.

    Raises:
        P2PFLError: a value is wrong, or does not fit the other settings.
    """
    variants = list(_variants(arguments))
    fleets = [fleet for _, fleet in variants]
    name = from_arguments.run_name(arguments, fleets[-1]) + ("" if arguments.name else "-sweep")
    if _has_begun_with_rehearsal_keys(name, fleets, arguments):
        variants = [(values, _with_rehearsal_keys(fleet)) for values, fleet in variants]
    jobs = arguments.jobs or 1
    trials = _plan_trials(name, variants, arguments, jobs)
    if len(trials) < jobs:  # so each has more of the GPUs
        trials = _plan_trials(name, variants, arguments, len(trials))
    return name, trials


def _plan_trials(
    name: str, variants: Sequence[tuple[dict[str, str], Fleet]], arguments: Namespace, jobs: int
) -> list[Trial]:
    """Plan the trials of a sweep that runs so many at a time."""
    here = None
    trials = []
    for values, fleet in variants:
        here = from_arguments.with_cluster(from_arguments.machine_for(fleet, here), fleet)
        here = replace(here, fleets=jobs)
        for training, run, derived in _runs_of(name, fleet, arguments):
            job = _create_job(arguments, run, derived, here)
            job = replace(job, training=training, settings=describe_settings(fleet, job.plan))
            is_baseline = training in (ALONE, POOLED)
            trials.append(Trial(_as_baseline(job) if is_baseline else job, values))
            if arguments.server is not None and not is_baseline:
                trials.append(_server_trial(arguments, name, derived, values, here))
    return list({trial.run.name: trial for trial in trials}.values())


def _runs_of(sweep: str, fleet: Fleet, arguments: Namespace) -> Iterator[tuple[str, str, Fleet]]:
    """Yield the kind of training, the name and the fleet of a run and of its plain baselines."""
    if not arguments.alone and arguments.pooled is None:
        yield "", run_name(sweep, fleet), fleet
        return
    for training, derived in with_baselines(fleet, arguments.pooled):
        # A baseline belongs to one federated run, also if it has replaced the varied key.
        yield training, run_name(sweep, derived, training + fingerprint(fleet)), derived


def _with_rehearsal_keys(fleet: Fleet) -> Fleet:
    return replace(fleet, wants_rehearsal_keys=True)


def _has_begun_with_rehearsal_keys(
    sweep: str, fleets: Sequence[Fleet], arguments: Namespace
) -> bool:
    def has_run(fleet: Fleet) -> bool:
        names = (name for _, name, _ in _runs_of(sweep, fleet, arguments))
        return any(RunDir(runs_root() / name).plan.exists() for name in names)

    virtual = [fleet for fleet in fleets if fleet.has_virtual_keys]
    if any(map(has_run, virtual)):
        return False
    return any(has_run(_with_rehearsal_keys(fleet)) for fleet in virtual)


def _create_job(arguments: Namespace, run: str, fleet: Fleet, here: Machine) -> FleetJob:
    return up.create_job(Namespace(**{**vars(arguments), "name": run}), fleet, here)


def _server_trial(
    arguments: Namespace, sweep: str, fleet: Fleet, values: Mapping[str, str], here: Machine
) -> Trial:
    server = plan_server(fleet, arguments.server)
    exact = with_exact_averages(fleet)
    run = run_name(sweep, exact, f"{SERVER} {server.device}")
    job = _create_job(arguments, run, replace(exact, network_simulation=False), here)
    job = replace(
        job,
        plan=replace(job.plan, not_enforced=()),
        training=SERVER,
        settings={**describe_settings(exact, job.plan), "link": server.device},
    )
    return Trial(job, {name: values[name] for name in filter(matters_to_server, values)}, server)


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


def _variants(arguments: Namespace) -> Iterator[tuple[dict[str, str], Fleet]]:
    """Yield the values with their fleet. They alternate, so that a busy hour affects all alike."""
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
            yield dict(chosen), from_arguments.load_fleet(Namespace(**own))
