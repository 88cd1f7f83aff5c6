"""``python -m testnet fault``: applies a fault to a running fleet."""

import time
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from p2pfl_torrent.cli.command_output import print_lines
from testnet.backends.factory import open_backend
from testnet.faults import timeline
from testnet.faults.fault_effects import active_faults
from testnet.faults.fleet_faults import FaultApplier, FaultRecord, read_records
from testnet.faults.timeline import Action, ActionScheduler, TimedAction
from testnet.plans.plan import Plan
from testnet.processes.resource_limits import LimitEnforcer
from testnet.processes.signal_mask import ignore_interrupts
from testnet.runs import run_directory
from testnet.runs.run_directory import RunDir, RunError
from testnet.runs.run_status import is_active
from testnet.testnet_errors import DescriptionError, TestnetError

CLEAR = "clear"
DEFAULT_END_SECONDS = 86_400.0  # seconds after which a random fault ends, if `--for` is missing
POLL = 0.1
UP_SECONDS = 120.0  # for a restarted peer until it listens
KEYS = ("others", "for", "after", "factor", "loss", "cpus", "seconds", "over", "on", "off", "range",
        "period", "share")  # fmt: skip
"""Options that are also keys of a ``[[faults]]`` table."""


def run(arguments: Namespace) -> int:
    """Apply the fault and wait until it is over. Ctrl-C ends it early."""
    found = run_directory.find(arguments.run) if arguments.run else _active_run()
    plan = found.read_plan()
    if plan.is_virtual:
        raise RunError(
            f"Run {found.name} is on virtual time, where a fault by hand would come at no definite "
            "moment: add it to the fleet's file, under [[faults]]."
        )
    backend = open_backend(plan, found.path)
    faults = FaultApplier(found, backend)
    if arguments.action == CLEAR:
        actions = _clear_actions(found, plan, arguments.peers)
        return _print_records([record for each in actions for record in faults.apply(each, "hand")])
    return _run_actions(found, LimitEnforcer(found, backend, faults), _actions(arguments, plan))


def _actions(arguments: Namespace, plan: Plan) -> Sequence[TimedAction]:
    """Return the actions of the fault, as a table of a fleet's file would give them."""
    table: dict[str, Any] = {"action": arguments.action, "at": 0}
    if arguments.peers is not None:
        table["peers"] = arguments.peers
    for key in KEYS:
        value = getattr(arguments, key, None)
        if value is not None:
            table[key] = list(value) if isinstance(value, list) else value
    try:
        timed = timeline.read([table], plan, DEFAULT_END_SECONDS)
    except DescriptionError as error:
        raise DescriptionError(str(error).removeprefix("faults[1].")) from error
    name = f"hand {time.time():.3f}"
    if arguments.action == "restart":
        name += timeline.HAND_RESTART
    return [
        replace(each, action=replace(each.action, fault=_rename_fault(each.action.fault, name)))
        for each in timed
    ]


def _rename_fault(fault: str, name: str) -> str:
    return fault.replace("faults[1]", name)


def _run_actions(run: RunDir, limiter: LimitEnforcer, timed: Sequence[TimedAction]) -> int:
    player, records, limited = ActionScheduler(timed), list[FaultRecord](), True
    player.round_started(1, time.monotonic())
    waiting = [each.action for each in timed]
    try:
        while waiting:
            for action in player.pop_due(time.monotonic()):
                waiting.remove(action)
                done = limiter.apply(action, "hand")
                records += done
                _print_records(done)
                limited &= _apply_limits(run, limiter)
            if not any(record.ok for record in records):
                break  # nothing has begun, so there is no end to wait for
            if waiting:
                time.sleep(POLL)
    finally:
        with ignore_interrupts():
            for action in waiting:
                if action.ends or action.what == "start":
                    _print_records(limiter.apply(action, "hand"))
    return 0 if limited and all(record.ok for record in records) else 1


def _apply_limits(run: RunDir, limiter: LimitEnforcer) -> bool:
    """Apply the limits of restarted peers once they listen; return whether all are as planned."""
    deadline = time.monotonic() + UP_SECONDS
    wrong = list[str]()
    while True:
        for figures in limiter.limit_started():
            wrong += figures.wrong
        if not limiter.starting_peers:
            break
        if time.monotonic() > deadline:
            peer = limiter.starting_peers[0]
            raise TestnetError(f"{peer} did not start: see `logs {run.name} {peer}`.")
        time.sleep(POLL)
    for sentence in wrong:
        print_lines(sentence)
    return not wrong


def _clear_actions(run: RunDir, plan: Plan, peers: str | None) -> list[Action]:
    """Return the actions that end all active faults, or those that affect some peers."""
    try:
        chosen = set(timeline.select(peers or timeline.ALL, plan))
    except ValueError as error:
        raise DescriptionError(f"peers: {error}.") from error
    stand = active_faults(record.action() for record in read_records(run) if record.ok)
    return [
        replace(action, ends=True)
        for action in stand.values()
        if chosen & {*action.peers, *action.others}
    ]


def _print_records(records: Sequence[FaultRecord]) -> int:
    for record in records:
        print_lines(record.text)
    return 0 if all(record.ok for record in records) else 1


def _active_run() -> RunDir:
    """Return the active run, if there is exactly one."""
    found = [run for run in run_directory.runs() if is_active(run)]
    if len(found) != 1:
        names = ", ".join(run.name for run in found) or "none"
        raise RunError(f"Say which run with --run NAME; active runs: {names}.")
    return found[0]
