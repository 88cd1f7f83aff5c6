"""Starts each run of a sweep as a command of its own: in a process, or as a task of Ray."""

import os
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Protocol

from p2pfl_torrent.cli.child_processes import ChildProcess
from p2pfl_torrent.runlog.fleet_files import RUNS_VARIABLE, runs_root
from p2pfl_torrent.system.user_directory import user_directory
from testnet import ray_cluster
from testnet.testnet_errors import first_line


class Worker(Protocol):
    """A run in progress."""

    def result(self) -> str | None:
        """Return why the run has failed; "" if it has finished, and None while it runs."""
        ...

    def end(self) -> None:
        """Interrupt the run unless it has ended, and release what it has used."""
        ...


class LocalWorker:
    """Runs ``python -m testnet ARGUMENTS`` in a process that ends with this one."""

    def __init__(
        self, arguments: Sequence[str], variables: Mapping[str, str] | None = None
    ) -> None:
        self._output = tempfile.TemporaryFile()
        self._errors = tempfile.TemporaryFile()
        self._process = ChildProcess(
            "the run",
            ["-m", "testnet", *arguments],
            self._errors,
            output=self._output,
            environment={**os.environ, **(variables or {})},
        )

    def wait(self) -> None:
        """Wait for the run's end."""
        self._process.wait()

    def result(self) -> str | None:
        if (code := self._process.exit_code()) is None:
            return None
        return self._process.failure_reason() if code else ""

    def end(self) -> None:
        self._process.end()
        self._output.close()
        self._errors.close()


class RayWorker:
    """Runs the same command as a task of the cluster to which this process is connected.

    Args:
        memory: bytes that Ray reserves for it.
    """

    def __init__(self, arguments: Sequence[str], memory: int) -> None:
        from p2pfl_torrent.peer.setup.rehearsal_keys import (
            RehearsalKeys,  # libp2p takes a second to load
        )

        self._ray = ray_cluster.import_ray()
        task = self._ray.remote(num_cpus=1, memory=memory, max_retries=0)(run_on_cluster)
        secret = RehearsalKeys.load().secret.seed
        self._task: Any = task.remote(list(arguments), os.getcwd(), str(runs_root()), secret)

    def result(self) -> str | None:
        if not self._ray.wait([self._task], timeout=0)[0]:
            return None
        try:
            return str(self._ray.get(self._task))
        except self._ray.exceptions.RayError as error:
            return f"Its task of Ray has failed: {first_line(getattr(error, 'cause', error))}"

    def end(self) -> None:
        if self.result() is None:
            self._ray.cancel(self._task, force=True)  # its command ends with the task's process


def run_on_cluster(arguments: Sequence[str], directory: str, runs: str, secret: bytes) -> str:
    """Run a command of the testnet on a machine of the cluster; return why it has failed, or "".

    Args:
        directory, runs: the user's working directory, and the directory of runs.
        secret: that of the user's rehearsal keys, so that a seed has the same graph everywhere.
    """
    from p2pfl_torrent.overlay.identity import Identity
    from p2pfl_torrent.peer.setup.rehearsal_keys import SECRET_FILE

    for folder in (directory, runs):
        if not os.path.isdir(folder):
            return (
                f"A machine of the cluster does not have {folder}: put your program and "
                f"{RUNS_VARIABLE} on a shared folder."
            )
    os.chdir(directory)
    with ExitStack() as stack:
        state = stack.enter_context(tempfile.TemporaryDirectory())
        Identity.load_or_create(Path(state, user_directory().name, SECRET_FILE), Identity(secret))
        worker = LocalWorker(arguments, {RUNS_VARIABLE: runs, "XDG_STATE_HOME": state})
        stack.callback(worker.end)
        worker.wait()
        return worker.result() or ""
