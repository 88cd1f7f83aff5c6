"""Back ends: where the nodes of a run are started. Each has a module with this interface.

A node is a peer, the bootstrap node or the probe.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Literal, Protocol, runtime_checkable

from testnet.clock import Clock
from testnet.plans.plan import Limits, LinkShape, Plan

if TYPE_CHECKING:
    from testnet.runs.simulation_summary import SimulationSummary

BOOTSTRAP = "bootstrap"
"""Name of the bootstrap node, which is not among the peers of the plan."""

PROBE = "probe"
"""Name of the node with an unlimited link from which links are measured, if they are shaped."""

RUN_VARIABLE = "P2PFL_TESTNET_RUN"
"""Environment variable of all processes of a run, with the run's key; see ``Plan.key``."""

ENGINE_VARIABLE = "P2PFL_TESTNET_ENGINE"
"""In a container, the address of its engine."""

NODE_VARIABLE = "P2PFL_TESTNET_PLACE"
"""Environment variable of a node's processes, with the node's name."""

ProcessState = Literal["absent", "running", "frozen", "exited"]


@dataclass(frozen=True, slots=True)
class ProcessStatus:
    """The state of a node's process.

    Attributes:
        exit_code: exit code, or minus the number of the signal that ended it; None if unknown.
        problem: why it has ended, if the cause lies outside the process; else "".
    """

    state: ProcessState
    exit_code: int | None = None
    problem: str = ""


@dataclass(frozen=True, slots=True)
class ProcessSpec:
    """What to run in a node.

    Attributes:
        module: a Python module, run as ``python -m MODULE ARGUMENTS``.
        arguments: paths in them must be as the node sees them; see ``Backend.path``.
        environment: variables in addition to those of the back end.
        log: file in the run directory to which stdout and stderr are appended.
        is_privileged: whether the module needs the privileges of its node, and drops them itself.
    """

    module: str
    arguments: Sequence[str]
    environment: Mapping[str, str]
    log: Path
    is_privileged: bool = False


class Backend(Protocol):
    """Starts and controls the nodes of one run.

    A back end keeps no state that it could not find out again from the plan and the system. So any
    process may create one for a run, even if the process that built the run was killed. Every
    method may be repeated after it was interrupted. Only a ``Simulation`` lives in its launcher.

    All methods raise ``BackendError`` if the system refuses.
    """

    plan: Plan
    run_dir: Path

    def build(self) -> None:
        """Create what the nodes need: networks, namespaces or containers, and shaped links."""
        ...

    def start(self, node: str, process: ProcessSpec) -> None:
        """Start a process in a node, and restore the node's link if it was lost.

        Limits of memory and processes apply at once, that of cores only after ``set_limits``.
        """
        ...

    def stop(self, nodes: Sequence[str], grace: float) -> None:
        """Ask the nodes' processes to end, and kill those that have not after ``grace`` seconds."""
        ...

    def kill(self, node: str) -> None:
        """Kill a node's process, as in a crash. Its files stay."""
        ...

    def freeze(self, node: str) -> None:
        """Stop a node's process without ending it. Its connections stay open."""
        ...

    def thaw(self, node: str) -> None:
        """Continue a frozen process."""
        ...

    def status(self) -> dict[str, ProcessStatus]:
        """Return the state of all nodes."""
        ...

    def shape(self, node: str, link: LinkShape) -> None:
        """Change the properties of a node's link while it is in use."""
        ...

    def set_blocked_nodes(self, node: str, others: Sequence[str]) -> None:
        """Block all traffic between a node and these others, and allow it with the rest."""
        ...

    def set_limits(self, node: str, limits: Limits) -> None:
        """Set the limits of a running node, including that of cores."""
        ...

    def read_limits(self, node: str) -> Limits:
        """Return the limits of a running node as the system reports them."""
        ...

    def run_command(self, node: str, command: Sequence[str], timeout: float) -> str:
        """Run a command in a node's network, and return its output.

        The word ``python`` stands for a Python that has this package.
        """
        ...

    def path_in_node(self, path: Path) -> str:
        """Return the path of a file of the run directory as the nodes see it."""
        ...

    def remove(self) -> None:
        """Remove everything of the run except its directory, in whatever state it is."""
        ...


@runtime_checkable
class Simulation(Protocol):
    """What a back end has in addition if its time is simulated.

    Attributes:
        clock: the fleet runs only while its launcher sleeps on this clock.
        patience: real seconds for which a node may compute while its clock stands.
        planned_kills: the nodes that faults will kill, which keep their logs up to date.
    """

    clock: Clock
    patience: float
    planned_kills: set[str]

    def set_clock_offset(self, node: str, seconds: float) -> None:
        """Make a node's date wrong by some seconds."""
        ...

    def summary(self) -> SimulationSummary:
        """Return what the run's summary says about the simulation."""
        ...
