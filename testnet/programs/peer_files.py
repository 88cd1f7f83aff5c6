"""Creates the file from which each peer starts, for the back ends and for ``render``."""

import math
import os
from collections.abc import Mapping
from typing import Any

import msgspec
import yaml

from p2pfl_torrent.cli import program_copy
from p2pfl_torrent.runlog.fleet_files import runs_root
from testnet.plans.plan import PeerPlan, Plan
from testnet.programs import inputs, layout
from testnet.programs.node import ProgramCopy
from testnet.programs.workload import DATA_KEY, DATA_VARIABLE, SET_BY_TESTNET, Keys, Workload

PROGRAM_FILE = "program.json"
"""A peer's ``ProgramCopy``."""

SITE_FILE = "site.yaml"
"""With a recipe, the keys that a peer has in addition to the swarm's file."""

ISOLATED_BACKENDS = ("netns", "docker")


def lists_members(keys: Keys) -> bool:
    """Return whether a configuration needs the PeerIds of its members."""
    is_listed = keys.get("security.admission") in ("allowlist", "invitation")
    return bool(is_listed or keys.get("federate.secure_sums") or keys.get("topology.members"))


def has_custom_graph(keys: Keys) -> bool:
    """Return whether a configuration has a custom graph, whose number k must be ``peer-k``."""
    return keys.get("topology.type") == "custom"


def member_keys(workload: Workload, sites: Mapping[str, str]) -> dict[str, Any]:
    """Return the keys that name the peers. For a program or a list, they admit only these."""
    given = workload.given_keys(1)
    members = list(sites.values()) if has_custom_graph(given) else []
    if not workload.program and not lists_members(given):
        return {"swarm.sites": dict(sites), "topology.members": members}
    return {**program_copy.common_keys(sites), "topology.members": members}


def without_replaced(keys: Keys) -> dict[str, Any]:
    """Return the keys that the testnet leaves as they are."""
    return {key: value for key, value in keys.items() if key not in SET_BY_TESTNET}


def peer_file(
    workload: Workload, plan: Plan, peer: PeerPlan, sites: Mapping[str, str], folder: str
) -> tuple[str, str] | None:
    """Return the name and text of a peer's file; None if the swarm's file is all that it needs.

    Args:
        sites: each peer's name and PeerId.
        folder: where the peer may write, as its node sees it.
    """
    own = {}
    if data := inputs.data_folder(workload, peer.number):
        own[DATA_KEY] = data
    if workload.given_keys(peer.number).get("metrics.tensorboard_dir"):
        own["metrics.tensorboard_dir"] = f"{folder}/tensorboard"
    if not workload.program:
        if workload.site_files:
            own = {**without_replaced(workload.given_keys(peer.number)), **own}
        return (SITE_FILE, yaml.safe_dump(own)) if own else None
    own.pop(DATA_KEY, None)  # the environment's folder must not replace the program's own
    parts = {"task.parts": len(plan.peers)}
    device = {"task.device": "auto"} if peer.gpu else {}
    copy = ProgramCopy(
        command=inputs.program_command(workload, peer.number),
        directory=workload.directory,
        data=workload.data(peer.number),
        room=layout.COPIED_BYTES // len(plan.peers),
        defaults={**device, **without_replaced(workload.file_keys(peer.number))},
        overrides={
            **workload.overrides(peer.number),
            **own,
            **program_copy.common_keys(sites),
            **parts,
        },
        environment={DATA_VARIABLE: data, **_environment(plan, peer, folder)},
        runs=os.path.realpath(runs_root()),
    )
    return PROGRAM_FILE, msgspec.json.format(msgspec.json.encode(copy)).decode()


def thread_variables(plan: Plan, peer: PeerPlan) -> dict[str, str]:
    """Return the variable that limits a program's threads; numpy reads it when it is imported."""
    threads = peer.threads or program_copy.threads_per_copy(len(plan.peers))
    if plan.is_virtual:  # sums round differently with another number of threads
        threads = 1
    threads = min(threads, math.ceil(peer.limits.cpus or threads))
    return {"OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS") or str(threads)}


def _environment(plan: Plan, peer: PeerPlan, folder: str) -> dict[str, str]:
    variables: dict[str, str] = {}
    if plan.backend in ISOLATED_BACKENDS:  # else a model's loader would retry for minutes
        variables.update(inputs.model_caches(), HF_HUB_OFFLINE="1")
    if plan.backend == "docker":  # whose /tmp is small, and whose user has no name
        variables.update(HOME=folder, TMPDIR=folder, USER=peer.name)
    return variables
