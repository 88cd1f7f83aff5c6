"""Runs a user's program in a node: ``python -m testnet.programs.node FILE OPTIONS``.

The options are those of ``p2pfl-torrent join``. They have what only the node may know, such as its
address in a cluster.
"""

import argparse
import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import yaml

from p2pfl_torrent.cli import program_copy
from p2pfl_torrent.config import DEFAULTS_VARIABLE, OVERRIDES_VARIABLE, TaskSection
from p2pfl_torrent.core.decoding import prepared
from testnet.plans.gpu import FRACTION_VARIABLE
from testnet.programs import overlays, work_directory
from testnet.programs.layout import WORK, Source

MODULE = "testnet.programs.node"
DATASETS, DATASETS_VARIABLE = "datasets", "HF_DATASETS_CACHE"


@dataclass(frozen=True, slots=True)
class ProgramCopy:
    """One peer's copy of a program.

    Attributes:
        command: the program and its arguments.
        directory, data, room, runs: as in ``Source``.
        defaults: keys that apply unless the program sets them.
        overrides: keys that replace the program's.
        environment: further variables.
    """

    command: list[str]
    directory: str
    data: str
    room: int
    defaults: dict[str, Any]
    overrides: dict[str, Any]
    environment: dict[str, str]
    runs: str = ""


def main() -> None:
    """Prepare this process for the program, and run it."""
    options = _parse_options()
    copy = msgspec.json.decode(options.file.read_bytes(), type=prepared(ProgramCopy))
    folder = options.run_dir.parent
    part = int(options.part.partition("/")[0])
    own = program_copy.own_keys(
        part, options.state, options.run_dir, options.listen, options.bootstrap
    )
    for variable, file, keys in (
        (DEFAULTS_VARIABLE, folder / "defaults.yaml", copy.defaults),
        (OVERRIDES_VARIABLE, folder / "overrides.yaml", {**copy.overrides, **own}),
    ):
        file.write_text(yaml.safe_dump(keys), encoding="utf-8")
        os.environ[variable] = str(file)
    work_directory.fill(folder / WORK, Source(copy.directory, copy.data, copy.room, copy.runs))
    os.chdir(os.environ.pop(overlays.WORK_VARIABLE, folder / WORK))
    os.environ.update(copy.environment, PWD=os.getcwd())
    if cache := copy.environment.get(DATASETS_VARIABLE):  # even reading it creates lock files
        if os.access(cache, os.R_OK | os.X_OK):  # a container may have another user
            work_directory.fill(folder / DATASETS, Source(cache, is_listed=False))
        os.environ[DATASETS_VARIABLE] = str(folder / DATASETS)
    sys.dont_write_bytecode = True  # it would be beside the user's modules
    if FRACTION_VARIABLE in os.environ:
        from p2pfl_torrent.cli.training_task import choose_device

        choose_device(TaskSection(device="auto"))  # limits this process to its share of the GPU
    program_copy.run_program(copy.command)


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", type=Path)
    parser.add_argument("--part", required=True)
    parser.add_argument("--listen", action="append", required=True)
    parser.add_argument("--bootstrap", required=True)
    parser.add_argument("--state", type=Path, required=True)
    parser.add_argument("--run-dir", type=Path, required=True)
    return parser.parse_args()


if __name__ == "__main__":
    main()
