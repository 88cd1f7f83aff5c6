"""Applies faults through a back end, and logs them.

The active faults are read from the run's ``faults.jsonl`` each time, under a lock: the launcher and
``python -m testnet fault`` may apply faults at the same time, and either may be killed.
"""

import fcntl
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Literal

import msgspec

from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.runlog.fleet_files import decode_fleet_event
from p2pfl_torrent.runlog.history.fleet import FleetEvent
from p2pfl_torrent.runlog.log_reader import LineTail
from testnet import node_commands
from testnet.backends import Backend, ProcessStatus, Simulation
from testnet.faults import clocks, limited_disks
from testnet.faults.fault_effects import (
    LASTING_ACTIONS,
    FaultEffect,
    active_faults,
    combined_effect,
)
from testnet.faults.timeline import Action
from testnet.machine import cores
from testnet.runs.run_directory import RunDir, append
from testnet.testnet_errors import TestnetError

FaultSource = Literal["timeline", "hand"]
ALIVE = ("running", "frozen")


@dataclass(frozen=True, slots=True)
class FaultRecord(FleetEvent):
    """A line of ``faults.jsonl``: an action and its result."""

    value: float = 0.0
    by: FaultSource = "hand"

    def action(self) -> Action:
        """Return the action."""
        return msgspec.convert(
            {
                "fault": self.fault, "what": self.what, "peers": self.peers,
                "others": self.others, "value": self.value, "ends": self.ends,
            },
            prepared(Action),
        )  # fmt: skip


def read_records(run: RunDir) -> list[FaultRecord]:
    """Return all faults applied so far, without lines that are no valid records.

    Raises:
        RunLogError: the file cannot be read.
    """
    read = (decode_fleet_event(line, FaultRecord) for _, line in LineTail(run.fault_log).poll())
    return [record for record in read if record is not None]


class FaultApplier:
    """Applies faults to a run's peers. Several processes may do so for the same run."""

    def __init__(self, run: RunDir, backend: Backend) -> None:
        self._run = run
        self._backend = backend

    def apply(self, action: Action, by: FaultSource) -> list[FaultRecord]:
        """Apply an action and log the result.

        Return one record for the peers for which it worked, and one for each reason why it failed.
        Return none if the action ends a fault that never began.
        """
        with self._locked():
            before = self._standing()
            if action.ends and action.fault not in before:
                return []
            worked, refused = self._apply(action, before)
            records = [
                self._record(action, tuple(names), by, why) for why, names in refused.items()
            ]
            if worked or not records:
                records.append(self._record(action, worked, by))
            for record in records:
                append(self._run.fault_log, record)
        return records

    def log_missed(self, actions: Sequence[Action]) -> None:
        """Log the actions that were not due before all peers had ended."""
        with self._locked():
            for action in actions:
                record = self._record(action, action.peers, "timeline", "the fleet had finished")
                append(self._run.fault_log, record)

    def apply_limits(self, peer: str) -> None:
        """Apply the limits of a peer that has started, as planned or as the active faults need
        them.

        Raises:
            TestnetError: the system refused them.
        """
        with self._locked():
            stand = self._standing()
            planned = self._backend.plan.peer(peer)
            self._backend.set_limits(peer, combined_effect(peer, stand).limits(planned, cores()))

    def _standing(self) -> dict[str, Action]:
        return active_faults(record.action() for record in read_records(self._run) if record.ok)

    def _apply(
        self, action: Action, before: Mapping[str, Action]
    ) -> tuple[tuple[str, ...], dict[str, list[str]]]:
        """Return the peers for which it worked, and the others by the reason why it failed."""
        after = active_faults([*before.values(), action])
        status = self._backend.status()
        if action.what in LASTING_ACTIONS or action.what == "heal":
            touched = [peer.name for peer in self._backend.plan.peers]
            return _for_each(
                touched, self._apply_lasting(action, before, after, status), action.peers
            )
        if action.what == "kill":
            return _for_each(action.peers, lambda peer: self._kill(peer, status), action.peers)
        killed = self._killed(action.fault)

        def start(peer: str) -> None:
            if status[peer].state in ALIVE:
                raise TestnetError(f"{peer} is running already")
            if peer not in killed:
                raise TestnetError(f"{peer} had ended by itself")
            self._start(peer, before)

        return _for_each(action.peers, start, action.peers)

    def _killed(self, fault: str) -> set[str]:
        """Return the peers that a fault has killed."""
        return {
            peer
            for record in read_records(self._run)
            if record.ok and record.what == "kill" and record.fault == fault
            for peer in record.peers
        }

    def _apply_lasting(
        self, action: Action, before: Mapping[str, Action], after: Mapping[str, Action],
        status: Mapping[str, ProcessStatus],
    ) -> Callable[[str], None]:  # fmt: skip
        def change(peer: str) -> None:
            was, becomes = combined_effect(peer, before), combined_effect(peer, after)
            if status[peer].state in ALIVE:
                self._change(peer, was, becomes)
            elif peer in action.peers and not action.ends and action.what != "heal":
                raise TestnetError(f"{peer} is not running")

        return change

    def _change(self, peer: str, was: FaultEffect, becomes: FaultEffect) -> None:
        """Apply the difference between two effects to a running peer."""
        planned = self._backend.plan.peer(peer)
        if was.frozen and not becomes.frozen:
            self._backend.thaw(peer)
        if was.link(planned) != becomes.link(planned):
            self._backend.shape(peer, becomes.link(planned))
        if was.cut != becomes.cut:
            self._backend.set_blocked_nodes(peer, sorted(becomes.cut))
        limits = becomes.limits(planned, cores())
        if was.limits(planned, cores()) != limits:
            self._backend.set_limits(peer, limits)
        if was.skew != becomes.skew and isinstance(self._backend, Simulation):
            self._backend.set_clock_offset(peer, becomes.skew)
        elif was.skew != becomes.skew:
            clocks.skew(self._run, peer, becomes.skew)
        if becomes.disk_full and not was.disk_full:
            limited_disks.fill(self._run, peer)
        if was.disk_full and not becomes.disk_full:
            limited_disks.free(self._run, peer)
        if becomes.frozen and not was.frozen:
            self._backend.freeze(peer)

    def _kill(self, peer: str, status: Mapping[str, ProcessStatus]) -> None:
        if status[peer].state not in ALIVE:
            raise TestnetError(f"{peer} is not running")
        self._backend.kill(peer)

    def _start(self, peer: str, stand: Mapping[str, Action]) -> None:
        """Start a killed peer again, under the faults that are active now."""
        self._backend.start(peer, node_commands.peer_process(self._run, self._backend, peer))
        found, planned = combined_effect(peer, stand), self._backend.plan.peer(peer)
        shaped = self._backend.plan.shaping != "none"
        if shaped:  # changes made while it was dead had no effect
            self._backend.shape(peer, found.link(planned))
        if shaped or self._was_cut(peer):  # partitions need no shaping
            self._backend.set_blocked_nodes(peer, sorted(found.cut))
        done = replace(found, frozen=False, disk_full=False, skew=0.0)  # cores: once it listens
        self._change(peer, done, found)

    def _was_cut(self, peer: str) -> bool:
        """Return whether a partition has ever included a peer, even if it is over."""
        return any(
            record.ok and record.what == "partition" and peer in (*record.peers, *record.others)
            for record in read_records(self._run)
        )

    def _record(
        self, action: Action, peers: tuple[str, ...], by: FaultSource, why: str = ""
    ) -> FaultRecord:
        text = (
            f"{format_peers(peers)}: {action.what} failed"
            if why
            else describe_action(action, peers)
        )
        return FaultRecord(
            self._run.clock.time(), action.what, f"{text}: {why}" if why else text, action.fault,
            peers, action.others, action.ends, not why, action.value, by, round=action.round,
        )  # fmt: skip

    @contextmanager
    def _locked(self) -> Iterator[None]:
        with self._run.fault_log.open("ab") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield


def _for_each(
    peers: Sequence[str], do: Callable[[str], None], requested: Sequence[str]
) -> tuple[tuple[str, ...], dict[str, list[str]]]:
    """Call a function for each peer; return who of the requested ones succeeded, and the errors."""
    refused: dict[str, list[str]] = {}
    for peer in peers:
        try:
            do(peer)
        except TestnetError as error:
            refused.setdefault(str(error).removesuffix("."), []).append(peer)
    lost = {peer for names in refused.values() for peer in names}
    return tuple(peer for peer in requested if peer not in lost), refused


def describe_action(action: Action, peers: Sequence[str]) -> str:
    """Describe an action in a sentence."""
    who = format_peers(peers)
    if action.what == "heal":
        return "all partitions are healed"
    if action.ends:
        return f"{who}: {action.what} has ended"
    words = {
        "kill": f"killed {who}",
        "start": f"started {who} again",
        "freeze": f"froze {who}",
        "partition": f"cut {who} off from {format_peers(action.others)}",
        "slow_link": f"{who}: links at {action.value:.3g} of their rates",
        "lossy_link": f"{who}: {action.value:.1%} of the packets are lost",
        "cpu_throttle": f"{who}: at most {action.value:.3g} cores",
        "disk_full": f"{who}: disk full",
        "clock_skew": f"{who}: clock off by {action.value:+g} s",
        "battery_drain": f"{who}: battery at {action.value:.0%}",
    }
    return words[action.what]


def format_peers(peers: Sequence[str]) -> str:
    """List peers briefly, with consecutive numbers as ranges."""
    numbered = [peer for peer in peers if peer.rpartition("-")[2].isdigit()]
    numbers = [int(peer.rpartition("-")[2]) for peer in numbered]
    ranges: list[list[int]] = []
    for number in sorted(numbers):
        if ranges and number == ranges[-1][1] + 1:
            ranges[-1][1] = number
        else:
            ranges.append([number, number])
    words = [f"peer-{a}" if a == b else f"peer-{a}..{b}" for a, b in ranges]
    return ", ".join([*words, *(peer for peer in peers if peer not in numbered)]) or "nobody"
