"""Runs Flower as it is deployed, with a SuperLink and SuperNodes, and times its rounds.

Each site has a SuperNode, and the first site also has the SuperLink, which starts the ServerApp.
Nothing of Flower is patched. The times within a round come from the SuperNodes' logs.

What the time leaves out favours Flower. It starts when all SuperNodes are connected and the
ServerApp runs, and ends when the ServerApp has the last average, which no site downloads.
"""

import json
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.harness.child_process import ProcessFailed
from benchmarks.harness.link_namespaces import PREFIX, NetworkNamespace, process_run_name
from benchmarks.harness.timed_sites import Workload
from benchmarks.harness.tls import write_certificate
from testnet.processes import process_tags

APP = Path(__file__).parents[1] / "systems" / "flower_fedavg.py"
PROJECT = """\
[project]
name = "benchmark"
version = "1.0.0"
dependencies = []

[tool.flwr.app]
publisher = "benchmark"

[tool.flwr.app.components]
serverapp = "flower_fedavg:server"
clientapp = "flower_fedavg:client"

[tool.flwr.app.config]
task = '{task}'
"""
CONNECTION = """\
[superlink]
default = "benchmark"

[superlink.benchmark]
address = "{address}"
{security}
"""
PORT = 8000  # of the SuperLink; a namespace has no other programs
FIRST_NODE_PORT = 9094  # at which a SuperNode serves its own ClientApp, on loopback
LOOK_SECONDS = 0.2
LAST_LINES = 15  # of a log, in the message of a failure
GIVES_WAY = ("nice", "-n", "10")  # a real SuperLink does not wait for its sites' processors
OFFLINE = {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1"}

STAGES = ("node polls", "download", "app starts", "app replies", "upload", "server polls")
"""The parts of a round at one site, in their order:

- until the SuperNode finds the request;
- until it has the model;
- until a new process calls the ClientApp with the model;
- until the SuperNode finds the reply;
- until the SuperLink has the reply;
- until the ServerApp has found all replies, and averaged them.
"""


@dataclass(frozen=True, slots=True)
class FlowerSettings:
    """How Flower is started.

    Attributes:
        variables: of the environment of all its processes.
    """

    has_tls: bool
    variables: Mapping[str, str]


SETTINGS = {
    "default": FlowerSettings(has_tls=True, variables={}),
    "tuned": FlowerSettings(has_tls=False, variables={"FLWR_SUPEREXEC_TASK_POLL_INTERVAL": "0.1"}),
}
"""Flower's defaults, and the fastest settings that its manual offers."""


@dataclass(frozen=True, slots=True)
class FlowerRound:
    """One round, at the site whose reply reached the SuperLink last.

    Attributes:
        stages: the seconds of each of ``STAGES``. They add up to the round.
        app_cpu_seconds: that the site's new process used before it called the ClientApp.
    """

    stages: dict[str, float]
    app_cpu_seconds: float

    @property
    def seconds(self) -> float:
        """Return the time of the round."""
        return sum(self.stages.values())


@dataclass(frozen=True, slots=True)
class AppCall:
    """A call of a site's ClientApp, with its time and the CPU seconds that its process had used."""

    site: int
    at: float
    cpu_seconds: float


Log = Sequence[tuple[float, str]]
"""The lines that a process has printed, each with its time."""


class LoggedProcess:
    """A process of Flower, whose output is read as it comes."""

    def __init__(self, label: str, command: Sequence[str], variables: Mapping[str, str]) -> None:
        self.label = label
        self.log: list[tuple[float, str]] = []
        self.process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            env=variables, cwd=variables["HOME"], text=True, errors="replace",
        )  # fmt: skip
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as output:
            for line in output:
                self.log.append((time.monotonic(), line))

    def wait(self) -> None:
        """Wait until the process and its children have ended."""
        self.process.wait()
        self._reader.join()

    def failure(self) -> ProcessFailed:
        """Return an error with the last lines of the log."""
        lines = "".join(line for _, line in self.log[-LAST_LINES:])
        return ProcessFailed(f"Flower's {self.label} failed. Its last output was:\n{lines}")


def run_tag() -> str:
    """Return the tag by which Flower's processes are found, also those that it starts itself.

    If this process is killed, ``remove_stale`` recognises the tag in the next benchmark.
    """
    return f"{process_run_name(PREFIX, os.getpid())}-1"


class Deployment:
    """Starts Flower's programs in namespaces, each with a home directory of its own."""

    def __init__(self, programs: Path, folder: Path, variables: Mapping[str, str]) -> None:
        self.processes: list[LoggedProcess] = []
        self._programs = programs
        self._folder = folder
        self._variables = variables

    def home_of(self, label: str) -> Path:
        """Create and return the home directory of a process."""
        home = self._folder / label
        home.mkdir(exist_ok=True)
        return home

    def start(self, label: str, place: NetworkNamespace, *command: str) -> LoggedProcess:
        """Start a program. It gets none of this process's proxies, Python paths or settings."""
        home = str(self.home_of(label))
        variables = {
            "PATH": f"{self._programs}{os.pathsep}{os.environ['PATH']}",
            "HOME": home,
            "FLWR_HOME": home,
            "TMPDIR": home,
            "OMP_NUM_THREADS": "1",
            "PYTHONUTF8": "1",
            **OFFLINE,
            **self._variables,
        }
        tags = map("=".join, process_tags.tag_variables(run_tag(), label).items())
        inside = [*place.enter_command, "env", *tags]  # in place of the namespace's own tags
        self.processes.append(LoggedProcess(label, [*inside, *command], variables))
        return self.processes[-1]

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        """Wait for a condition.

        Raises:
            ProcessFailed: a process has ended before it held.
        """
        while True:
            ended = [each for each in self.processes if each.process.poll() is not None]
            if is_done():  # after the look at the processes, since one may end by being done
                return
            if ended:
                time.sleep(
                    LOOK_SECONDS
                )  # for its last lines, since its children keep the pipe open
                raise ended[0].failure()
            time.sleep(LOOK_SECONDS)


@contextmanager
def _deployment(programs: Path, folder: Path, settings: FlowerSettings) -> Iterator[Deployment]:
    """Yield a deployment, and end its processes after the block."""
    deployment = Deployment(programs, folder, settings.variables)
    try:
        yield deployment
    finally:
        process_tags.kill_processes(run_tag())
        for process in deployment.processes:
            process.wait()


def time_flower(
    python: Path, settings: FlowerSettings, workload: Workload, places: Sequence[NetworkNamespace]
) -> list[FlowerRound]:
    """Deploy Flower, run the workload with FedAvg, and return its rounds.

    Args:
        python: of an environment with Flower.

    Raises:
        ProcessFailed: a process failed, or the last model was not the average of all sites.
    """
    server = places[0]
    address = f"{server.address}:{PORT}"
    with (
        TemporaryDirectory(prefix="p2pfl-flower-") as name,
        _deployment(python.parent, Path(name), settings) as deployment,
    ):
        folder = Path(name)
        link_options = node_options = ["--insecure"]
        security = "insecure = true"
        if settings.has_tls:
            pem = str(write_certificate(folder, server.address))
            link_options = ["--ssl-ca-certfile", pem, "--ssl-certfile", pem, "--ssl-keyfile", pem]
            node_options = ["--root-certificates", pem]
            security = f'root-certificates = "{pem}"'
        link = deployment.start(
            "SuperLink", server, "flower-superlink", *link_options,
            "--host", server.address, "--port", str(PORT),
            "--disable-runtime-dependency-installation",  # the namespaces reach no package index
        )  # fmt: skip
        deployment.wait_until(lambda: bool(_times_of(link.log, "Uvicorn running")))
        nodes = [
            deployment.start(
                f"SuperNode {site}", place, *GIVES_WAY, "flower-supernode", *node_options,
                "--superlink", address, "--port", str(FIRST_NODE_PORT + site),
                "--node-config", f"site={site}",
            )
            for site, place in enumerate(places)
        ]  # fmt: skip
        deployment.wait_until(
            lambda: all(_times_of(node.log, "Starting Flower SuperExec") for node in nodes)
        )
        result = folder / "result.json"
        app = _write_app(folder, workload, len(places), result)
        connection = CONNECTION.format(address=address, security=security)
        (deployment.home_of("run") / "config.toml").write_text(connection)
        deployment.start("run", server, "flwr", "run", str(app), "--stream")
        deployment.wait_until(result.exists)
        times = json.loads(result.read_text())
    calls = [
        [AppCall(each["site"], each["at"], each["cpu_seconds"]) for each in of_round]
        for of_round in times["calls"]
    ]
    return split_rounds(times["ends"], calls, [node.log for node in nodes])


def _write_app(folder: Path, workload: Workload, sites: int, result: Path) -> Path:
    """Write the project that ``flwr run`` takes, and return its folder."""
    app = folder / "app"
    app.mkdir()
    shutil.copy(APP, app)
    shapes = [
        each for inputs, outputs in workload.layers for each in ([outputs, inputs], [outputs])
    ]
    task = {"sites": sites, "rounds": workload.rounds, "shapes": shapes, "result": str(result)}
    (app / "pyproject.toml").write_text(PROJECT.format(task=json.dumps(task)))
    return app


def split_rounds(
    ends: Sequence[float], calls: Sequence[Sequence[AppCall]], logs: Sequence[Log]
) -> list[FlowerRound]:
    """Divide each round into its stages.

    Args:
        ends: when the first round began, and when each round ended.
        calls: of each round.
        logs: of each site's SuperNode.
    """
    rounds = []
    for number, (began, ended) in enumerate(pairwise(ends)):
        paths = {call: _path_of(call, logs[call.site], number) for call in calls[number]}
        last = max(paths, key=lambda call: paths[call][-1])
        seconds = (after - before for before, after in pairwise([began, *paths[last], ended]))
        rounds.append(FlowerRound(dict(zip(STAGES, seconds, strict=True)), last.cpu_seconds))
    return rounds


def _path_of(call: AppCall, log: Log, number: int) -> list[float]:
    """Return when each stage but the last ended at a site, in the round with this index."""
    found, received, replied, sent = (
        _times_of(log, text)[number]
        for text in (
            "Receiving: train",
            "Received successfully",
            "Sending: train",
            "Sent successfully",
        )
    )
    return [found, received, call.at, replied, sent]


def _times_of(log: Log, text: str) -> list[float]:
    return [at for at, line in log if text in line]
