"""Measures a peer's links before its first round, for the share of its work and for its depth."""

import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import trio

from p2pfl_torrent.core.adaptation.time_rules import exact_bytes
from p2pfl_torrent.core.adaptation.uplink_rules import FAST_MODEL_SECONDS, fastest_uplink
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.membership.statements import read_spread
from p2pfl_torrent.core.peers import PeerId, followers
from p2pfl_torrent.core.routes.everybody import MESHED_TOPOLOGIES
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.drivers.membership_driver import MembershipDriver
from p2pfl_torrent.protocols import probe_protocol

NUM_RECEIVERS = 8  # so that their downlinks together are faster than most uplinks
PROBE_SHARE = probe_protocol.FAST_SECONDS / FAST_MODEL_SECONDS  # of the model's bytes
MIN_MODEL_BYTES = 16 << 10  # even a link of 64 kbit/s is fast enough for a smaller model
# Bytes that have not arrived within the probe's second still block the link afterwards. So a short
# probe comes first, which only a very slow link fails.
SHORT_PROBE_BYTES = 24 << 10
LONG_PROBE_MODEL_BYTES = 512 << 10  # with less, a long probe would take longer than it can save
UNKNOWN_SLOWER = 8  # times the probe a second; to lead too little does less harm than too much
TELLING_SECONDS = 0.25  # of a short probe, beyond its round trips; less may be a busy processor
LEAST_SECONDS = 0.01  # of a probe; a shorter time is noise
OPEN_SECONDS = 2.0  # for the streams
REPORT_SECONDS = 2.0  # for the reports of the other members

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


class UplinkMeter:
    """Measures the uplink before this peer's first round. From then on, its transfers show it.

    It does nothing if ``network.uplink`` is set, or if the route does not share out work.

    Args:
        open_stream: opens a stream of a protocol to a member.
    """

    def __init__(
        self,
        exchange: ExchangeDriver,
        open_stream: Callable[[PeerId, str], Awaitable[ByteStream]],
    ) -> None:
        self._exchange = exchange
        self._open_stream = open_stream
        self._answer_seconds: list[float] = []
        self._round_trip = math.inf  # the quickest opening of a stream
        machine = exchange.machine
        self._model_bytes = machine.layout.spec.nbytes
        is_useful = machine.mode.has_committees and self._model_bytes >= MIN_MODEL_BYTES
        self._is_on = is_useful and not machine.state.policy.uplink

    async def measure(self) -> None:
        """Measure the uplink, and pass it to the exchange machine. It may take some seconds."""
        machine = self._exchange.machine
        if not self._is_on or machine.round > machine.round_terms.total:
            return
        self._exchange.feed(ev.UplinkMeasured(await self._find_rate()))
        # The last report changes the committees, so an update sent before it goes to wrong leads.
        with trio.move_on_after(REPORT_SECONDS):
            await self._exchange.wait_until(self._knows_all_uplinks)

    async def _find_rate(self) -> int:
        """Return the rate to report. The others need one of every member, so it may be a guess."""
        short = min(self._model_bytes // 2, SHORT_PROBE_BYTES)
        long = min(int(self._model_bytes * PROBE_SHARE), probe_protocol.MAX_BYTES)
        machine = self._exchange.machine
        receivers = followers(machine.local, machine.group.members, NUM_RECEIVERS)
        is_small = self._model_bytes < LONG_PROBE_MODEL_BYTES
        rate = await self._probe(receivers, short)
        if rate is None and not is_small:  # the others' probes may have filled a slow link
            rate = await self._probe(receivers, short)
        if rate is not None and rate * probe_protocol.MAX_SECONDS < short:
            return rate or short // UNKNOWN_SLOWER
        if is_small:  # its transfers will show if it is slower
            # The first answer follows the whole probe, and is the least delayed by its receiver.
            seconds = max(LEAST_SECONDS, min(self._answer_seconds, default=math.inf))
            measured = min(short / seconds, fastest_uplink(machine.layout))
            latency = ROUND_TRIPS * self._round_trip + TELLING_SECONDS
            if min(latency, probe_protocol.FAST_SECONDS) < seconds < math.inf:
                return round(measured)
            return round(max(measured, self._model_bytes / FAST_MODEL_SECONDS))
        return await self._probe(receivers, long) or long // UNKNOWN_SLOWER

    async def _probe(self, receivers: Sequence[PeerId], size: int) -> int | None:
        """Return the rate at which some bytes arrive; None if no receiver has taken any."""
        streams: list[ByteStream] = []
        began = trio.current_time()

        async def open_to(member: PeerId) -> None:
            with suppress(EdgeClosedError):  # it is gone
                streams.append(await self._open_stream(member, probe_protocol.PROTOCOL_ID))
                self._round_trip = min(self._round_trip, trio.current_time() - began)

        with trio.move_on_after(OPEN_SECONDS):
            async with trio.open_nursery() as nursery:
                for member in receivers:
                    nursery.start_soon(open_to, member)
        if not streams:
            return None
        return await probe_protocol.measure_uplink(streams, size, self._answer_seconds.append)

    def _knows_all_uplinks(self) -> bool:
        machine = self._exchange.machine
        awaited = (peer for peer, first in machine.group.members.items() if first <= machine.round)
        return all(peer in machine.state.seen.uplinks for peer in awaited)


class SpreadMeter:
    """Probes the links to this peer's neighbours, and collects the results of all members.

    Every update reaches every member, so one slow link anywhere is a reason for layers. After this
    peer's first round, the updates themselves show what the links carry.

    Args:
        open_stream: opens a stream of a protocol to a member.
        neighbours: returns the neighbours that will carry updates.
    """

    def __init__(
        self,
        exchange: ExchangeDriver,
        membership: MembershipDriver,
        open_stream: Callable[[PeerId, str], Awaitable[ByteStream]],
        neighbours: Callable[[], Sequence[PeerId]],
    ) -> None:
        self._exchange = exchange
        self._membership = membership
        self._neighbours = neighbours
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
        if machine.mode.has_committees or not (follows_links and is_before_last_round):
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
        neighbours = self._neighbours()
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
