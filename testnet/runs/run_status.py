"""Finds out whether a run is active, and which of its peers are alive."""

from dataclasses import dataclass

from testnet.backends.factory import open_backend
from testnet.faults.fleet_faults import ALIVE
from testnet.runs import run_directory
from testnet.runs.run_directory import RunDir
from testnet.testnet_errors import TestnetError


@dataclass(frozen=True, slots=True)
class RunStatus:
    """The state of a run.

    Attributes:
        launcher: process id of the launcher; None if it has ended.
        alive: peers whose process runs or is frozen; empty if the engine does not answer.
        peers: number of planned peers.
    """

    backend: str
    launcher: int | None
    alive: frozenset[str]
    peers: int
    ended: bool

    @property
    def words(self) -> str:
        """Return the state in a few words."""
        if self.launcher is not None:
            return "running"
        if self.alive:
            return "left behind"  # the launcher was killed, and its peers still run
        return "ended" if self.ended else "cut short"


def is_active(run: RunDir) -> bool:
    """Return whether the launcher or a peer of a run is alive."""
    life = read_run_status(run)
    return life is not None and (life.launcher is not None or bool(life.alive))


def read_run_status(run: RunDir) -> RunStatus | None:
    """Return the state of a run; None if it was never started."""
    try:
        plan = run.read_plan()
    except TestnetError:
        return None
    alive: set[str] = set()
    if not run.removed():  # else a newer run may use the name
        try:
            status = open_backend(plan, run.path).status()
            alive = {peer.name for peer in plan.peers if status[peer.name].state in ALIVE}
        except TestnetError:
            pass  # an engine that does not answer runs nothing
    holder = run_directory.lock_holder(run)
    return RunStatus(plan.backend, holder, frozenset(alive), len(plan.peers), run.ended())
