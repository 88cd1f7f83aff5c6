"""The directories of a swarm that ``demo`` or ``run`` starts on this machine."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console

from p2pfl_torrent.cli.command_output import OutputError
from p2pfl_torrent.runlog import EVENTS
from p2pfl_torrent.system.files import temporary_directory


@dataclass(frozen=True, slots=True)
class RunDirectories:
    """``run`` has the logs and can be kept; ``scratch`` is always removed."""

    run: Path
    scratch: Path


@contextmanager
def open_run_directories(
    command: str, run_dir: str | None, console: Console, labels: Sequence[str]
) -> Iterator[RunDirectories]:
    """Create the directories, with an empty log for each peer, and remove them at the end.

    After SIGKILL the temporary directory stays: its logs show what happened. The system removes
    such directories by itself.

    Args:
        run_dir: where to keep the logs; None removes them.
    """
    with temporary_directory(f"p2pfl-{command}-") as temporary:
        scratch, path = Path(temporary, "scratch"), Path(run_dir or f"{temporary}/run").absolute()
        scratch.mkdir()
        try:
            path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise OutputError(f"{path} cannot be made: {error.strerror}.") from error
        if any(path.glob("peer-*")):
            raise OutputError(f"{path} already holds a run: give another --run-dir.")
        for label in labels:  # so that `watch` lists all peers from the start
            (path / label).mkdir()
            (path / label / EVENTS).touch()
        try:
            yield RunDirectories(path, scratch)
        except KeyboardInterrupt:
            if not run_dir:
                console.print("Stopped. To keep the logs next time, use --run-dir DIR.")
            raise
        finally:
            if run_dir:
                console.print(f"Logs are in {path}", markup=False, soft_wrap=True)
                hint = f"`p2pfl-torrent report {shlex.quote(str(path))}` draws them"
                console.print(hint, markup=False, soft_wrap=True)
