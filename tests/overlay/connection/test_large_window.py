"""Windows grow on long paths to members, within one budget of the host."""

from contextlib import suppress

import pytest
import trio
from libp2p.peer.id import ID

from p2pfl_torrent.overlay.connection.encryptor import SessionBroken
from p2pfl_torrent.overlay.connection.receive_budget import ReceiveBudget
from p2pfl_torrent.overlay.connection.send_queue import ACK, SYN, WINDOW_UPDATE
from p2pfl_torrent.overlay.connection.yamux import YamuxConn
from tests.overlay.connection.test_yamux import NoSession, data, feed, header
from tests.overlay.links import admit

MIB = 1 << 20
MEMBER = ID(b"member")
STRANGER = ID(b"stranger")


def a_budget(*limit):
    budget = ReceiveBudget(*limit)
    budget.is_member = lambda peer: peer == str(MEMBER)
    return budget


async def a_stream(budget, round_trip, peer=MEMBER):
    conn = YamuxConn(NoSession(), peer, admit, None, budget)
    stream = await conn.open_stream()
    await trio.sleep(round_trip)
    feed(conn, header(WINDOW_UPDATE, ACK, stream.stream_id))
    return stream


async def transfer(streams, round_trip, *, round_trips=8, most=64 * MIB):
    """In each round trip, send and read what the windows allow, up to ``most`` bytes each."""
    for _ in range(round_trips):
        for stream in streams:
            for _ in range(min(most, stream.recv_window) // (MIB // 4)):
                feed(stream.conn, data(stream.stream_id, bytes(MIB // 4)))
                await stream.receive_buffer.read_exactly(MIB // 4)
        await trio.sleep(round_trip)


@pytest.mark.parametrize(
    ("peer", "round_trip", "most", "window"),
    [
        (MEMBER, 0.1, 64 * MIB, 36 * MIB),
        (MEMBER, 0.1, 2 * MIB, 16 * MIB),
        (MEMBER, 0.1, MIB // 2, 4 * MIB),
        (MEMBER, 0.01, 64 * MIB, 4 * MIB),
        (STRANGER, 0.1, 64 * MIB, 4 * MIB),
    ],
    ids=["no other limit", "a fast link", "a slow link", "a short path", "a stranger"],
)
async def test_a_window_follows_its_path(peer, round_trip, most, window, autojump_clock):
    stream = await a_stream(a_budget(), round_trip, peer)
    await transfer([stream], round_trip, most=most)
    assert stream.large_window.size == window
    assert window / 2 < stream.recv_window <= window


async def test_later_streams_get_their_share_of_the_budget(autojump_clock):
    budget = a_budget()
    streams = [await a_stream(budget, 0.1) for _ in range(4)]
    await transfer(streams[:1], 0.1, round_trips=4)
    for _ in range(6):
        await transfer(streams, 0.1, round_trips=1)
        assert sum(max(0, each.recv_window - 4 * MIB) for each in streams) <= 32 * MIB
    assert [each.large_window.size for each in streams] == [12 * MIB] * 4


@pytest.mark.parametrize("closes_connection", [False, True])
async def test_a_closed_stream_returns_its_growth(closes_connection, autojump_clock):
    budget = a_budget()
    first, second = [await a_stream(budget, 0.1) for _ in range(2)]
    await transfer([first], 0.1, round_trips=5)
    await (first.conn.abort() if closes_connection else first.reset())
    await transfer([second], 0.1, round_trips=5)
    assert second.large_window.size == 36 * MIB


async def test_a_flood_of_strangers_closes_no_connection_of_a_member():
    budget = a_budget(2 * MIB)
    member = YamuxConn(NoSession(), MEMBER, admit, None, budget)
    feed(member, *(data(number, bytes(MIB // 4), SYN) for number in (2, 4, 6)))
    for _ in range(50):
        stranger = YamuxConn(NoSession(), STRANGER, admit, None, budget)
        with suppress(SessionBroken):
            feed(stranger, data(2, bytes(MIB // 8), SYN))
        assert budget.total_bytes <= 2 * MIB
    assert not member.is_closed


async def test_a_member_that_fills_the_budget_is_closed_itself():
    budget = a_budget(2 * MIB)
    stranger = YamuxConn(NoSession(), STRANGER, admit, None, budget)
    member = YamuxConn(NoSession(), MEMBER, admit, None, budget)
    feed(stranger, data(2, bytes(1000), SYN))
    with pytest.raises(SessionBroken):
        feed(member, *(data(number, bytes(MIB // 4), SYN) for number in range(2, 20, 2)))
    assert (member.is_closed, stranger.is_closed) == (True, False)


async def a_circuit(budget, round_trip, peer=MEMBER):
    stream = await a_stream(budget, round_trip, peer)
    stream.use_for_circuit()
    return stream


@pytest.mark.parametrize("round_trip", [0.001, 0.1])
async def test_the_window_of_a_circuit_grows_only_for_a_member(round_trip, autojump_clock):
    streams = [await a_circuit(a_budget(), round_trip, peer) for peer in (MEMBER, STRANGER)]
    await transfer(streams, round_trip, round_trips=5)
    assert streams[0].large_window.size >= 4 * MIB
    assert streams[1].large_window.size == MIB // 4


async def test_it_shrinks_when_the_next_hop_becomes_slower(autojump_clock):
    stream = await a_circuit(a_budget(), 0.1)
    await transfer([stream], 0.1, round_trips=3)
    assert stream.large_window.size >= 2 * MIB
    for _ in range(256):
        feed(stream.conn, data(stream.stream_id, bytes(stream.recv_window)))
        await stream.receive_buffer.read_some(MIB // 16)
        await trio.sleep(0.01)
    assert stream.large_window.size == MIB // 4


async def test_idle_circuits_leave_growth_for_later_ones(autojump_clock):
    budget = a_budget()
    streams = [await a_circuit(budget, 0.1) for _ in range(7)]
    for stream in streams:
        await transfer([stream], 0.1, round_trips=5)
    assert streams[-1].large_window.size > MIB
    assert sum(stream.recv_window - MIB // 4 for stream in streams) <= 32 * MIB
