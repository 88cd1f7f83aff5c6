"""Runs nodes as processes of this machine, and finds them by their tags.

The run's fork server starts them, not the launcher, which may be killed. Only a parent learns a
process's exit code, so the server writes it to a file. In large fleets, the peers are forks that
share the server's memory.
"""

import fcntl
import os
import signal
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from testnet.backends import BOOTSTRAP, PROBE, ProcessSpec, ProcessState, ProcessStatus
from testnet.network.command import run_command
from testnet.plans.plan import Limits, LinkShape, Plan
from testnet.processes import forkserver, process_tags
from testnet.processes.cgroups import Cgroups, hierarchies
from testnet.testnet_errors import BackendError, Unavailable

COMMAND = "command"
CODES = "exit"
"""Folder in the run directory with the exit code of each node; see ``forkserver.FORKED``."""

COPIED = 16
"""Number of peers from which on they are forks of one process. For fewer it does not pay off."""

COPIED_MODULE = "p2pfl_torrent"
UNBUFFERED = {"PYTHONUNBUFFERED": "1"}  # logs are read while they are written
CODE_SECONDS = 5.0  # for the server to write the exit code


class ProcessBackend:
    """Nodes that share the machine's loopback interface; see ``Backend``.

    Raises:
        Unavailable: this is not Linux.
    """

    def __init__(self, plan: Plan, run_dir: Path) -> None:
        if sys.platform != "linux":
            raise Unavailable(f"The back end {plan.backend} needs Linux: use docker.")
        self.plan = plan
        self.run_dir = run_dir.absolute()

    def build(self) -> None:
        """Remove what an earlier run of this name has left. Nothing else is needed."""
        self.remove()

    def start(self, node: str, process: ProcessSpec) -> None:
        """See ``Backend``."""
        if self._processes([node]):
            raise BackendError(f"{node} of run {self.plan.run} is running already: stop it first.")
        process.log.parent.mkdir(parents=True, exist_ok=True)
        code = self._code_file(node)
        code.parent.mkdir(parents=True, exist_ok=True)
        request = forkserver.ForkRequest(
            place=node,
            module=process.module,
            arguments=tuple(process.arguments),
            environment=dict(process.environment),
            log=str(process.log.absolute()),
            code=str(code),
            groups=[str(file) for file in self._groups(node)],
            network=self._network_file(node),
            dropping=self.plan.backend != "process" and not process.is_privileged,
            executes=not self._is_preloaded(process),
        )
        try:
            forkserver.request_fork(self._fork_server(), request)
        except OSError as error:
            code.unlink(missing_ok=True)
            raise BackendError(
                f"{node} of run {self.plan.run} cannot be started by the fork server: {error}"
            ) from error

    def stop(self, nodes: Sequence[str], grace: float) -> None:
        """See ``Backend``."""
        found = self._processes(nodes)
        for marked in found:
            process_tags.send_signal(marked, signal.SIGTERM)
            process_tags.send_signal(
                marked, signal.SIGCONT
            )  # a stopped process does not handle signals
        process_tags.wait(found, grace)
        self._kill_processes(nodes)

    def kill(self, node: str) -> None:
        """See ``Backend``."""
        self._kill_processes([node])

    def freeze(self, node: str) -> None:
        """See ``Backend``."""
        self._signal(node, signal.SIGSTOP)

    def thaw(self, node: str) -> None:
        """See ``Backend``."""
        self._signal(node, signal.SIGCONT)

    def status(self) -> dict[str, ProcessStatus]:
        """See ``Backend``."""
        states: dict[str, list[str]] = {}
        for marked in process_tags.find_processes(self.plan.key):
            states.setdefault(marked.node, []).append(marked.state)
        nodes = [BOOTSTRAP, *(peer.name for peer in self.plan.peers)]
        return {node: self._status(node, states.get(node)) for node in nodes}

    def shape(self, node: str, link: LinkShape) -> None:
        """Not supported.

        Raises:
            BackendError: always.
        """
        raise BackendError(
            "Links cannot be shaped, since all share loopback: use the back end netns or docker."
        )

    def set_blocked_nodes(self, node: str, others: Sequence[str]) -> None:
        """Not supported.

        Raises:
            BackendError: always.
        """
        raise BackendError(
            "Peers cannot be cut off, since all share loopback: use the back end netns or docker."
        )

    def set_limits(self, node: str, limits: Limits) -> None:
        """See ``Backend``."""
        try:
            self._cgroups.set_limits(node, limits)
        except Unavailable as error:
            raise BackendError(str(error)) from error

    def read_limits(self, node: str) -> Limits:
        """See ``Backend``."""
        try:
            return self._cgroups.read_limits(node)
        except Unavailable:
            return Limits()

    def run_command(self, node: str, command: Sequence[str], timeout: float) -> str:
        """See ``Backend``."""
        words = [sys.executable if word == "python" else word for word in command]
        environment = {**os.environ, **self._tag_variables(f"{node}/{COMMAND}")}
        return run_command(
            [*self._enter_command(node), *words], timeout=timeout, environment=environment
        )

    def path_in_node(self, path: Path) -> str:
        """See ``Backend``."""
        return str(path.absolute())

    def remove(self) -> None:
        """See ``Backend``."""
        process_tags.kill_processes(self.plan.key)
        try:
            self._cgroups.remove()
        except Unavailable:
            pass  # then there are none

    def _enter_command(self, node: str) -> Sequence[str]:
        """Return the words that run a command in a node."""
        return ()

    @property
    def _cgroups(self) -> Cgroups:
        """Return the run's control groups. Raises Unavailable if there are none."""
        return Cgroups(self.plan.key, hierarchies())

    def _groups(self, node: str) -> list[Path]:
        """Create a node's control groups, and return the files through which to enter them."""
        limits = Limits() if node in (BOOTSTRAP, PROBE) else self.plan.peer(node).limits
        try:
            return self._cgroups.make(node, limits)
        except Unavailable:
            return []  # the plan and `limit` report this

    def _is_preloaded(self, process: ProcessSpec) -> bool:
        """Return whether a node runs what the server has imported, so that they share memory."""
        loads = any(name.startswith("LD_") for name in process.environment)
        return self._is_large and process.module == COPIED_MODULE and not loads

    @property
    def _is_large(self) -> bool:
        return len(self.plan.peers) >= COPIED

    def _fork_server(self) -> Path:
        """Return the socket of the run's fork server, after starting it if necessary."""
        path = self.run_dir / "forkserver" / "socket"
        path.parent.mkdir(parents=True, exist_ok=True)
        with (path.parent / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not self._processes([forkserver.SERVER_NODE]):
                program = [*self._server_enter_command(), sys.executable, "-m", forkserver.MODULE]
                modules = forkserver.PRELOADED if self._is_large else ()
                variables = forkserver.ONE_THREAD if self._is_large else {}
                process_tags.start(
                    self.plan.key, forkserver.SERVER_NODE, [*program, str(path), *modules],
                    path.parent / "log", {**UNBUFFERED, **variables}, ready=forkserver.READY,
                )  # fmt: skip
        return path

    def _network_file(self, node: str) -> str:
        """Return the file of a node's network namespace; "" if it has none."""
        return ""

    def _server_enter_command(self) -> Sequence[str]:
        """Return the words that start the fork server with access to the nodes' namespaces."""
        return ()

    def _tag_variables(self, node: str) -> Mapping[str, str]:
        return process_tags.tag_variables(self.plan.key, node)

    def _code_file(self, node: str) -> Path:
        return self.run_dir / CODES / node

    def _processes(self, nodes: Collection[str]) -> list[process_tags.TaggedProcess]:
        return process_tags.find_processes(self.plan.key, nodes)

    def _kill_processes(self, nodes: Collection[str]) -> None:
        """Kill the processes of some nodes, and wait until their exit codes are known."""
        deadline = time.monotonic() + CODE_SECONDS
        while True:  # again, since the server may have been about to start one
            process_tags.kill_processes(self.plan.key, nodes)
            waits = any(self._status(node, None).state == "running" for node in nodes)
            if not waits or time.monotonic() > deadline:
                return
            time.sleep(process_tags.LOOK_SECONDS)

    def _signal(self, node: str, number: signal.Signals) -> None:
        sent = [process_tags.send_signal(marked, number) for marked in self._processes([node])]
        if not any(sent):
            raise BackendError(f"Nothing runs in {node} of run {self.plan.run}.")

    def _status(self, node: str, states: list[str] | None) -> ProcessStatus:
        try:
            code = self._code_file(node).read_text().strip()
        except OSError:
            code = ""
        has_ended = code.lstrip("-").isdigit()  # even if children of a user's program live on
        if states is not None and not has_ended:
            state: ProcessState = "frozen" if set(states) <= {"T", "t"} else "running"
            return ProcessStatus(state)
        if not code:
            return ProcessStatus("absent")
        if code.startswith(forkserver.FORKED):
            servers = {str(marked.pid) for marked in self._processes([forkserver.SERVER_NODE])}
            # If the server lives, it is about to write the code.
            return ProcessStatus("running" if code.split()[-1] in servers else "exited")
        return ProcessStatus("exited", int(code))
