"""Finds out how fast this peer can send, so that faster members do more of the averaging."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from p2pfl_torrent.core.adaptation.rules import FAST_MODEL_SECONDS
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.forwarding import followers
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.protocols import probe_protocol

NUM_RECEIVERS = 8  # so that their downlinks together are faster than most uplinks
PROBE_SHARE = probe_protocol.FAST_SECONDS / FAST_MODEL_SECONDS  # of the model's bytes
MIN_MODEL_BYTES = 512 << 10  # with less, a probe would take longer than it can save
UNKNOWN_SLOWER = 8  # times the probe a second; to lead too little does less harm than too much
OPEN_SECONDS = 2.0  # for the streams
REPORT_SECONDS = 2.0  # for the reports of the other members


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
        machine = exchange.machine
        model_bytes = machine.layout.spec.nbytes
        is_useful = machine.route.has_committees and model_bytes >= MIN_MODEL_BYTES
        self._is_on = is_useful and not machine.state.policy.uplink
        self._size = min(int(model_bytes * PROBE_SHARE), probe_protocol.MAX_BYTES)

    async def measure(self) -> None:
        """Measure the uplink, and pass it to the exchange machine. It takes a second or two."""
        machine = self._exchange.machine
        if not self._is_on or machine.round > machine.round_terms.total:
            return
        streams: list[ByteStream] = []

        async def open_to(member: PeerId) -> None:
            with suppress(EdgeClosedError):  # it is gone, or has an earlier version
                streams.append(await self._open_stream(member, probe_protocol.PROTOCOL_ID))

        with trio.move_on_after(OPEN_SECONDS):
            async with trio.open_nursery() as nursery:
                for member in followers(machine.local, machine.route.group, NUM_RECEIVERS):
                    nursery.start_soon(open_to, member)
        rate = await probe_protocol.measure_uplink(streams, self._size)
        if not rate:  # the others need a rate of every member, so guess one
            rate = round(self._size / probe_protocol.MAX_SECONDS) // UNKNOWN_SLOWER
        self._exchange.feed(ev.UplinkMeasured(rate))
        # The last report changes the committees, so an update sent before it goes to wrong leads.
        with trio.move_on_after(REPORT_SECONDS):
            await self._exchange.wait_until(self._knows_all_uplinks)

    def _knows_all_uplinks(self) -> bool:
        machine = self._exchange.machine
        awaited = (peer for peer, first in machine.route.group.items() if first <= machine.round)
        return all(peer in machine.state.seen.uplinks for peer in awaited)
