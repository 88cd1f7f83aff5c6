"""Checks a fleet's faults before anything is started: mistakes, and what this machine cannot do.

While a fleet runs, a fault that fails is only logged. Here the user sees it in time.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from testnet.faults import clocks, timeline
from testnet.faults.fault_schema import FaultTable
from testnet.faults.timeline import Action, TimedAction
from testnet.machine import Machine
from testnet.plans.description import Fleet
from testnet.plans.plan import Plan
from testnet.plans.planning import LOOPBACK_BACKENDS
from testnet.testnet_errors import DescriptionError, Unavailable


def read_faults(
    tables: Sequence[Mapping[str, Any]], plan: Plan, horizon: float, rounds: int | None
) -> tuple[TimedAction, ...]:
    """Read the faults of a fleet. ``rounds`` is None if only its program knows their number.

    Raises:
        DescriptionError: a table is wrong, or names a round that the fleet does not have.
    """
    timed = timeline.read(tables, plan, horizon)
    for number, raw in enumerate(tables, 1):
        table = FaultTable(number, raw)
        if rounds is not None and (begins := table.when()[0]) > rounds:
            raise table.error("round", f"is {begins}, but the fleet has {rounds} rounds")
    return timed


def add_fault_problems(fleet: Fleet, plan: Plan, machine: Machine) -> Plan:
    """Return the plan with a sentence for each fault that this machine cannot carry out.

    Raises:
        DescriptionError: a fault is wrong, or cannot be simulated.
    """
    timed = read_faults(fleet.faults, plan, fleet.expected_seconds, fleet.known_rounds)
    if plan.is_virtual:
        _check_simulated(timed)
        return plan
    return replace(
        plan, not_enforced=(*plan.not_enforced, *find_fault_problems(timed, plan, machine))
    )


def _check_simulated(timed: Sequence[TimedAction]) -> None:
    for action in (each.action for each in timed):
        if action.what == "disk_full":
            raise DescriptionError(
                f"{action.fault}, disk_full: the back end virtual does not simulate disks. Remove "
                "the fault, or use --backend netns."
            )


def find_fault_problems(
    timed: Sequence[TimedAction], plan: Plan, machine: Machine
) -> Iterator[str]:
    """Yield a sentence for each fault that will fail or do less than it says."""
    seen: set[str] = set()
    for each in sorted(timed, key=lambda each: _position(each.action)):
        table = each.action.fault.partition("/")[0]
        why = "" if table in seen else _problem(each.action, plan, machine)
        if why:
            seen.add(table)
            yield f"{table}, {each.action.what}: {why.rstrip('.')}."


def _position(action: Action) -> int:
    return int("".join(filter(str.isdigit, action.fault.partition("/")[0])))


def _problem(action: Action, plan: Plan, machine: Machine) -> str:
    """Return why an action will fail on this machine; "" if it will not."""
    if action.what == "partition":
        return _partition_problem(plan)
    if action.what == "slow_link":
        return _shaping_problem(plan)
    if action.what == "lossy_link":
        alone = "only rates are shaped here, not loss" if plan.shaping == "rates" else ""
        return _shaping_problem(plan) or alone
    if action.what == "battery_drain":
        links = [plan.peer(name).link for name in action.peers]
        rated = any(link.up is not None or link.down is not None for link in links)
        why = _shaping_problem(plan) if rated else ""
        return why or _limits_problem(plan, machine)
    if action.what == "cpu_throttle":
        return _limits_problem(plan, machine)
    if action.what == "disk_full" and not machine.root:
        return "the fleet will not start, since only root can mount a disk that can be filled"
    return _clock_problem(plan) if action.what == "clock_skew" else ""


def _partition_problem(plan: Plan) -> str:
    if plan.backend in LOOPBACK_BACKENDS:
        return f"nothing is cut off: with the back end {plan.backend}, all peers share loopback"
    if plan.backend == "docker" and plan.shaping == "none":
        return "nothing is cut off, since the links of containers are not shaped"
    return "only IPv4 is cut off, not IPv6" if plan.has_ipv6 else ""


def _shaping_problem(plan: Plan) -> str:
    if plan.backend in LOOPBACK_BACKENDS:
        return f"links do not change: with the back end {plan.backend}, all peers share loopback"
    return "links do not change, since they are not shaped" if plan.shaping == "none" else ""


def _limits_problem(plan: Plan, machine: Machine) -> str:
    return "" if plan.backend == "docker" else machine.why_no_limits


def _clock_problem(plan: Plan) -> str:
    try:
        clocks.check(plan.backend)
    except Unavailable as error:
        return f"the fleet will not start. {error}"
    return ""
