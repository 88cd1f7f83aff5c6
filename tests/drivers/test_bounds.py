"""Limits on what other peers can make an exchange remember and queue."""

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import cast

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peer_statistics import SiteTable
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer import messages as m
from p2pfl_torrent.core.transfer.messages import Message
from p2pfl_torrent.core.transfer.reputation import FIRST_BAN
from p2pfl_torrent.core.user_events import PeerEvent
from p2pfl_torrent.drivers.edge_tasks import EdgeTask
from p2pfl_torrent.drivers.edges import (
    MAX_MANIFEST_BYTES,
    MAX_WAITING_ANSWERS,
    NON_MEMBER_BURST,
    NON_MEMBER_RATE,
)
from p2pfl_torrent.drivers.exchange_driver import (
    HELLO_TIMEOUT,
    MAX_EDGES,
    MAX_THROTTLED,
    ExchangeDriver,
)
from p2pfl_torrent.drivers.interfaces import EdgeClosedError, MessageStream, UpdateStore
from p2pfl_torrent.overlay.connection.traffic_meter import TrafficMeter
from p2pfl_torrent.overlay.parallel.parallel_connections import ParallelConnections
from p2pfl_torrent.peer.outputs.snapshot import take_statistics
from tests.core.swarm_world import World, exchanging

HELLO = m.Hello(b"s" * 32, 1, False, b"")


class AcceptingCallbacks:
    """A peer that accepts everybody and ignores all reports."""

    def make_hello(self, wanted: bool) -> m.Hello:
        return HELLO

    def check_hello(self, peer: PeerId, hello: m.Hello) -> m.Refuse | None:
        return None

    def mark_seen(self, peer: PeerId, round_trip: float | None = None) -> None: ...

    def edge_lost(self, peer: PeerId) -> None: ...

    def disconnect(self, peer: PeerId, reason: str) -> None: ...

    def report_event(self, event: PeerEvent) -> None: ...

    def gossip_manifest(self, data: bytes) -> None: ...

    def gossip_availability(self, data: bytes) -> None: ...


class NoDialer:
    async def open_message_stream(self, peer: PeerId, addrs: Sequence[str]) -> MessageStream:
        raise EdgeClosedError("nobody there")


class Dialed:
    def __init__(self, channel: MessageStream) -> None:
        self._channel = channel

    async def open_message_stream(self, peer: PeerId, addrs: Sequence[str]) -> MessageStream:
        return self._channel


class FakeChannel:
    """Sends a Hello, then what ``next_message`` returns, until that is None.

    Attributes:
        received: number of messages that the exchange has read.
    """

    partial_bytes = 0

    def __init__(
        self, remote: str, next_message: Callable[[], Message | None], *, reads: bool
    ) -> None:
        self.remote = PeerId(remote)
        self.received = 0
        self._next_message = next_message
        self._reads = reads

    async def send(self, message: Message) -> int:
        await trio.lowlevel.checkpoint()
        if not self._reads and not isinstance(message, m.Hello):
            await trio.sleep_forever()
        return 1

    async def send_batch(self, messages: Sequence[Message], max_joined: int = 0) -> list[int]:
        return [await self.send(message) for message in messages]

    async def receive(self) -> tuple[Message, int]:
        await trio.lowlevel.checkpoint()
        self.received += 1
        message = HELLO if self.received == 1 else self._next_message()
        if message is None:
            raise EdgeClosedError("it has gone")
        return message, 1

    async def aclose(self) -> None:
        await trio.lowlevel.checkpoint()


class NeverReading(FakeChannel):
    """Reads no messages, and sends nothing after its Hello."""

    def __init__(self, remote: str) -> None:
        super().__init__(remote, lambda: None, reads=False)

    async def receive(self) -> tuple[Message, int]:
        if self.received:
            await trio.sleep_forever()
        return await super().receive()


def make_exchange() -> tuple[World, ExchangeDriver]:
    """The exchange of peer a, which has published. Its store is not used."""
    world = exchanging()
    store = cast(UpdateStore, None)
    machine = world["a"].machine
    return world, ExchangeDriver(machine, store, NoDialer(), AcceptingCallbacks(), random.Random(1))


async def test_requests_of_a_peer_that_does_not_read_answers_are_not_read(
    autojump_clock: MockClock,
) -> None:
    world, exchange = make_exchange()
    question = m.GetManifest(world["a"].updates[1])
    channel = FakeChannel("stranger", lambda: question, reads=False)
    with trio.move_on_after(60):
        await exchange.serve(channel)
    assert channel.received < 3 * MAX_WAITING_ANSWERS
    assert len(exchange.edges) == 1


async def test_manifests_for_a_peer_that_does_not_read_are_limited(
    autojump_clock: MockClock,
) -> None:
    """Every neighbour is sent the manifests of all owners, whether it requests them or not."""
    _, exchange = make_exchange()
    gone = trio.Event()

    async def serve() -> None:
        await exchange.serve(NeverReading("b"))
        gone.set()

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve)
            await wait_all_tasks_blocked()
            edge, sent = exchange.edges[PeerId("b")], 0
            while edge.upload is not None and not edge.upload.scope.cancel_called:
                manifest = m.ManifestData(bytes(1 << 20))
                exchange._apply([ev.ToFetcher(PeerId("b"), manifest)])
                sent += 1
                assert sent <= (MAX_MANIFEST_BYTES >> 20) + 2 * MAX_WAITING_ANSWERS
            await gone.wait()
    assert sent > 2 * MAX_WAITING_ANSWERS  # it may have requested some


@pytest.mark.thorough
async def test_a_peer_that_reads_its_answers_may_send_any_number_of_requests(
    autojump_clock: MockClock,
) -> None:
    world, exchange = make_exchange()
    left = iter([m.GetManifest(world["a"].updates[1])] * 10_000)
    channel = FakeChannel("b", lambda: next(left, None), reads=True)
    await exchange.serve(channel)
    assert channel.received == 10_002


async def test_a_connection_without_hello_times_out(autojump_clock: MockClock) -> None:
    class Silent(FakeChannel):
        async def receive(self) -> tuple[Message, int]:
            await trio.sleep_forever()
            raise AssertionError("for ever is over")

    _, exchange = make_exchange()
    await exchange.serve(Silent("stranger", lambda: None, reads=True))
    assert trio.current_time() == HELLO_TIMEOUT
    assert not exchange.edges


@pytest.mark.first_level
@pytest.mark.thorough
async def test_edges_of_disconnected_non_members_are_removed(autojump_clock: MockClock) -> None:
    _, exchange = make_exchange()
    await exchange.serve(FakeChannel("b", lambda: None, reads=True))
    for number in range(MAX_EDGES + 10):
        await exchange.serve(FakeChannel(f"stranger {number}", lambda: None, reads=True))
        assert len(exchange.edges) <= MAX_EDGES
    assert PeerId("b") in exchange.edges  # a member
    assert PeerId(f"stranger {MAX_EDGES + 9}") in exchange.edges


def total_control_bytes(exchange: ExchangeDriver) -> int:
    statistics = take_statistics(
        exchange,
        traffic=TrafficMeter(),
        parallel=ParallelConnections(None, lambda: 1, None),
        swarm_id=b"s" * 32,
        round=1,
        total_rounds=1,
        phase="training",
        topology="full",
        members=(),
        sites=SiteTable(),
        now=trio.current_time(),
    )
    return statistics.bytes_control_down


@pytest.mark.first_level
@pytest.mark.thorough
async def test_the_traffic_of_removed_edges_stays_counted(autojump_clock: MockClock) -> None:
    _, exchange = make_exchange()
    for number in range(MAX_EDGES + 10):
        next_message = iter([m.Ping(1)])
        channel = FakeChannel(f"stranger {number}", partial(next, next_message, None), reads=True)
        await exchange.serve(channel)
    assert len(exchange.edges) < MAX_EDGES
    assert total_control_bytes(exchange) == MAX_EDGES + 10  # messages of a FakeChannel have one
    # byte


async def test_a_banned_peer_is_accepted_again_after_the_ban(autojump_clock: MockClock) -> None:
    _, exchange = make_exchange()
    exchange.ban_for_violation(RemoteProtocolError("nonsense", "stranger"))
    for seconds, received in ((0, 1), (FIRST_BAN - 1, 1), (2, 2)):  # its Hello, and what follows
        await trio.sleep(seconds)
        channel = FakeChannel("stranger", lambda: None, reads=True)
        await exchange.serve(channel)
        assert channel.received == received


@pytest.mark.thorough
async def test_only_non_members_are_limited_in_their_messages(
    autojump_clock: MockClock,
) -> None:
    _, exchange = make_exchange()
    slowly = round(MAX_THROTTLED * NON_MEMBER_RATE)
    for peer, seconds, received in (
        ("stranger", MAX_THROTTLED, NON_MEMBER_BURST + slowly + 2),  # its Hello, and the message
        # beyond the limit
        ("b", 0.0, 10_002),
    ):
        began = trio.current_time()
        left = iter([m.Ping(1)] * 10_000)
        channel = FakeChannel(peer, partial(next, left, None), reads=True)
        await exchange.serve(channel)
        assert trio.current_time() - began == pytest.approx(seconds, abs=0.1)
        assert channel.received == pytest.approx(received, abs=2)


async def test_non_members_are_limited_in_the_updates_they_announce(
    autojump_clock: MockClock,
) -> None:
    world, exchange = make_exchange()
    chunks = bytes((len(world["a"].machine.layout.chunks) + 7) // 8)
    names = iter(range(1, 10**6))

    def offers(count: int) -> Message:
        return m.Availability(
            tuple(m.HeldChunks(next(names).to_bytes(32, "big"), 1, chunks) for _ in range(count))
        )

    for peer, count, received in (("one", 4000, 6), ("two", 10, 52)):  # its Hello, and the end
        left = iter([offers(count) for _ in range(50)])
        channel = FakeChannel(peer, partial(next, left, None), reads=True)
        exchange._dialer = Dialed(channel)
        await exchange._connect_and_download(PeerId(peer), EdgeTask((), trio.CancelScope()), 0.0)
        assert channel.received == received  # a message costs 81, and 50 are allowed per second


class ZeroStore:
    """A store that contains only zeros."""

    def read(self, update: UpdateId, chunk: int, offset: int, into: memoryview) -> None:
        into[:] = bytes(len(into))


async def test_non_members_that_do_not_read_hold_up_no_pieces(
    autojump_clock: MockClock,
) -> None:
    world, exchange = make_exchange()
    exchange._store = cast(UpdateStore, ZeroStore())
    update = world["a"].updates[1]
    served = 0

    async def ask(peer: str, *, reads: bool) -> None:
        asked = 0
        channel = FakeChannel(peer, lambda: None, reads=reads)

        async def receive() -> tuple[Message, int]:
            nonlocal asked
            if asked:
                await trio.sleep(0.2)  # by now, announcements block the streams of peers that do
                # not read
            asked += 1
            return (m.Request(asked, update, 0, 0, 1) if asked > 1 else HELLO), 1

        async def send_batch(messages: Sequence[Message], max_joined: int = 0) -> list[int]:
            nonlocal served
            if not reads:
                await trio.sleep_forever()
            served += sum(isinstance(message, m.Piece) for message in messages)
            await trio.lowlevel.checkpoint()
            return [1] * len(messages)

        channel.receive, channel.send_batch = receive, send_batch  # type: ignore[method-assign]
        await exchange.serve(channel)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(exchange.run)
        for number in range(8):
            nursery.start_soon(partial(ask, f"deaf {number}", reads=False))
        await trio.sleep(1.0)
        nursery.start_soon(partial(ask, "honest", reads=True))
        await trio.sleep(10.0)
        nursery.cancel_scope.cancel()
    assert served > 40


async def test_a_neighbour_may_connect_after_the_exchange_ended(
    autojump_clock: MockClock,
) -> None:
    _, exchange = make_exchange()
    async with trio.open_nursery() as nursery:
        await nursery.start(exchange.run)  # type: ignore[arg-type]  # trio's own protocol
        nursery.cancel_scope.cancel()
    exchange.set_neighbours({PeerId("b"): ()})  # as its Hello does
    assert len(exchange._edge_tasks) == 0
