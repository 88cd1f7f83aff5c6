"""Runs nodes on simulated links and a virtual clock; see ``testnet.virtual``.

Unlike the other back ends, this one lives in its launcher, and its nodes end with that. Another
process can only learn which of them are alive.
"""

import errno
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from p2pfl_torrent.runlog.fleet_files import launcher_pid
from p2pfl_torrent.runlog.log_reader import read_json
from p2pfl_torrent.store.virtual_state import mark_virtual_state
from p2pfl_torrent.system.processes import OPEN_FILES, allow_open_files
from p2pfl_torrent.wording import duration
from testnet import node_commands, sites
from testnet.backends import BOOTSTRAP, ProcessSpec, ProcessStatus
from testnet.clock import Clock
from testnet.plans.description import START_TIMEOUT
from testnet.plans.plan import Limits, LinkShape, PeerPlan, Plan
from testnet.processes import fork_exit, forkserver, process_tags
from testnet.runs.run_directory import RunDir
from testnet.runs.simulation_summary import SimulationSummary
from testnet.testnet_errors import BackendError
from testnet.virtual import stack_dump
from testnet.virtual.conductor import Conductor, NodeHangs, Seat
from testnet.virtual.congestion import simulated
from testnet.virtual.links import MIN_DELAY
from testnet.virtual.messages import NodeRequest, SetClockOffset, SetCores, Terminate
from testnet.virtual.node import task_order
from testnet.virtual.node.system_calls import EPOCH
from testnet.virtual.server_process import ServerProcess

NODES_FILE = "nodes.json"
"""In the run directory: the state of each node, for other processes."""

SERVER_LOG = "server.log"
FOR_PROGRAMS = ("torch._dynamo",)  # which every optimizer of torch imports
STOP_PATIENCE = 30.0  # real seconds for a turn of a node that was asked to end
STOP_POLL = 0.25  # virtual seconds between two looks at nodes that were asked to end


class VirtualClock(Clock):
    """The clock of a virtual fleet. The fleet runs only while the launcher sleeps."""

    def __init__(self, conductor: Conductor, backend: VirtualBackend) -> None:
        self._conductor = conductor
        self._backend = backend

    def time(self) -> float:
        return EPOCH + self._conductor.now

    def monotonic(self) -> float:
        return self._conductor.now

    def sleep(self, seconds: float) -> None:
        self._backend.run_for(seconds)


class VirtualBackend:
    """See ``Backend``.

    Attributes:
        patience: real seconds for which a node may compute while its clock stands.
        planned_kills: see ``Simulation``.
    """

    def __init__(self, plan: Plan, run_dir: Path) -> None:
        self.plan = plan
        self.run_dir = run_dir.absolute()
        self.patience = START_TIMEOUT
        self.planned_kills: set[str] = set()
        self._run = RunDir(self.run_dir)
        self._conductor = Conductor(plan.seed, self._collect, simulated(plan.congestion))
        self.clock: Clock = VirtualClock(self._conductor, self)
        self._server: ServerProcess | None = None
        self._pids: dict[str, int] = {}
        self._logs: dict[str, Path] = {}
        self._starts = Counter[str]()
        self._limits: dict[str, Limits] = {}
        nodes = [BOOTSTRAP, *(peer.name for peer in plan.peers)]
        self._status = dict.fromkeys(nodes, ProcessStatus("absent"))
        self._began = time.monotonic()

    def build(self) -> None:
        """Start the server that forks the nodes."""
        task_order.check()
        allow_open_files(OPEN_FILES + len(self.plan.peers))
        self._server = ServerProcess(self.plan.key, self.run_dir / SERVER_LOG)

    def start(self, node: str, process: ProcessSpec) -> None:
        """See ``Backend``. Its limit of cores applies at once."""
        if node in self._pids:
            raise BackendError(f"{node} of run {self.plan.run} is running already: stop it first.")
        process.log.parent.mkdir(parents=True, exist_ok=True)
        mark_virtual_state(self._run.state(node))
        peer = self._peer(node)
        self._starts[node] += 1
        self._logs[node] = process.log
        self._limits[node] = peer.limits
        self._pids[node], end = self._running_server().start_node(self._request(peer, process))
        end.settimeout(self.patience)
        host = self._conductor.add(node, peer.address, end).host
        host.shape(peer.link)
        if _has_firewall(peer):
            host.inbound = errno.ECONNREFUSED if sites.KINDS[peer.site].resets else errno.ETIMEDOUT
        self._set_status(node, ProcessStatus("running"))

    def run_for(self, seconds: float) -> None:
        """Run the fleet for some virtual seconds.

        Raises:
            NodeHangs: a node has not ended its turn in time.
        """
        try:
            self._conductor.run_until(self._conductor.now + seconds)
        except NodeHangs as error:
            raise NodeHangs(error.node, self._end_hanging(error.node)) from None

    def _end_hanging(self, node: str) -> str:
        """End a node that hangs, and return the message for the user."""
        end = self._seat(node).channel.socket
        sentences = (
            f"{node} has run for {duration(self.patience)} of real time without a step of an "
            f"optimizer or a call of its peer: see `python -m testnet logs "
            f"{self.plan.run} {node}`.",
            stack_dump.end_and_locate(self._pids[node], end, self._logs[node]),
            "If it does not hang, raise --start-timeout.",
        )
        return " ".join(filter(None, sentences))

    def stop(self, nodes: Sequence[str], grace: float) -> None:
        """See ``Backend``. After an interruption the clock cannot go on, so they are killed."""
        conductor = self._conductor
        for node in filter(self._pids.__contains__, nodes):
            self.thaw(node)
            conductor.post(self._seat(node), Terminate(conductor.now))
        if self._pids.keys() <= {BOOTSTRAP, *nodes}:  # nobody trains on, so no turn should be long
            for node in self._pids:
                self._seat(node).channel.socket.settimeout(min(self.patience, STOP_PATIENCE))
            with suppress(NodeHangs):
                self._wait_for_end(nodes, grace)
        else:
            self._wait_for_end(nodes, grace)
        for node in nodes:
            self.kill(node)

    def _wait_for_end(self, nodes: Sequence[str], seconds: float) -> None:
        conductor = self._conductor
        deadline = conductor.now + seconds
        while conductor.is_in_step and conductor.now < deadline and self._pids.keys() & {*nodes}:
            self.run_for(STOP_POLL)

    def kill(self, node: str) -> None:
        """See ``Backend``."""
        if node in self._pids:
            self._collect(node)
            self._conductor.remove(self._conductor.seats[node], self._conductor.now)

    def freeze(self, node: str) -> None:
        """See ``Backend``."""
        self._conductor.set_frozen(self._seat(node), True)
        self._set_status(node, ProcessStatus("frozen"))

    def thaw(self, node: str) -> None:
        """See ``Backend``."""
        self._conductor.set_frozen(self._seat(node), False)
        self._set_status(node, ProcessStatus("running"))

    def status(self) -> dict[str, ProcessStatus]:
        """See ``Backend``."""
        if self._server is not None or launcher_pid(self.run_dir) is None:
            return dict(self._status)
        written = read_json(self.run_dir / NODES_FILE, dict[str, ProcessStatus])
        return {**self._status, **(written or {})}

    def shape(self, node: str, link: LinkShape) -> None:
        """See ``Backend``."""
        self._seat(node).host.shape(link)

    def set_blocked_nodes(self, node: str, others: Sequence[str]) -> None:
        """See ``Backend``."""
        self._conductor.network.set_blocked(self._conductor.now, self._seat(node).host, others)

    def set_limits(self, node: str, limits: Limits) -> None:
        """See ``Backend``. Only cores are limited."""
        seat = self._seat(node)
        if limits.cpus != self._limits[node].cpus:
            self._conductor.post(seat, SetCores(self._conductor.now, limits.cpus or 1.0))
        self._limits[node] = Limits(cpus=limits.cpus)

    def read_limits(self, node: str) -> Limits:
        """See ``Backend``."""
        return self._limits[node]

    def set_clock_offset(self, node: str, seconds: float) -> None:
        """Make a node's date wrong by some seconds."""
        self._conductor.post(self._seat(node), SetClockOffset(self._conductor.now, seconds))

    def run_command(self, node: str, command: Sequence[str], timeout: float) -> str:
        """Not supported.

        Raises:
            BackendError: always.
        """
        raise BackendError("No command can run in a simulated network: use the back end netns.")

    def path_in_node(self, path: Path) -> str:
        """See ``Backend``."""
        return str(path.absolute())

    def remove(self) -> None:
        """See ``Backend``."""
        for seat in self._conductor.seats.values():
            seat.channel.socket.close()
        if self._server is not None:
            self._server.close()
        process_tags.kill_processes(self.plan.key)  # those that have left their node's group

    def summary(self) -> SimulationSummary:
        """Return what the run's summary says about the simulation."""
        work = self._conductor.work
        return SimulationSummary(
            step_times=sorted({peer.step_time or 0.0 for peer in self.plan.peers}),
            round_times=sorted({peer.round_time or 0.0 for peer in self.plan.peers}),
            real_seconds=time.monotonic() - self._began,
            real_step_seconds=work.cpu_seconds / work.steps if work.steps else None,
            uncharged_rounds=work.uncharged_rounds,
            trace=self._conductor.trace.hexdigest()[:16],
        )

    def _peer(self, node: str) -> PeerPlan:
        if node != BOOTSTRAP:
            return self.plan.peer(node)
        address = self.plan.bootstrap
        return PeerPlan(0, node, "", address, self.plan.bootstrap_port, LinkShape(), Limits())

    def _request(self, peer: PeerPlan, process: ProcessSpec) -> NodeRequest:
        is_member = peer.name != BOOTSTRAP
        is_recipe = process.module == node_commands.MODULE
        imports = forkserver.PRELOADED if is_recipe else FOR_PROGRAMS
        return NodeRequest(
            module=process.module,
            arguments=list(process.arguments),
            environment=dict(process.environment),
            log=str(process.log.absolute()),
            imports=list(imports) if is_member else [],
            is_member=is_member,
            process=self._starts.total(),
            seed=f"{self.plan.seed} {peer.name} {self._starts[peer.name]}",
            address=peer.address,
            will_be_killed=peer.name in self.planned_kills,
            has_firewall=_has_firewall(peer),
            delay=max(MIN_DELAY, peer.link.delay),
            cores=peer.limits.cpus or 1.0,
            step_time=peer.step_time or 0.0,
            round_time=peer.round_time or 0.0,
            real_clock=list(self.plan.real_clock),
        )

    def _running_server(self) -> ServerProcess:
        if self._server is None:
            raise BackendError(f"Only the launcher of run {self.plan.run} can change its nodes.")
        return self._server

    def _seat(self, node: str) -> Seat:
        if node not in self._pids:
            raise BackendError(f"Nothing runs in {node} of run {self.plan.run}.")
        return self._conductor.seats[node]

    def _collect(self, node: str) -> None:
        """End a node's process, and note its exit code."""
        code = self._running_server().end_node(self._pids.pop(node))
        self._set_status(node, ProcessStatus("exited", fork_exit.signed_code(code)))

    def _set_status(self, node: str, status: ProcessStatus) -> None:
        if status != self._status[node]:
            self._status[node] = status
            self._run.write(self.run_dir / NODES_FILE, msgspec.json.encode(self._status))


def _has_firewall(peer: PeerPlan) -> bool:
    return bool(peer.site) and not sites.KINDS[peer.site].forwards
