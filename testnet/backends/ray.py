"""Runs each node with a Ray actor, on a cluster of the run's own or an existing one.

The actors are named and detached, so that any process finds them. On a cluster of several machines,
all must have this package and see the run directory.
"""

import secrets
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from importlib import import_module
from pathlib import Path
from signal import SIGCONT, SIGSTOP, SIGTERM
from typing import Any

from testnet import ray_cluster
from testnet.backends import BOOTSTRAP, ProcessSpec, ProcessStatus
from testnet.backends.ray_node import NodeActor
from testnet.plans import gpu, placement
from testnet.plans.placement import ClusterMachine, Demand
from testnet.plans.plan import Limits, LinkShape, Plan
from testnet.processes.cgroups import Cgroups, hierarchies
from testnet.testnet_errors import BackendError, Unavailable, first_line

READY_SECONDS = 60.0  # for the first actor to get resources and start its worker
READY_EACH = 3.0  # more for each node, since the workers import at the same time
ANSWER_SECONDS = 60.0
FREEING_SECONDS = 10.0  # for Ray to report that the resources of the previous run are free
FIRST_CALL = "sees"  # the method of an actor that shows that it has started
POLL = 0.1
ALIVE = ("running", "frozen")


class RayBackend:
    """Nodes that belong to Ray actors; see ``Backend``.

    Raises:
        Unavailable: the package ``ray`` is not installed.
    """

    def __init__(self, plan: Plan, run_dir: Path) -> None:
        ray_cluster.require()
        self.plan = plan
        self.run_dir = run_dir.absolute()

    def build(self) -> None:
        """Find or start a cluster, and create the actors, which reserves its resources.

        Raises:
            BackendError: the resources are not free, or a machine does not see the run directory.
        """
        self.remove()
        if ray_cluster.existing(self.run_dir) is None:
            cores = sum(self._cores(node) for node in self._nodes)
            devices = {peer.gpu.device for peer in self.plan.peers if peer.gpu is not None}
            ray_cluster.begin(self.plan.key, self.run_dir, cores, len(devices))
        else:
            ray_cluster.write_machines(self.run_dir, self._choose_machines())
        token = self.run_dir / "ray" / "shared"
        token.write_text(secrets.token_hex(8))
        # Largest GPU shares first: they are assigned one by one, and small ones fit into gaps.
        nodes = sorted(self._nodes, key=self._gpus, reverse=True)
        handles = {node: self._get_or_create_actor(node) for node in nodes}
        seconds = READY_SECONDS + READY_EACH * len(nodes)
        seen = self._call_actors(
            handles, FIRST_CALL, str(token), token.read_text(), seconds=seconds
        )
        for node, sees in seen.items():
            if isinstance(sees, Exception):
                raise BackendError(f"{node} got no actor of Ray: {first_line(sees)}") from sees
            if not sees:
                raise BackendError(
                    f"Ray has put {node} on a machine that does not see {self.run_dir}, but all "
                    "machines must share it: set P2PFL_TESTNET_RUNS to a folder that they do."
                )

    def start(self, node: str, process: ProcessSpec) -> None:
        """See ``Backend``."""
        limits = Limits() if node == BOOTSTRAP else self.plan.peer(node).limits
        ray_cluster.connect(self.run_dir)
        self._get_or_create_actor(node)  # creates the actor again if it is gone
        _raise_if(self._call_actor(node, "start", process, limits))

    def stop(self, nodes: Sequence[str], grace: float) -> None:
        """See ``Backend``."""
        for number in (SIGTERM, SIGCONT):  # a stopped process does not handle signals
            self._call_actors(self._find_actors(nodes), "signal", int(number))
        end = time.monotonic() + grace
        while self._alive(nodes) and time.monotonic() < end:
            time.sleep(POLL)
        self._kill(nodes)

    def kill(self, node: str) -> None:
        """See ``Backend``."""
        self._kill([node])

    def freeze(self, node: str) -> None:
        """See ``Backend``."""
        self._signal(node, SIGSTOP)

    def thaw(self, node: str) -> None:
        """See ``Backend``."""
        self._signal(node, SIGCONT)

    def status(self) -> dict[str, ProcessStatus]:
        """See ``Backend``."""
        machines = ray_cluster.read_machines(self.run_dir)
        answers = self._call_actors(self._find_actors(self._nodes), "status")
        describe_loss = cache(self._describe_loss)
        states = {}
        for node in self._nodes:
            if isinstance(answer := answers.get(node), ProcessStatus):
                states[node] = answer
            elif node in machines:
                states[node] = ProcessStatus("exited", problem=describe_loss(machines[node]))
            else:
                states[node] = ProcessStatus("absent" if answer is None else "exited")
        return states

    def shape(self, node: str, link: LinkShape) -> None:
        """Not supported.

        Raises:
            BackendError: always.
        """
        raise BackendError(
            "Links cannot be shaped: actors of Ray share their machine's network; use the back end "
            "netns or docker."
        )

    def set_blocked_nodes(self, node: str, others: Sequence[str]) -> None:
        """Not supported.

        Raises:
            BackendError: always.
        """
        raise BackendError(
            "Peers cannot be cut off: actors of Ray share their machine's network; use the back "
            "end netns or docker."
        )

    def set_limits(self, node: str, limits: Limits) -> None:
        """See ``Backend``."""
        _raise_if(self._call_actor(node, "limit", limits))

    def read_limits(self, node: str) -> Limits:
        """See ``Backend``."""
        answer: Limits = self._call_actor(node, "limits")
        return answer

    def run_command(self, node: str, command: Sequence[str], timeout: float) -> str:
        """See ``Backend``."""
        seconds = timeout + ANSWER_SECONDS
        worked, answer = self._call_actor(node, "run", list(command), timeout, seconds=seconds)
        if not worked:
            raise BackendError(answer)
        return str(answer)

    def path_in_node(self, path: Path) -> str:
        """See ``Backend``."""
        return str(path.absolute())

    def remove(self) -> None:
        """See ``Backend``. On an existing cluster, only the run's own actors are removed."""
        cluster = ray_cluster.read(self.run_dir)
        if cluster is not None and not cluster.ours and ray_cluster.is_reachable(cluster):
            self._remove_actors()
        ray_cluster.disconnect()
        ray_cluster.end(self.plan.key, self.run_dir)
        try:
            Cgroups(self.plan.key, hierarchies()).remove()
        except Unavailable:
            pass  # then there are none

    def _remove_actors(self) -> None:
        ray_cluster.connect(self.run_dir)
        ray = ray_cluster.import_ray()
        handles = self._find_actors(self._list_actors())
        for what in ("kill", "clear"):  # processes first, since groups must be empty
            for answer in self._call_actors(handles, what).values():
                _raise_if("" if isinstance(answer, Exception) else answer)
        for handle in handles.values():
            ray.kill(handle)
        end = time.monotonic() + ANSWER_SECONDS
        while left := self._list_actors():
            if time.monotonic() > end:
                raise BackendError(f"The actor of {left[0]} does not end: run the command again.")
            time.sleep(POLL)

    @property
    def _namespace(self) -> str:
        return f"p2pfl-testnet-{self.plan.key}"

    @property
    def _nodes(self) -> list[str]:
        return [BOOTSTRAP, *(peer.name for peer in self.plan.peers)]

    def _cores(self, node: str) -> float:
        """Return the cores that Ray reserves for a node; none if it has no limit."""
        return round(self._demand(node).cores, 4)  # Ray's precision

    def _gpus(self, node: str) -> float:
        return self._demand(node).gpu / gpu.WHOLE

    def _demand(self, node: str) -> Demand:
        return Demand() if node == BOOTSTRAP else Demand.of(self.plan.peer(node))

    def _choose_machines(self) -> dict[str, ClusterMachine]:
        """Return a machine of the existing cluster for each node.

        Raises:
            BackendError: the cluster has no room for all peers.
        """
        peers = self.plan.peers
        demands = {peer.number: Demand.of(peer) for peer in peers}
        end = time.monotonic() + FREEING_SECONDS
        while not placement.has_room(demands, machines := ray_cluster.live_machines()):
            idle = [replace(each, free_cores=each.cores, free_gpus=each.gpus) for each in machines]
            if time.monotonic() > end or not placement.has_room(demands, idle):
                raise BackendError(placement.describe_shortage(demands, machines))
            time.sleep(POLL)
        places = placement.place(demands, machines)
        chosen = {peer.name: places[peer.number].machine for peer in peers}
        return {BOOTSTRAP: chosen[peers[0].name], **chosen}

    def _get_or_create_actor(self, node: str) -> Any:
        """Return the actor of a node, after creating it if necessary."""
        ray = ray_cluster.import_ray()
        cluster = ray_cluster.read(self.run_dir)
        several = sum(each["Alive"] for each in ray.nodes()) > 1
        options = {
            "name": node, "namespace": self._namespace, "lifetime": "detached",
            "get_if_exists": True, "max_restarts": 0, "scheduling_strategy": "SPREAD",
            "num_cpus": self._cores(node), "num_gpus": self._gpus(node),
        }  # fmt: skip
        if (machine := ray_cluster.read_machines(self.run_dir).get(node)) is not None:
            pinned = import_module("ray.util.scheduling_strategies").NodeAffinitySchedulingStrategy
            options["scheduling_strategy"] = pinned(machine.id, soft=False)
            options["num_gpus"] = self._demand(node).reserved_gpu / gpu.WHOLE
        given = cluster is not None and not cluster.ours and self._gpus(node) > 0
        try:
            return (
                ray.remote(NodeActor)
                .options(**options)
                .remote(self.plan.key, node, several=several, cluster_gpus=given)
            )
        except ray.exceptions.RayError as error:
            raise BackendError(f"Ray created no actor for {node}: {first_line(error)}") from error

    def _describe_loss(self, machine: ClusterMachine) -> str:
        """Return why an actor on a machine of an existing cluster has ended."""
        cluster = ray_cluster.read(self.run_dir)
        if cluster is None or not ray_cluster.is_reachable(cluster):
            return "the head machine of the Ray cluster does not answer any more."
        if machine.id not in {each.id for each in ray_cluster.live_machines()}:
            return f"its machine {machine.name} is gone from the cluster."
        return f"its actor on the machine {machine.name} has died: check Ray and the memory there."

    def _describe_silence(self, node: str, what: str, seconds: float) -> str:
        """Return the error for a call of an actor's method that has had no answer."""
        machine = ray_cluster.read_machines(self.run_dir).get(node)
        where = "" if machine is None else f" on the machine {machine.name}"
        if what == FIRST_CALL:
            return f"The actor of {node} does not start{where}: are its resources still free?"
        advice = "Check whether that machine is off, or cut off from the cluster."
        return (
            f"The actor of {node}{where} has not answered for {seconds:.0f} s. "
            f"{'This machine may be overloaded.' if machine is None else advice}"
        )

    def _list_actors(self) -> list[str]:
        """Return the nodes of this run that have an actor."""
        util = import_module("ray.util")
        named = util.list_named_actors(all_namespaces=True)
        return sorted(each["name"] for each in named if each["namespace"] == self._namespace)

    def _find_actors(self, nodes: Sequence[str]) -> dict[str, Any]:
        """Return the existing actors of these nodes; none if the cluster is gone."""
        cluster = ray_cluster.read(self.run_dir)
        if cluster is None or not ray_cluster.is_reachable(cluster):
            return {}
        ray_cluster.connect(self.run_dir)
        found = {}
        for node in nodes:
            try:
                found[node] = ray_cluster.import_ray().get_actor(node, self._namespace)
            except ValueError:
                continue
        return found

    def _call_actors(
        self,
        handles: Mapping[str, Any],
        what: str,
        *arguments: Any,
        seconds: float = ANSWER_SECONDS,
    ) -> dict[str, Any]:
        """Call a method of several actors at once.

        Return each one's answer, or the error it raised.
        """
        if not handles:
            return {}
        ray = ray_cluster.import_ray()
        asked = {node: getattr(each, what).remote(*arguments) for node, each in handles.items()}
        end = time.monotonic() + seconds
        answers: dict[str, Any] = {}
        for node, answer in asked.items():
            try:
                answers[node] = ray.get(answer, timeout=max(0.0, end - time.monotonic()))
            except ray.exceptions.GetTimeoutError as error:
                raise BackendError(self._describe_silence(node, what, seconds)) from error
            except ray.exceptions.RayError as error:
                answers[node] = error
        return answers

    def _call_actor(
        self, node: str, what: str, *arguments: Any, seconds: float = ANSWER_SECONDS
    ) -> Any:
        answers = self._call_actors(self._find_actors([node]), what, *arguments, seconds=seconds)
        if node in answers and not isinstance(answers[node], Exception):
            return answers[node]
        if (machine := ray_cluster.read_machines(self.run_dir).get(node)) is not None:
            raise BackendError(f"{node} failed: {self._describe_loss(machine)}")
        if node not in answers:
            raise BackendError(f"{node} of run {self.plan.run} has no Ray actor.")
        error = answers[node]
        raise BackendError(f"The actor of {node} is gone: {first_line(error)}") from error

    def _signal(self, node: str, number: int) -> None:
        if not self._call_actor(node, "signal", int(number)):
            raise BackendError(f"Nothing runs in {node} of run {self.plan.run}.")

    def _kill(self, nodes: Sequence[str]) -> None:
        for answer in self._call_actors(self._find_actors(nodes), "kill").values():
            # If the actor has died, so has its process.
            _raise_if("" if isinstance(answer, Exception) else answer)

    def _alive(self, nodes: Sequence[str]) -> bool:
        states = self._call_actors(self._find_actors(nodes), "status").values()
        return any(not isinstance(each, Exception) and each.state in ALIVE for each in states)


def _raise_if(problem: str) -> None:
    if problem:
        raise BackendError(problem)
