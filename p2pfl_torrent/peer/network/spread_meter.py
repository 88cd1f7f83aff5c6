"""Finds out whether a peer's first update can be exact, where every member fetches every update."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import trio

from p2pfl_torrent.core.adaptation.rules import exact_bytes
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.membership.statements import read_spread
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.everybody import MESHED_TOPOLOGIES
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.drivers.membership_driver import MembershipDriver
from p2pfl_torrent.peer.network.uplink_meter import REPORT_SECONDS
from p2pfl_torrent.protocols import probe_protocol

SHARES = (0.004, 0.04, 0.25)
"""Of an exact round's bytes. Probes grow, since what a slow link has queued delays the round."""
MAX_PROBES = 2 * len(SHARES)  # each may be repeated
LEAST_BYTES = 2 << 10  # of a probe; fewer show only the round trip
ROUND_TRIPS = 2  # of a probe on any link: one for its answer, and one for TCP's window to grow
QUICK_SECONDS = 0.1  # beyond those round trips; only then a larger probe follows
MOST_SECONDS = 0.4  # of each step: opening a stream, a probe, waiting for the others' probes
SURPRISE = 2  # times the estimate before; a busy processor explains that better than a slow link
SLOW_SECONDS = 2.0  # a member that announces more has found a slow link
POLL_SECONDS = 0.02


class SpreadMeter:
    """Probes the links to this peer's neighbours, and collects the results of all members.

    Every update reaches every member, so one slow link anywhere is a reason for layers. After this
    peer's first round, the updates themselves show what the links carry.

    Args:
        open_stream: opens a stream of a protocol to a member.
    """

    def __init__(
        self,
        exchange: ExchangeDriver,
        membership: MembershipDriver,
        open_stream: Callable[[PeerId, str], Awaitable[ByteStream]],
    ) -> None:
        self._exchange = exchange
        self._membership = membership
        self._open_stream = open_stream
        self._reports_due_at: float | None = None
        self._round_trips: dict[PeerId, float] = {}  # the quickest opening of a stream

    async def measure(self) -> None:
        """Probe the links and announce the result, if the depth of an update will depend on it.

        Call it before the program trains, which would delay this peer's probes and its answers.
        """
        machine = self._exchange.machine
        compression = machine.layout.compression
        follows_links = compression.is_layered and compression.asked_depth is None
        is_before_last_round = machine.round < machine.round_terms.total
        if machine.route.has_committees or not (follows_links and is_before_last_round):
            return
        self._membership.set_spread(await self._own_seconds())
        self._reports_due_at = trio.current_time() + REPORT_SECONDS
        await self._wait_for_reports(trio.current_time() + MOST_SECONDS)  # others may still probe

    async def conclude(self) -> None:
        """Pass the members' results to the exchange machine. Call it before an update is made."""
        if self._reports_due_at is None:
            return
        await self._wait_for_reports(self._reports_due_at)
        self._reports_due_at = None
        slowest = max(math.inf if each is None else each for each in self._reports())
        self._exchange.feed(ev.SpreadMeasured(slowest))

    async def _wait_for_reports(self, until: float) -> None:
        with trio.move_on_at(until):
            while self._awaits_reports():  # noqa: ASYNC110 - this entry of a record causes no event
                await trio.sleep(POLL_SECONDS)

    def _reports(self) -> list[float | None]:
        """Return the seconds that each member of this round has announced, if it has."""
        exchange = self._exchange.machine
        members = {peer for peer, first in exchange.live.items() if first <= exchange.round}
        members.add(exchange.local)
        records = self._membership.machine.member_table
        return [read_spread(each.addrs) for each in records if each.peer in members]

    def _awaits_reports(self) -> bool:
        """Whether a report is missing, and no member has found a slow link so far."""
        reports = self._reports()
        return None in reports and all((each or 0) <= SLOW_SECONDS for each in reports)

    def _volume(self, num_neighbours: int) -> int:
        """Return the bytes that this peer would send to each neighbour in an exact round."""
        machine = self._exchange.machine
        volume = max(1, len(machine.live) - 1) * exact_bytes(machine.layout)
        has_several_ways = machine.state.terms.topology.type in (*MESHED_TOPOLOGIES, "ring")
        return volume // num_neighbours if has_several_ways else volume

    async def _own_seconds(self) -> float:
        """Return how long this peer would need to pass on everybody's exact update."""
        neighbours = list(self._exchange.neighbours)
        if not neighbours:
            return math.inf
        volume = self._volume(len(neighbours))
        most = probe_protocol.MAX_BYTES // len(neighbours)
        sizes = {min(max(round(share * volume), LEAST_BYTES), most) for share in SHARES}
        estimate = 0.0
        for size in sorted(sizes):
            seconds = await self._probe(neighbours, size)
            if max(QUICK_SECONDS, SURPRISE * estimate * size / volume) < seconds < math.inf:
                seconds = min(seconds, await self._probe(neighbours, size))
            estimate = seconds * volume / size
            if seconds > QUICK_SECONDS:
                break
        return estimate

    async def _probe(self, neighbours: Sequence[PeerId], size: int) -> float:
        """Return the seconds in which all these peers get so many bytes, without round trips."""
        times = []

        async def probe(neighbour: PeerId) -> None:
            times.append(await self._probe_one(neighbour, size))

        async with trio.open_nursery() as nursery:
            for neighbour in neighbours:
                nursery.start_soon(probe, neighbour)
        return max(0.0, *times)

    async def _probe_one(self, neighbour: PeerId, size: int) -> float:
        began = trio.current_time()
        round_trip = self._round_trips.get(neighbour, math.inf)
        # A single opening may have waited in a slow link's queue, so the first probe gets no grace.
        grace = 0.0 if round_trip == math.inf else round_trip * ROUND_TRIPS
        answers: list[float] = []
        with suppress(EdgeClosedError), trio.move_on_after(MOST_SECONDS) as scope:
            stream = await self._open_stream(neighbour, probe_protocol.PROTOCOL_ID)
            round_trip = min(round_trip, trio.current_time() - began)
            self._round_trips[neighbour] = round_trip
            scope.deadline = trio.current_time() + MOST_SECONDS + grace
            await probe_protocol.measure_uplink([stream], size, answers.append)
        return answers[0] - ROUND_TRIPS * round_trip if answers else math.inf
