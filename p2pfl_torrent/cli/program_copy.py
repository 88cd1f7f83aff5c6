"""Configures and runs one copy of a user's program, for ``p2pfl-torrent run`` and the testnet.

``python -m p2pfl_torrent.cli.program_copy PROGRAM ARGUMENTS`` runs it.
"""

import atexit
import builtins
import os
import re
import runpy
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from p2pfl_torrent.cli.exit_with_parent import exit_with_parent
from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.system.processes import usable_cores

TERMINAL_CODE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")  # sets a colour, or moves the cursor
SHOWN_LINES = 20  # of a program's output
SHOWN_BYTES = 1 << 14
NOT_JOINED = (
    "{} ended without joining the swarm: the program must call `p2pfl_torrent.attach`, train in a "
    "`with p2pfl_torrent.join(...)` block, or use one of the callbacks."
)


class ProgramError(P2PFLError):
    """The program cannot be run as a swarm; the text says what to do."""


def check_program(program: str, command: str) -> None:
    """Raise ProgramError if the first argument of a command is not a file with a program."""
    example = f"`{command} train.py swarm.yaml`"
    if program.endswith((".yaml", ".yml")):
        raise ProgramError(
            f"{program} is a configuration: give the program first, as in {example}."
        )
    if Path(program).is_file():
        return
    if re.fullmatch(r"python[\d.]*", program):
        raise ProgramError(f"Leave out {program}, and name only the program, as in {example}.")
    raise ProgramError(
        f"{program} is not a file: give a Python program that creates a Peer, such as the train.py "
        "that `p2pfl-torrent init` writes."
    )


def store_keys(states: Mapping[str, Path], warn: Callable[[str], None]) -> dict[str, str]:
    """Give each copy the key of its number, and return the PeerIds by the copies' names.

    Args:
        states: each copy's state directory by its name, in the order of their numbers.
        warn: is called if later runs will not have the same keys.
    """
    from p2pfl_torrent.peer.setup.rehearsal_keys import (
        RehearsalKeys,  # libp2p takes a second to load
    )

    keys = RehearsalKeys.load()
    if keys.warning:
        warn(keys.warning)
    return {name: keys.store(number, states[name]) for number, name in enumerate(states, 1)}


def common_keys(sites: Mapping[str, str]) -> dict[str, Any]:
    """Return the keys that are replaced in all copies, given each copy's name and PeerId.

    The copies admit only each other, so that they never touch a real swarm, and so that secure sums
    have their allowlist. If they use a custom graph, its number k is the k-th copy.
    """
    return {
        "swarm.sites": dict(sites), "swarm.site": "", "swarm.newcomer": False,
        "federate.client_num": len(sites), "topology.members": list(sites.values()),
        "network.announce": [], "network.relay_nodes": [], "network.lan": False,
        "network.upnp": False,
        "security.admission": "allowlist", "security.allow": list(sites.values()),
        "security.authorities": [], "security.invitation": "", "security.secret": "",
        "storage.previous_dir": "", "metrics.prometheus_port": 0, "task.parts": len(sites),
    }  # fmt: skip


def own_keys(
    part: int, state_dir: Path, run_dir: Path, listen: Sequence[str], bootstrap: str
) -> dict[str, Any]:
    """Return the keys that give one copy its number, its directories and its addresses."""
    return {
        "task.part": part, "storage.state_dir": str(state_dir), "storage.run_dir": str(run_dir),
        "network.listen": list(listen), "network.bootstrap": [bootstrap],
    }  # fmt: skip


def threads_per_copy(copies: int) -> int:
    """Return each copy's share of the cores: by default, torch would take all in each copy."""
    return max(1, usable_cores() // copies)


def last_lines(output: Path) -> list[str]:
    """Return the last lines of a file with a program's output, without a terminal's codes."""
    with output.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - SHOWN_BYTES))
        text = TERMINAL_CODE.sub("", file.read().decode(errors="replace"))
    return text.splitlines()[-SHOWN_LINES:]


def run_program(command: Sequence[str]) -> None:
    """Run a program with its arguments as ``python PROGRAM`` does.

    It ends with its parent, and SIGTERM leaves its ``with`` blocks.
    """
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    exit_with_parent()
    sys.argv[:] = command
    sys.path[0] = str(Path(command[0]).resolve().parent)
    try:
        _run_as_main(command[0])
    except SystemExit as ending:
        if ending.code:  # no warning at exit should follow the program's own last line
            sys.last_value = ending
        raise
    except Exception as error:  # noqa: BLE001 - printed as Python does, without this module's frames
        sys.last_value, frames = error, error.__traceback__  # exit handlers look there
        while frames is not None and frames.tb_frame.f_code.co_filename != command[0]:
            frames = frames.tb_next
        sys.excepthook(type(error), error.with_traceback(frames), frames)
        sys.exit(1)


class _ProgramLoader(SourceFileLoader):
    """Loads a program without a cache of its bytecode."""

    def get_code(self, fullname: str) -> CodeType:
        return self.source_to_code(self.get_data(self.path), self.path)


def _run_as_main(program: str) -> None:
    """Run a program in a module that remains ``__main__`` until Python exits.

    ``runpy`` leaves the program's variables to the garbage collector, which may close an open file
    before it has written the file's buffer.
    """
    if program.endswith((".pyc", ".pyz", ".zip")):
        runpy.run_path(program, run_name="__main__")
        return
    module = ModuleType("__main__")
    vars(module).update(__file__=program, __builtins__=builtins)
    sys.modules["__main__"] = module
    try:
        _ProgramLoader("__main__", program).exec_module(module)
    finally:
        atexit.register(sys.modules.update, __main__=module)  # a fork's `runpy` restores its own


if __name__ == "__main__":
    run_program(sys.argv[1:])
