"""``p2pfl-torrent run``: runs copies of a user's program as a swarm on this machine."""

import os
import re
import shlex
from argparse import Namespace
from collections.abc import Mapping, Sequence
from pathlib import Path

import yaml
from rich.console import Console

from p2pfl_torrent.cli import program_copy
from p2pfl_torrent.cli.ended_copies import EndedCopies
from p2pfl_torrent.cli.local_swarm import (
    LocalSwarm,
    RunDirectories,
    open_processes,
    open_run_directories,
)
from p2pfl_torrent.cli.program_copy import ProgramError
from p2pfl_torrent.config import OVERRIDES_VARIABLE
from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.runlog import EVENTS
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.view.display import Display, create_console

OWN_OPTIONS = ("--peers", "--run-dir", "--plain")
LOOPBACK = "/ip4/127.0.0.1/tcp/0"
STATE = "state"  # each copy's state directory, inside its run directory
SHARED_DIRECTORY = (
    "All copies work in this directory, so they can overwrite your files and each other's. "
    "On a testnet, each has its own."
)


def run(arguments: Namespace) -> int:
    """Run the copies and show their progress, then print the output of the first."""
    program_copy.check_program(arguments.program, "p2pfl-torrent run")
    console = create_console(plain=arguments.plain)
    labels = [f"peer-{k}" for k in range(1, arguments.peers + 1)]
    swarm = LiveRun(Path(arguments.program).name, "", 0, labels)
    with open_run_directories("run", arguments.run_dir, console, labels) as dirs:
        console.print(SHARED_DIRECTORY, soft_wrap=True)
        try:
            with open_processes(dirs) as group, Display(swarm, console) as display:
                states = {label: dirs.run / label / STATE for label in labels}
                local = LocalSwarm(group, dirs, display, states)
                files = _write_overrides(dirs, local.sites, local.address)
                for part, (label, file) in enumerate(zip(labels, files, strict=True), 1):
                    local.peers[label] = group.start(
                        label,
                        "p2pfl_torrent.cli.program_copy",
                        arguments.program,
                        *(word.replace("{part}", str(part)) for word in arguments.arguments),
                        environment=_environment(file, len(labels)),
                    )
                _show_progress(local, dirs.run, display)
        except P2PFLError as error:
            for label in [label for label, peer in swarm.peers.items() if peer.problem][:1]:
                _print_output(console, dirs.run, label)
            if misplaced := _rejected_option(arguments.arguments, str(error)):
                raise ProgramError(
                    f"{str(error).rstrip('.')}. If {misplaced} is meant for run, write it before "
                    f"{arguments.program}."
                ) from error
            raise
        _print_output(console, dirs.run, labels[0])
        if arguments.run_dir:
            state = shlex.quote(str(dirs.run / labels[0] / STATE))
            hint = f"`p2pfl-torrent export {state} model.safetensors` writes the model"
        else:
            hint = "To keep the logs, and the model for `p2pfl-torrent export`, add --run-dir DIR."
        console.print(hint, markup=False, highlight=False, soft_wrap=True)
    return 0


def _rejected_option(words: Sequence[str], failure: str) -> str:
    """Return an option of ``run`` that the program got instead, and has refused; else ``""``."""
    given = [word.partition("=")[0] for word in words]
    is_refusal = re.search("unrecognized arguments|no such option", failure, re.IGNORECASE)
    return next((o for o in OWN_OPTIONS if is_refusal and o in given and o in failure), "")


def _write_overrides(dirs: RunDirectories, sites: Mapping[str, str], bootstrap: str) -> list[Path]:
    """Write for each copy the keys that replace those of the program, and return the files."""
    files = [dirs.scratch / f"{label}.yaml" for label in sites]
    for part, (label, file) in enumerate(zip(sites, files, strict=True), 1):
        run_dir = dirs.run / label
        own = program_copy.own_keys(part, run_dir / STATE, run_dir, [LOOPBACK], bootstrap)
        overrides = {**program_copy.common_keys(sites), **own}
        file.write_text(yaml.safe_dump(overrides), encoding="utf-8")
    return files


def _environment(overrides: Path, copies: int) -> dict[str, str]:
    threads = program_copy.threads_per_copy(copies)
    defaults = {"OMP_NUM_THREADS": str(threads), "PYTHONUNBUFFERED": "1"}
    return {**defaults, **os.environ, OVERRIDES_VARIABLE: str(overrides)}


def _show_progress(local: LocalSwarm, directory: Path, display: Display) -> None:
    """Show the copies' progress until all have ended.

    Raises:
        ProcessFailedError: a copy or the bootstrap node failed.
        ProgramError: a copy ended without having joined, or left too few others.
    """
    ended = EndedCopies({label: directory / label / STATE for label in local.peers})
    for events, labels in local.follow():
        for label, event in events:
            ended.handle_event(label, event)
        gone = {display.run.peers[label].peer: label for label in labels}
        if notice := ended.go_on_without(gone):
            display.keep_line(notice)
        for label, reason in ended.take_stranded(gone).items():
            display.show_failure(label, reason)
            raise ProgramError(f"{label} cannot go on: {reason}")
        for label in labels:
            if not (directory / label / EVENTS).stat().st_size:
                display.show_failure(label, "it ended without joining.")
                raise ProgramError(program_copy.NOT_JOINED.format(label))


def _print_output(console: Console, directory: Path, label: str) -> None:
    """Print the last lines that a copy wrote to its standard output and standard error."""
    for stream, title in (("stdout", "Output"), ("stderr", "Messages")):
        lines = program_copy.last_lines(directory / f"{label}.{stream}")
        if lines:
            console.print(f"\n{title} of {label}:")
        for line in lines:
            console.print(f"  {line}", markup=False, highlight=False, soft_wrap=True)
