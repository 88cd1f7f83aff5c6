"""Applies a peer's limits once it has started, and checks that the system has them."""

from collections.abc import Iterator
from dataclasses import dataclass

from testnet import node_commands, units
from testnet.backends import Backend
from testnet.faults.fault_effects import active_faults, combined_effect
from testnet.faults.fleet_faults import ALIVE, FaultApplier, FaultRecord, FaultSource, read_records
from testnet.faults.timeline import Action
from testnet.machine import cores
from testnet.plans.plan import Limits
from testnet.runs.run_directory import RunDir
from testnet.testnet_errors import TestnetError

CORES_SHARE = 0.01  # by which cores may differ from the plan, since quotas are rounded
PAGE = 64 << 10  # bytes by which memory may differ: the largest page size of kernels


@dataclass(frozen=True, slots=True)
class LimitCheck:
    """The limits of one peer, as wanted and as found.

    Attributes:
        wanted: as planned, or as the active faults need them. The size of a disk is not checked.
        found: as the system reports them; None if it refused to set any.
        wrong: a sentence on each difference.
        unheld: why nothing is enforced, if the plan had announced that.
    """

    place: str
    device: str
    wanted: Limits
    found: Limits | None
    wrong: tuple[str, ...] = ()
    unheld: str = ""


class LimitEnforcer:
    """Limits peers once they listen: with a tenth of a core, starting would take minutes.

    Every program that starts peers has a limiter, which handles only those peers.
    """

    def __init__(self, run: RunDir, backend: Backend, faults: FaultApplier) -> None:
        self._run, self._backend, self._faults = run, backend, faults
        self._starting: dict[str, int] = {}  # peer -> size of its log before this start

    @property
    def starting_peers(self) -> tuple[str, ...]:
        """Return the peers that do not listen yet."""
        return tuple(self._starting)

    def started(self, node: str) -> None:
        """Register a peer that was started for the first time."""
        self._starting[node] = 0

    def apply(self, action: Action, by: FaultSource) -> list[FaultRecord]:
        """Apply a fault's action, and register the peers that it starts again."""
        before = {peer: node_commands.start_mark(self._run, peer) for peer in action.peers}
        records = self._faults.apply(action, by)
        if action.what == "start":
            again = [peer for record in records if record.ok for peer in record.peers]
            self._starting.update({peer: before[peer] for peer in again})
        return records

    def limit_started(self) -> Iterator[LimitCheck]:
        """Limit the peers that listen since the last call, and yield what the system reports.

        Raises:
            TestnetError: the back end does not report the state of its nodes.
        """
        for node, since in list(self._starting.items()):
            if node_commands.has_started(self._run, node, since):
                del self._starting[node]
                figures = apply_and_check(self._run, self._backend, self._faults, node)
                if figures is not None:
                    yield figures


def apply_and_check(
    run: RunDir, backend: Backend, faults: FaultApplier, node: str
) -> LimitCheck | None:
    """Apply a peer's limits and read them back; return None if it has ended meanwhile.

    Raises:
        TestnetError: the back end does not report the state of its nodes.
    """
    try:
        faults.apply_limits(node)
        found = _compare(run, backend, node)
        # Maybe a fault has changed the limits in between.
        return _compare(run, backend, node) if found.wrong else found
    except TestnetError as error:
        if backend.status()[node].state not in ALIVE:
            return None
        return _not_limited(run, backend, node, error)


def compare_limits(node: str, device: str, wanted: Limits, found: Limits) -> LimitCheck:
    """Compare limits, and describe each difference in a sentence."""
    wrong = [
        f"{node} has {_format_limit(what, actual)} instead of {_format_limit(what, expected)}."
        for what, expected, actual, slack in (
            ("cores", wanted.cpus, found.cpus, CORES_SHARE * (wanted.cpus or 0.0)),
            ("memory", wanted.memory, found.memory, PAGE),
            ("processes", wanted.pids, found.pids, 0),
        )
        if _differ(expected, actual, slack)
    ]
    return LimitCheck(node, device, wanted, found, tuple(wrong))


def _compare(run: RunDir, backend: Backend, node: str) -> LimitCheck:
    wanted = _wanted(run, backend, node)
    return compare_limits(node, backend.plan.peer(node).device, wanted, backend.read_limits(node))


def _not_limited(run: RunDir, backend: Backend, node: str, error: TestnetError) -> LimitCheck:
    peer, wanted = backend.plan.peer(node), _wanted(run, backend, node)
    expected = any(value is not None for value in (wanted.cpus, wanted.memory, wanted.pids))
    wrong = (f"{node} is not limited: {error}",) if expected and backend.plan.limited else ()
    unheld = str(error) if expected and not wrong else ""
    return LimitCheck(node, peer.device, wanted, None, wrong, unheld)


def _wanted(run: RunDir, backend: Backend, node: str) -> Limits:
    stand = active_faults(record.action() for record in read_records(run) if record.ok)
    return combined_effect(node, stand).limits(backend.plan.peer(node), cores())


def _differ(wanted: float | None, found: float | None, slack: float) -> bool:
    if wanted is None or found is None:
        return wanted is not found
    return abs(found - wanted) > slack


def _format_limit(what: str, value: float | None) -> str:
    if value is None:
        return f"no limit of {what}"
    return f"{units.size(int(value))} of memory" if what == "memory" else f"{value:g} {what}"
