"""The Ray actor of a node: it starts and controls the node's process on whichever machine it runs.

The process is separate from the actor: the actor must answer while a peer is frozen, report the
exit code of a killed peer, and start it again. Also, Ray's workers have threads and libraries of
their own. The process has the run's tag, and ends with its actor.
"""

import os
import shlex
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from p2pfl_torrent.cli.child_processes import ChildProcess, ProcessFailedError
from testnet.backends import ProcessSpec, ProcessStatus
from testnet.network.command import run_command
from testnet.plans.plan import Limits
from testnet.plans.run_addresses import LOOPBACK
from testnet.processes import process_tags
from testnet.processes.cgroups import Cgroups, hierarchies
from testnet.ray_cluster import import_ray
from testnet.testnet_errors import BackendError, TestnetError, Unavailable

KILLED_SECONDS = 30.0  # for a killed process to disappear on a busy machine
ENTERS = 'exec "$@"'


class NodeActor:
    """A node of a run. Errors are returned as sentences, because Ray wraps exceptions in
    tracebacks.

    Args:
        several: the cluster has several machines, so peers need addresses other than loopback.
        cluster_gpus: use the GPUs that Ray assigns, not those of the plan.
    """

    def __init__(self, run: str, node: str, *, several: bool, cluster_gpus: bool) -> None:
        self._run, self._node = run, node
        self._address = import_ray().util.get_node_ip_address() if several else ""
        self._cluster_gpus = cluster_gpus
        self._process: ChildProcess | None = None

    def sees(self, path: str, token: str) -> bool:
        """Return whether this machine sees a file with this content."""
        try:
            return Path(path).read_text() == token
        except OSError:
            return False

    def start(self, process: ProcessSpec, limits: Limits) -> str:
        """Start the node's process; return "", or why it failed."""
        if self.status().state in ("running", "frozen"):
            return f"{self._node} of run {self._run} is running already: stop it first."
        enter = "".join(f"echo $$ >{shlex.quote(str(file))}\n" for file in self._groups(limits))
        arguments = [self._reachable(argument) for argument in process.arguments]
        command = [sys.executable, "-m", process.module, *arguments]
        environment = self._environment(process.environment)
        try:
            process.log.parent.mkdir(parents=True, exist_ok=True)
            with process.log.open("a+b") as log:
                self._process = ChildProcess(
                    f"{self._node} of run {self._run}", command, log, output=log,
                    program=("sh", "-c", enter + ENTERS, "sh"), environment=environment,
                )  # fmt: skip
        except (OSError, ProcessFailedError) as error:
            return f"{self._node} of run {self._run} cannot be started: {error}"
        return ""

    def signal(self, number: int) -> bool:
        """Signal the process and its children; return False if it is not running."""
        if self._process is None or self._process.exit_code() is not None:
            return False
        os.killpg(self._process.pid, number)
        return True

    def kill(self) -> str:
        """Kill the process and its children; return "", or why that failed."""
        if self._process is None or not self.signal(signal.SIGKILL):
            return ""
        if self._process.wait(KILLED_SECONDS):
            return ""
        return f"{self._node} of run {self._run} was killed and does not end."

    def status(self) -> ProcessStatus:
        """Return the state of the process."""
        if self._process is None:
            return ProcessStatus("absent")
        code = self._process.exit_code()
        if code is not None:
            return ProcessStatus("exited", code)
        try:
            stat = Path(f"/proc/{self._process.pid}/stat").read_text(errors="replace")
        except OSError:
            return ProcessStatus("running")  # it is just ending
        return ProcessStatus("frozen" if stat.rpartition(")")[2].split()[0] in "Tt" else "running")

    def limit(self, limits: Limits) -> str:
        """Set the limits of the running process; return "", or why that failed."""
        try:
            self._cgroups().set_limits(self._node, limits)
        except TestnetError as error:
            return str(error)
        return ""

    def limits(self) -> Limits:
        """Return the limits as the system reports them; none without control groups."""
        try:
            return self._cgroups().read_limits(self._node)
        except TestnetError:
            return Limits()

    def run(self, command: Sequence[str], timeout: float) -> tuple[bool, str]:
        """Run a command; return whether it succeeded, with its output or the error."""
        words = [sys.executable if word == "python" else word for word in command]
        environment = {
            **os.environ,
            **process_tags.tag_variables(self._run, f"{self._node}/command"),
        }
        try:
            return True, run_command(words, timeout=timeout, environment=environment)
        except BackendError as error:
            return False, str(error)

    def clear(self) -> str:
        """Remove the run's control groups on this machine, which must be empty."""
        try:
            self._cgroups().remove()
        except Unavailable:
            pass  # then there are none
        except BackendError as error:
            return str(error)
        return ""

    def _cgroups(self) -> Cgroups:
        return Cgroups(self._run, hierarchies())

    def _groups(self, limits: Limits) -> list[Path]:
        try:
            return self._cgroups().make(self._node, limits)
        except TestnetError:
            return []  # `limit` reports this

    def _reachable(self, argument: str) -> str:
        """Replace the loopback address in an argument by this machine's address, if necessary."""
        if not self._address:
            return argument
        return argument.replace(f"/ip4/{LOOPBACK}/", f"/ip4/{self._address}/")

    def _environment(self, more: Mapping[str, str]) -> dict[str, str]:
        own = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
        variables = dict(more)
        if self._cluster_gpus:
            variables.pop("CUDA_VISIBLE_DEVICES", None)
        own["PYTHONUNBUFFERED"] = "1"  # logs are read while they are written
        return {**own, **variables, **process_tags.tag_variables(self._run, self._node)}
