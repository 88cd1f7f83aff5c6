"""Lets a member of the benchmark ``lead_kills`` end itself in a phase of a round."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable

from p2pfl_torrent.core.reduce.reduce_machine import ReduceMachine
from p2pfl_torrent.core.rounds.exchange_events import ExchangeEvent
from p2pfl_torrent.peer.node import Node


def chunks_led(node: Node) -> list[int]:
    """Return the chunks that a peer leads in its round; none in other modes than ``reduce``."""
    machine = node.member.connection.exchange.machine
    return _chunks_led(machine) if isinstance(machine, ReduceMachine) else []


def _chunks_led(machine: ReduceMachine) -> list[int]:
    chunks = range(len(machine.layout.chunks))
    return [chunk for chunk in chunks if machine.state.committees.of(chunk)[0] == machine.local]


def _is_collecting(machine: ReduceMachine) -> bool:
    updates = (machine.registry.find(peer, machine.round) for peer in machine.live)
    return sum(bool(known and known.held.count) for known in updates) > len(machine.live) // 2


def _has_signed(machine: ReduceMachine) -> bool:
    return any(machine.local in machine.state.tally.signers(k) for k in _chunks_led(machine))


def _is_spreading(machine: ReduceMachine) -> bool:
    averages = (each for k in _chunks_led(machine) for each in machine.state.tally.averages(k))
    return any(average.is_confirmed for average in averages)


PHASES: dict[str, Callable[[ReduceMachine], bool]] = {
    "training": lambda machine: True,
    "collecting": _is_collecting,
    "signed": _has_signed,
    "spreading": _is_spreading,
}
"""For each phase, whether a lead has reached it."""


def die_in(node: Node, phase: str) -> None:
    """Kill this process when it has reached a phase, before it handles the next event."""
    driver = node.member.connection.exchange
    machine, feed = driver.machine, driver.feed
    assert isinstance(machine, ReduceMachine)

    def check() -> None:
        if PHASES[phase](machine):
            os.kill(os.getpid(), signal.SIGKILL)

    def check_and_feed(event: ExchangeEvent) -> None:
        check()
        feed(event)

    check()
    driver.feed = check_and_feed  # type: ignore[method-assign]
