"""A neighbour whose large message arrives slowly counts as alive."""

import random
from collections.abc import Sequence
from typing import cast

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from p2pfl_torrent.core.membership.failure_detector import PING_INTERVAL
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer import messages as m
from p2pfl_torrent.core.transfer.messages import Message
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from p2pfl_torrent.drivers.interfaces import MessageStream, UpdateStore
from tests.core.swarm_world import exchanging
from tests.drivers.test_bounds import HELLO, AcceptingCallbacks, FakeChannel

STOPS_AT = 30.0  # when the neighbour stops sending, in seconds
ROUND_TRIP = 0.25  # seconds
HOLDER = PeerId("b")


class Listening(AcceptingCallbacks):
    """Records when the neighbour showed signs of life, and the round trips."""

    def __init__(self) -> None:
        self.heard_at: list[float] = []
        self.round_trips: list[float] = []

    def mark_seen(self, peer: PeerId, round_trip: float | None = None) -> None:
        self.heard_at.append(trio.current_time())
        if round_trip is not None:
            self.round_trips.append(round_trip)


class Slow(FakeChannel):
    """Answers one Ping, then begins a Piece that never completes."""

    def __init__(self) -> None:
        super().__init__(HOLDER, lambda: None, reads=True)
        self.pings: list[float] = []
        self._pinged = trio.Event()

    @property
    def partial_bytes(self) -> int:  # type: ignore[override]
        return 8000 * int(min(trio.current_time(), STOPS_AT))

    async def send(self, message: Message) -> int:
        if isinstance(message, m.Ping):
            self.pings.append(trio.current_time())
            self._pinged.set()
        return await super().send(message)

    async def receive(self) -> tuple[Message, int]:
        self.received += 1
        if self.received == 1:
            return HELLO, 1
        if self.received == 2:
            await self._pinged.wait()
            await trio.sleep(ROUND_TRIP)
            return m.Pong(1), 1
        await trio.sleep_forever()
        raise AssertionError("for ever is over")


class Dialer:
    def __init__(self, channel: MessageStream) -> None:
        self._channel = channel

    async def open_message_stream(self, peer: PeerId, addrs: Sequence[str]) -> MessageStream:
        await trio.lowlevel.checkpoint()
        return self._channel


async def test_each_part_of_a_large_message_is_a_sign_of_life(autojump_clock: MockClock) -> None:
    callbacks, channel = Listening(), Slow()
    machine = exchanging()["a"].machine
    exchange = ExchangeDriver(
        machine, cast(UpdateStore, None), Dialer(channel), callbacks, random.Random(1)
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(exchange.run)
        await wait_all_tasks_blocked()
        exchange.set_neighbours({HOLDER: ()})
        await trio.sleep(2 * STOPS_AT)
        nursery.cancel_scope.cancel()
    assert max(callbacks.heard_at) - STOPS_AT < 2 * PING_INTERVAL
    silences = [
        later - earlier
        for earlier, later in zip(callbacks.heard_at, callbacks.heard_at[1:], strict=False)
    ]
    assert max(silences) < 2.5 * PING_INTERVAL
    assert len(callbacks.heard_at) > STOPS_AT / 2
    assert len(channel.pings) == 2  # one for the round trip, one after the neighbour stopped
    # The failure detector uses it to decide how long to wait for an answer.
    assert callbacks.round_trips == [pytest.approx(ROUND_TRIP)]
