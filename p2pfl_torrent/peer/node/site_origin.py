"""Collects the evidence that tells this start's site and job from those of a leftover."""

import hashlib
import os
import re
import sys
import sysconfig
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from enum import IntEnum
from functools import cache
from pathlib import Path

import msgspec

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.swarm_secret import without_secret
from p2pfl_torrent.store.temporary_state import Command, Origin
from p2pfl_torrent.system.files import read_file

TASK_VARIABLES = (
    "SLURM_ARRAY_TASK_ID", "SLURM_PROCID", "PBS_ARRAY_INDEX", "PBS_ARRAYID", "SGE_TASK_ID",
    "LSB_JOBINDEX", "FLUX_TASK_RANK", "OAR_ARRAY_INDEX", "JOB_COMPLETION_INDEX",
    "AWS_BATCH_JOB_ARRAY_INDEX", "BATCH_TASK_INDEX", "CLOUD_RUN_TASK_INDEX", "OMPI_COMM_WORLD_RANK",
    "PMI_RANK", "PARALLEL_SEQ", "NNI_TRIAL_JOB_ID", "WANDB_SWEEP_PARAM_PATH",
)  # fmt: skip
"""The variables in which launchers number their tasks."""

MAX_COMMANDS = 8  # of one site that are remembered

_OF_MACHINE = re.compile(
    r"PATH|PYTHONPATH|LD_LIBRARY_PATH|(OLD)?PWD|SHLVL|TERM|DISPLAY|COLUMNS|LINES|SSH_\w+|TMUX\w*"
    r"|\w+_VISIBLE_DEVICES|\w+_NUM_THREADS|MASTER_(ADDR|PORT)|\w+_RESTART_COUNT|TORCHELASTIC_\w+"
    r"|CUDA_LAUNCH_BLOCKING|PYTORCH_\w*ALLOC_CONF|NCCL_\w+|_?P2PFL_TORRENT_(?!DATA)\w+"
)
"""Variables that change between two starts of one job."""

_OF_ATTEMPT = re.compile(r"RESUM|RESTART|CHECKPOINT|CKPT|JOB_?ID$", re.IGNORECASE)
"""Variables that change if a job is submitted again to resume."""

_QUOTED_NAME = re.compile(r"""(?<=["'$])\{?([A-Za-z]\w*|_\w+)""")  # shells set ``_``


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
    read = {name for source in _sources() for name in source if name in os.environ}
    return Origin(
        version=1,
        program=digest(_main_file() or sys.argv[:1]),
        commands=(Command(digest(_working_directory()), arguments),),
        task=digest(task),
        environment={ascii(name): digest(value) for name, value in os.environ.items()},
        read_variables=tuple(sorted(name for name in read if not _OF_MACHINE.fullmatch(name))),
        secret=secret and digest(secret),
        nodes=tuple(map(without_secret, config.network.bootstrap)),
        samples=samples,
    )


def continued(earlier: Origin, start: Origin) -> Origin:
    """Return the evidence about a site that has returned. Each of its commands finds it again."""
    commands = [each for each in earlier.commands if each not in start.commands]
    return msgspec.structs.replace(
        start,
        commands=(*commands, *start.commands)[-MAX_COMMANDS:],
        samples=earlier.samples if start.samples is None else start.samples,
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


def changed_variables(earlier: Origin, start: Origin, *, is_resuming: bool) -> list[str]:
    """Return the variables that the script reads, and that had other values at an earlier start."""
    return [
        name
        for name in sorted({*earlier.read_variables, *start.read_variables})
        if earlier.environment.get(ascii(name)) != start.environment.get(ascii(name))
        if not (is_resuming and _OF_ATTEMPT.search(name))
    ]


def digest(value: object) -> str:
    """Return a short hash that tells two values apart. It can confirm a guess: keep it private."""
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:8]


def _sources() -> Iterator[frozenset[str]]:
    """Yield the quoted names in each part of the user's own code that has been imported.

    The script has read its variables before this package can watch, so its text must show them.
    """
    yield frozenset(_QUOTED_NAME.findall(" ".join(sys.orig_argv)))  # as with ``python -c``
    installed = tuple(sysconfig.get_path(name) + os.sep for name in ("stdlib", "platstdlib"))
    main_package = str(getattr(sys.modules.get("__main__"), "__package__", "")).partition(".")[0]
    for name, module in sys.modules.copy().items():
        file = getattr(module, "__dict__", {}).get("__file__")  # an attribute may import more
        package = name.partition(".")[0]
        if not isinstance(file, str) or not file.endswith(".py") or package == "p2pfl_torrent":
            continue
        is_library = file.startswith(installed) or f"-packages{os.sep}" in file
        if not is_library or package in ("__main__", main_package):
            yield _quoted_names(file)


@cache
def _quoted_names(file: str) -> frozenset[str]:
    with suppress(OSError):
        return frozenset(_QUOTED_NAME.findall(read_file(Path(file)).decode(errors="replace")))
    return frozenset()


def _main_file() -> str:
    return str(getattr(sys.modules.get("__main__"), "__file__", None) or "")


def _working_directory() -> str:
    with suppress(FileNotFoundError):  # it was deleted
        return os.getcwd()
    return ""
