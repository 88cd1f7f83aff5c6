"""Collects the evidence that tells this start's site and job from those of a leftover."""

import os
import sys
from collections import Counter
from contextlib import suppress
from enum import IntEnum

import msgspec

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.swarm_secret import without_secret
from p2pfl_torrent.peer.node.job_inputs import continued_inputs, digest, job_inputs
from p2pfl_torrent.store.temporary_state import Command, Origin

TASK_VARIABLES = (
    "SLURM_ARRAY_TASK_ID", "SLURM_PROCID", "PBS_ARRAY_INDEX", "PBS_ARRAYID", "SGE_TASK_ID",
    "LSB_JOBINDEX", "FLUX_TASK_RANK", "OAR_ARRAY_INDEX", "JOB_COMPLETION_INDEX",
    "AWS_BATCH_JOB_ARRAY_INDEX", "BATCH_TASK_INDEX", "CLOUD_RUN_TASK_INDEX", "OMPI_COMM_WORLD_RANK",
    "PMI_RANK", "PARALLEL_SEQ", "NNI_TRIAL_JOB_ID", "WANDB_SWEEP_PARAM_PATH",
)  # fmt: skip
"""The variables in which launchers number their tasks."""

MAX_COMMANDS = 8  # of one site that are remembered


class Closeness(IntEnum):
    """How a command relates to those of an earlier start. The closest has the lowest value."""

    SAME = 0
    EXTENDED = 1  # it has further arguments
    OTHER = 2


def describe_start(config: PeerConfig, secret: str, number: int, samples: int | None) -> Origin:
    """Return the evidence about this start.

    Args:
        secret: the one that this start was given; empty if none.
        number: counts the peers of this process.
    """
    launcher = [os.environ.get(name) for name in TASK_VARIABLES]
    task = launcher, config.task.part, config.swarm.site_name, number
    arguments = tuple(map(digest, [*sys.orig_argv[1:], *sys.argv]))
    return Origin(
        version=1,
        program=digest(_main_file() or sys.argv[:1]),
        commands=(Command(digest(_working_directory()), arguments),),
        task=digest(task),
        inputs=job_inputs(samples),
        secret=secret and digest(secret),
        nodes=tuple(map(without_secret, config.network.bootstrap)),
    )


def continued(earlier: Origin, start: Origin) -> Origin:
    """Return the evidence about a site that has returned. Each of its commands finds it again."""
    commands = [each for each in earlier.commands if each not in start.commands]
    return msgspec.structs.replace(
        start,
        commands=(*commands, *start.commands)[-MAX_COMMANDS:],
        inputs=continued_inputs(earlier.inputs, start.inputs),
    )


def closeness(earlier: Origin, start: Origin) -> Closeness:
    """Compare this start's command with those of an earlier one."""
    [command] = start.commands
    if command in earlier.commands:
        return Closeness.SAME
    is_extended = any(
        each.directory == command.directory
        and Counter(each.arguments) <= Counter(command.arguments)
        for each in earlier.commands
    )
    has_same_role = bool(earlier.nodes) == bool(start.nodes)
    return Closeness.EXTENDED if is_extended and has_same_role else Closeness.OTHER


def _main_file() -> str:
    return str(getattr(sys.modules.get("__main__"), "__file__", None) or "")


def _working_directory() -> str:
    with suppress(FileNotFoundError):  # it was deleted
        return os.getcwd()
    return ""
