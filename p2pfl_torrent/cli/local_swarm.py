"""Starts and follows the processes of a swarm on this machine, for ``demo`` and ``run``."""

import shlex
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console

from p2pfl_torrent.cli.child_processes import FIRST_LINE_TIMEOUT, ChildProcess, ChildProcesses
from p2pfl_torrent.cli.command_output import OutputError
from p2pfl_torrent.cli.program_copy import store_keys
from p2pfl_torrent.config.swarm_secret import launcher_variables, new_secret
from p2pfl_torrent.core.user_events import PeerEvent
from p2pfl_torrent.runlog import EVENTS
from p2pfl_torrent.runlog.run_reader import RunReader
from p2pfl_torrent.runlog.view.display import Display
from p2pfl_torrent.system.files import temporary_directory

POLL = 0.2  # seconds between two reads of the peers' logs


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


def open_processes(dirs: RunDirectories, **variables: str) -> ChildProcesses:
    """Return a group of processes that get a new secret in their environment, and so log none."""
    return ChildProcesses(dirs.run, variables | launcher_variables(new_secret()))


class LocalSwarm:
    """A bootstrap node, which starts at once, and the peers that meet at it.

    Args:
        states: each peer's state directory, by its label.

    Attributes:
        sites: each peer's PeerId, by its label.
        address: of the bootstrap node.
        peers: the caller adds each peer's process.
    """

    def __init__(
        self,
        group: ChildProcesses,
        dirs: RunDirectories,
        display: Display,
        states: Mapping[str, Path],
    ) -> None:
        self._display = display
        self._reader = RunReader(dirs.run, display.run)
        self._node = group.start("bootstrap", "p2pfl_torrent", "bootstrap")
        self.sites = store_keys(states, display.keep_line)
        self.address = self._node.next_line(FIRST_LINE_TIMEOUT)
        self.peers: dict[str, ChildProcess] = {}

    def follow(self) -> Iterator[tuple[list[tuple[str, PeerEvent]], list[str]]]:
        """Show the progress until all peers have ended.

        Yields:
            After each read of the logs, the new events, and the peers that have ended well.

        Raises:
            ProcessFailedError: a peer or the bootstrap node has failed.
        """
        while True:
            # Exit codes come first, so that the last lines of an ended peer are not missed.
            codes = {label: peer.exit_code() for label, peer in self.peers.items()}
            ended = [label for label, code in codes.items() if code == 0]
            yield list(self._display.follow(self._reader)), ended
            for label, code in codes.items():
                if code not in (None, 0):
                    self._display.show_failure(label, self.peers[label].failure_reason())
                    self.peers[label].check()
            if len(ended) == len(codes):
                return
            self._node.check()
            time.sleep(POLL)
