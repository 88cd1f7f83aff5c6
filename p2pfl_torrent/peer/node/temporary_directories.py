"""Decides when the temporary state directories of this process are deleted.

A directory stays if the process is killed, ends by an uncaught error, or exits during the run, as a
handler of SIGTERM makes it do. Whether an error is caught is known only when the process exits, so
the directory of a peer that has failed waits for that.
"""

import atexit
import itertools
import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pfl_torrent.peer.outputs.departures import LoopEnded
from p2pfl_torrent.peer.outputs.error_output import uncaught_error
from p2pfl_torrent.store import delete_swarm
from p2pfl_torrent.store.stored_genesis import has_genesis
from p2pfl_torrent.store.temporary_state import TemporaryState
from p2pfl_torrent.system import abnormal_end
from p2pfl_torrent.system.processes import after_fork_in_child


@dataclass(slots=True, eq=False)
class SiteDirectory:
    """A temporary state directory of this process.

    Attributes:
        has_earlier_key: whether its key is that of an earlier start of the site.
        has_agreement: whether ``agree`` uses it. Its result then serves all runs of the process,
            and the first of them runs in this directory.
        has_peer: whether a peer has begun a run in it.
        has_failed: whether that peer has ended by an exception, and the process goes on so far.
        is_stopped: whether that exception was SystemExit.
        can_return: False once nothing in it is worth a restart.
    """

    state: TemporaryState
    has_earlier_key: bool
    has_agreement: bool = False
    has_peer: bool = False
    has_failed: bool = False
    is_stopped: bool = False
    can_return: bool = True


class TemporaryDirectories:
    """The directories of one process. Any thread may call the methods."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget all directories, which a forked child must leave to its parent."""
        self._numbers = itertools.count(1)
        self._directories: list[SiteDirectory] = []
        self._lock = threading.RLock()

    def count_peer(self) -> int:
        """Return the number of this process's next peer, from 1.

        The process has survived the peers that have failed so far, so their directories are
        deleted.
        """
        with self._lock:
            for directory in list(self._directories):
                if directory.has_failed:
                    self._discard(directory)
            return next(self._numbers)

    def add(self, directory: SiteDirectory) -> None:
        """Take charge of a directory."""
        with self._lock:
            self._directories.append(directory)

    def of_agreement(self, path: str) -> SiteDirectory | None:
        """Return the directory that ``agree`` has made at a path, if there is one."""
        with self._lock:
            agreed = (each for each in self._directories if each.has_agreement)
            return next((each for each in agreed if each.state.path == Path(path)), None)

    def end_peer(self, directory: SiteDirectory, cause: BaseException | None) -> None:
        """Delete a peer's run, unless its process may be about to crash.

        Args:
            cause: what has ended the peer; None for a normal end.
        """
        with self._lock:
            directory.is_stopped = isinstance(cause, SystemExit)
            is_ctrl_c = (
                isinstance(cause, KeyboardInterrupt) and not abnormal_end.has_happened.is_set()
            )
            directory.has_failed = not (cause is None or isinstance(cause, LoopEnded) or is_ctrl_c)
            # A new peer that has found no swarm has nothing to return to.
            has_joined = directory.has_earlier_key or has_genesis(directory.state.path)
            if not (directory.has_failed and directory.can_return and has_joined):
                self._discard(directory)

    def _discard(self, directory: SiteDirectory) -> None:
        directory.can_return = False
        directory.has_failed = False
        if directory.has_agreement:
            directory.state.set_origin(None)
            with suppress(OSError):  # the rest goes when the process exits
                delete_swarm(directory.state.path)
        elif directory in self._directories:
            self._directories.remove(directory)
            directory.state.delete()

    def end_process(self) -> None:
        """Delete all directories but those to which the site may return."""
        has_crashed = isinstance(uncaught_error(), Exception) or abnormal_end.has_happened.is_set()
        with self._lock:
            while self._directories:
                directory = self._directories.pop()
                if directory.can_return and (has_crashed or directory.is_stopped):
                    directory.state.release()
                else:
                    directory.state.delete()


directories = TemporaryDirectories()
after_fork_in_child(directories.reset)
# On import, so that it runs after a program's handler that closes its peer.
atexit.register(directories.end_process)
