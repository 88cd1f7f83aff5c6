"""Runs peers in containers of a Docker engine. A run's containers are found by their labels.

Links are shaped from this machine, since the containers have no privileges. If this user may not do
that, only fleets without shaped links can run.
"""

import math
import os
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import NamedTemporaryFile
from threading import Thread
from typing import Any

from p2pfl_torrent.store.go_on_file import MOUNT_VARIABLE
from testnet.backends import (
    BOOTSTRAP,
    ENGINE_VARIABLE,
    PROBE,
    ProcessSpec,
    ProcessStatus,
    docker_labels,
)
from testnet.backends import containers as made
from testnet.backends.container_links import ContainerLinks
from testnet.backends.docker_labels import for_each_parallel, ignore_if_done
from testnet.backends.gpu_devices import gpu_settings
from testnet.engine import (
    chosen_host,
    connect,
    engine_errors,
    is_rootless,
    why_unusable,
    wrong_engine_error,
)
from testnet.image import find
from testnet.plans.plan import GpuShare, Limits, LinkShape, Plan
from testnet.programs.inputs import container_groups, container_user
from testnet.testnet_errors import BackendError, Unavailable

CONGESTION = Path("/proc/sys/net/ipv4/tcp_allowed_congestion_control")
ENGINE_FILE = "engine"


class DockerBackend:
    """Nodes in containers; see ``Backend``.

    Raises:
        Unavailable: no engine answers.
    """

    def __init__(self, plan: Plan, run_dir: Path) -> None:
        self.plan = plan
        self.run_dir = run_dir.absolute()
        self._client = connect()
        self._host = chosen_host()
        self._events: Any = None
        self._links = ContainerLinks(plan, self.run_dir / made.SCRIPTS, self._first_process)

    def build(self) -> None:
        """See ``Backend``.

        Raises:
            Unavailable: the engine is unsuitable, the image is missing, or this machine cannot
                shape links.
        """
        with engine_errors("The engine does not describe itself"):
            info = self._client.info()
        if why := why_unusable(info):
            raise Unavailable(why)
        image = find(
            self._client,
            cuda=any(peer.gpu for peer in self.plan.peers),
            packages=self.plan.packages,
        )
        if image is None:
            raise Unavailable(
                "There is no image of this version of the package: build it with "
                "`python -m testnet image build`."
            )
        self._check_shared_disk(image)
        self._links.check()
        self.remove()
        user = self._prepare_directories()
        _write(self._engine_file, self._host)
        self._make_network()
        groups = container_groups(self.plan)
        if is_rootless(info):  # this user is root in its containers, and has no other groups there
            user = "0:0"
            groups = []
        for node in self._nodes():
            self._script(node).unlink(missing_ok=True)
        congestion = self._congestion()
        for_each_parallel(
            lambda node: self._create(node, image, user, groups, congestion), self._nodes()
        )
        for_each_parallel(self._up, self._nodes())
        self._links.begin()
        if self.plan.shaping != "none":
            self._start_following()

    def start(self, node: str, process: ProcessSpec) -> None:
        """See ``Backend``."""
        text = self._start_script(node, process)
        script = self._script(node)
        with engine_errors(f"{node} of run {self.plan.run} cannot be started"):
            container = self._container(node)
            running = container.status == "running"
            if running and _content(script):
                if _content(script) == text:
                    return
                raise BackendError(
                    f"{node} of run {self.plan.run} is running already: stop it first."
                )
            if self.plan.limited:
                container.update(**made.limit_settings(Limits()))
        process.log.parent.mkdir(parents=True, exist_ok=True)
        self._change_owner(self._writable_folder(node))
        _write(script, text)
        if not running:
            self._up(node)

    def stop(self, nodes: Sequence[str], grace: float) -> None:
        """See ``Backend``."""
        for_each_parallel(lambda node: self._stop(node, grace), nodes)

    def kill(self, node: str) -> None:
        """See ``Backend``."""
        with engine_errors(f"{node} cannot be killed"):
            container = self._container(node)
            if container.status == "paused":
                container.unpause()  # a frozen process cannot be killed
            ignore_if_done(container.kill)

    def freeze(self, node: str) -> None:
        """See ``Backend``."""
        with engine_errors(f"{node} cannot be frozen"):
            container = self._container(node)
            if container.status != "paused":
                container.pause()

    def thaw(self, node: str) -> None:
        """See ``Backend``."""
        with engine_errors(f"{node} cannot be thawed"):
            container = self._container(node)
            if container.status == "paused":
                container.unpause()

    def status(self) -> dict[str, ProcessStatus]:
        """See ``Backend``."""
        found = {node: ProcessStatus("absent") for node in self._nodes() if node != PROBE}
        with engine_errors("The engine does not list its containers"):
            listed = self._client.api.containers(all=True, filters=self._filter())
        if any(entry["State"] == "running" for entry in listed):
            self._links.check_queue()
        for entry in listed:
            node = entry["Labels"].get(made.NODE_LABEL)
            if node in found:
                has_script = self._script(node).exists()
                found[node] = made.status(entry["State"], entry["Status"], has_script=has_script)
                if (found[node].exit_code or 0) > 0:
                    found[node] = replace(found[node], problem=self._start_error(entry["Id"]))
        return found

    def _start_error(self, container: str) -> str:
        """Return why a container's shell has failed; "" if its command, which has a log, began."""
        with engine_errors("The engine does not show a container's output"):
            line = self._client.api.logs(container, tail=1).decode(errors="replace").strip()
        return f"its container could not run the command: {line}" if line else ""

    def shape(self, node: str, link: LinkShape) -> None:
        """See ``Backend``."""
        self._links.shape(node, link)

    def set_blocked_nodes(self, node: str, others: Sequence[str]) -> None:
        """See ``Backend``."""
        self._links.set_blocked_nodes(node, others)

    def set_limits(self, node: str, limits: Limits) -> None:
        """See ``Backend``. The limit of processes cannot be changed."""
        if not self.plan.limited:
            raise BackendError("This Docker engine cannot limit cores and memory.")
        with engine_errors(f"{node} cannot be limited"):
            self._container(node).update(**made.limit_settings(limits))

    def read_limits(self, node: str) -> Limits:
        """See ``Backend``."""
        with engine_errors(f"The limits of {node} cannot be read"):
            return made.read_limits(self._container(node).attrs["HostConfig"])

    def run_command(self, node: str, command: Sequence[str], timeout: float) -> str:
        """See ``Backend``."""
        with engine_errors(f"`{command[0]}` cannot be run in {node}"):
            code, output = self._container(node).exec_run(
                ["timeout", "--kill-after=1", f"{timeout:g}", *command], demux=True
            )
        out, err = (part.decode(errors="replace") if part else "" for part in output)
        if code:
            words = (err.strip() or out.strip()).splitlines() or [f"exit code {code}"]
            raise BackendError(f"`{' '.join(command)}` failed in {node}: {words[-1]}")
        return out

    def path_in_node(self, path: Path) -> str:
        """See ``Backend``."""
        return f"{made.RUN_DIR_MOUNT}/{path.absolute().relative_to(self.run_dir).as_posix()}"

    def remove(self) -> None:
        """See ``Backend``."""
        self._stop_following()
        host = _content(self._engine_file) or self._host
        if host != self._host and self.plan.key not in docker_labels.runs():
            raise wrong_engine_error(self.plan.run, host)
        docker_labels.remove(self._client, self.plan.key)
        self._links.delete_requests()

    @property
    def _engine_file(self) -> Path:
        """The file with the address of the engine that has the run's containers."""
        return self.run_dir / made.SCRIPTS / ENGINE_FILE

    def _check_shared_disk(self, image: str) -> None:
        """Raise Unavailable unless the engine sees the run directory, from which nodes start.

        An address does not show that: a socket may be forwarded, and Docker Desktop shares only
        some folders. So the engine has to mount a new file, in a container that is never started.
        """
        import docker

        self.run_dir.mkdir(parents=True, exist_ok=True)
        with (
            NamedTemporaryFile(dir=self.run_dir) as file,
            engine_errors("No container is made"),
        ):
            try:
                self._client.containers.create(
                    image,
                    ["sh"],
                    labels=made.docker_labels(self.plan.key),
                    mounts=[{"Type": "bind", "Source": file.name, "Target": made.RUN_DIR_MOUNT}],
                ).remove(v=True)
            except docker.errors.APIError as error:
                if Path(file.name).name not in str(error.explanation):
                    raise
                raise Unavailable(
                    f"The Docker engine at {self._host} does not see the run directory, probably "
                    "because it runs on another machine. Run the testnet on that machine, or use "
                    "`--backend netns`. In Docker Desktop, share the folder of runs."
                ) from error

    def _start_following(self) -> None:
        """Restore links whenever the engine creates them again.

        It does so if somebody restarts or reconnects a container. This works as long as the process
        lives that has built the run.
        """
        self._stop_following()
        with engine_errors("The engine does not report events"):
            self._events = self._client.events(decode=True, filters={"event": ["start", "connect"]})
        Thread(target=self._restore_links, args=(self._events,), name="links", daemon=True).start()

    def _stop_following(self) -> None:
        if self._events is not None:
            self._events.close()
            self._events = None

    def _make_network(self) -> None:
        import docker

        subnet, gateway, bridge = made.network(self.plan)
        pool = docker.types.IPAMPool(subnet=subnet, gateway=gateway)
        with engine_errors(f"No network {subnet} can be made for the fleet"):
            self._client.networks.create(
                made.container_name(self.plan.key, ""),
                driver="bridge",
                internal=True,  # without access to other networks
                ipam=docker.types.IPAMConfig(pool_configs=[pool]),
                options={"com.docker.network.bridge.name": bridge},
                labels=made.docker_labels(self.plan.key),
            )

    def _create(self, node: str, image: str, user: str, groups: list[str], congestion: str) -> None:
        name = made.container_name(self.plan.key, "")
        address = made.node_addresses(self.plan)[node]
        settings = made.settings(self.plan, node, image=image, user=user, congestion=congestion)
        settings["environment"][ENGINE_VARIABLE] = self._host
        own = self._writable_folder(node)
        mounts = () if node in (BOOTSTRAP, PROBE) else self.plan.peer(node).mounts
        volumes = {
            str(self.run_dir): {"bind": made.RUN_DIR_MOUNT, "mode": "ro"},
            str(own): {"bind": self.path_in_node(own), "mode": "rw"},
        }
        if mounts:  # a user's program must not see the other peers' folders
            settings["tmpfs"] = {**settings["tmpfs"], self.path_in_node(own.parent): "size=1m"}
        endpoint = self._client.api.create_endpoint_config(ipv4_address=address)
        with engine_errors(f"{node} cannot be made"):
            self._client.containers.create(
                **settings,
                volumes=volumes,
                group_add=groups,
                mounts=[
                    {"Type": "bind", "Source": path, "Target": path, "ReadOnly": True}
                    for path in mounts
                ],
                **gpu_settings(self._gpu(node)),
                network=name,
                networking_config={name: endpoint},
            )

    def _up(self, node: str) -> None:
        """Start a container, and shape its new link."""
        with engine_errors(f"{node} cannot be started"):
            self._container(node).start()
        self._links.restore(node)

    def _stop(self, node: str, grace: float) -> None:
        def stop() -> None:
            container = self._container(node)  # there is none after a failed build
            if container.status == "paused":
                container.unpause()
            container.stop(timeout=math.ceil(grace))

        with engine_errors(f"{node} cannot be stopped"):
            ignore_if_done(stop)

    def _restore_links(self, events: Iterable[dict[str, Any]]) -> None:
        names = {made.container_name(self.plan.key, node): node for node in self._nodes()}
        for event in events:
            about = event["Actor"]["Attributes"]
            if event["Type"] == "network":  # has only the container's id
                node = names.get(self._name(about.get("container", "")))
            else:
                node = names.get(about.get("name", ""))
            try:
                if node is not None:
                    self._links.restore(node)
            except BackendError:
                pass  # it has ended since, which the launcher notices

    def _name(self, container: str) -> str:
        import docker

        try:
            return str(self._client.containers.get(container).name)
        except docker.errors.APIError:
            return ""

    def _container(self, node: str) -> Any:
        return self._client.containers.get(made.container_name(self.plan.key, node))

    def _filter(self) -> dict[str, str]:
        return docker_labels.run_filter(self.plan.key)

    def _nodes(self) -> list[str]:
        return list(made.node_addresses(self.plan))

    def _first_process(self, node: str) -> tuple[int, str]:
        """Return the id of a node's first process (0 if it is not running) and its container's."""
        import docker

        try:
            container = self._container(node)
        except docker.errors.NotFound:
            return 0, ""
        return int(container.attrs["State"]["Pid"]), str(container.id)

    def _gpu(self, node: str) -> GpuShare | None:
        return None if node in (BOOTSTRAP, PROBE) else self.plan.peer(node).gpu

    def _script(self, node: str) -> Path:
        return self.run_dir / made.SCRIPTS / node

    def _writable_folder(self, node: str) -> Path:
        """Return the folder that a node may write to."""
        return self.run_dir / (node if node in (BOOTSTRAP, PROBE) else f"peers/{node}")

    def _start_script(self, node: str, process: ProcessSpec) -> str:
        try:
            log = self.path_in_node(process.log)
            process.log.absolute().relative_to(self._writable_folder(node))
        except ValueError as error:
            raise BackendError(
                f"{node} cannot write {process.log}: put it into {self._writable_folder(node)}."
            ) from error
        # In a container, the only visible GPU has number 0.
        environment = {"CUDA_VISIBLE_DEVICES": "0"} if self._gpu(node) else {}
        environment[MOUNT_VARIABLE] = f"{made.RUN_DIR_MOUNT}={self.run_dir}"
        return made.script(process, log, environment)

    def _prepare_directories(self) -> str:
        """Create the folders that containers write to, and return the containers' user."""
        (self.run_dir / made.SCRIPTS).mkdir(parents=True, exist_ok=True)
        for node in self._nodes():
            self._writable_folder(node).mkdir(parents=True, exist_ok=True)
            self._change_owner(self._writable_folder(node))
        if os.geteuid() != 0:
            return f"{os.geteuid()}:{os.getegid()}"
        for directory in (self.run_dir, self.run_dir / "peers", self.run_dir / made.SCRIPTS):
            if directory.exists():
                directory.chmod(directory.stat().st_mode | 0o011)
        return "{}:{}".format(*container_user(self.plan))

    def _change_owner(self, own: Path) -> None:
        """Give the containers' user a folder that root has created."""
        if os.geteuid() == 0:
            user = container_user(self.plan)
            for path in (own, *own.rglob("*")):
                os.chown(path, *user, follow_symlinks=False)

    def _congestion(self) -> str:
        """Return the planned congestion control; "" if the engine is not on this machine."""
        try:
            allowed = CONGESTION.read_text().split()
        except OSError:
            return ""
        wanted = self.plan.congestion
        if wanted and wanted not in allowed:
            raise BackendError(
                f"TCP in containers cannot use {wanted} here: set the fleet's congestion to one of "
                f"{', '.join(allowed)}, or remove it for the system's default."
            )
        return wanted


def _content(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except FileNotFoundError:
        return ""


def _write(path: Path, text: str) -> None:
    """Write a file atomically, since the container runs it as soon as it exists."""
    new = path.with_name(f".{path.name}.new")
    new.write_text(text, encoding="utf-8")
    new.chmod(0o644)
    new.replace(path)
