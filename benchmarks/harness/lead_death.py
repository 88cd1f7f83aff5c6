"""Lets a member of the benchmark ``lead_kills`` end itself in a phase of a round."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable

from p2pfl_torrent.core.exchange.exchange_events import ExchangeEvent
from p2pfl_torrent.core.routes.reduce.committee_route import CommitteeRoute
from p2pfl_torrent.peer.array_peer import ArrayPeer


def chunks_led(node: ArrayPeer) -> list[int]:
    """Return the chunks that a peer leads in its round; none in other modes than ``reduce``."""
    route = node.member.connection.exchange.machine.route
    return _chunks_led(route) if isinstance(route, CommitteeRoute) else []


def _chunks_led(route: CommitteeRoute) -> list[int]:
    chunks = range(len(route.exchange.layout.chunks))
    return [chunk for chunk in chunks if route.state.committees.of(chunk)[0] == route.local]


def _is_collecting(route: CommitteeRoute) -> bool:
    updates = (route.registry.find(peer, route.exchange.round) for peer in route.group)
    return sum(bool(known and known.held.count) for known in updates) > len(route.group) // 2


def _has_signed(route: CommitteeRoute) -> bool:
    return any(route.local in route.state.tally.signers(k) for k in _chunks_led(route))


def _is_spreading(route: CommitteeRoute) -> bool:
    averages = (each for k in _chunks_led(route) for each in route.state.tally.averages(k))
    return any(average.is_confirmed for average in averages)


PHASES: dict[str, Callable[[CommitteeRoute], bool]] = {
    "training": lambda route: True,
    "collecting": _is_collecting,
    "signed": _has_signed,
    "spreading": _is_spreading,
}
"""For each phase, whether a lead has reached it."""


def die_in(node: ArrayPeer, phase: str) -> None:
    """Kill this process when it has reached a phase, before it handles the next event."""
    driver = node.member.connection.exchange
    route, feed = driver.machine.route, driver.feed
    assert isinstance(route, CommitteeRoute)

    def check() -> None:
        if PHASES[phase](route):
            os.kill(os.getpid(), signal.SIGKILL)

    def check_and_feed(event: ExchangeEvent) -> None:
        check()
        feed(event)

    check()
    driver.feed = check_and_feed  # type: ignore[method-assign]
