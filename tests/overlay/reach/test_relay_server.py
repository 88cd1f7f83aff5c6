"""Whom a relay serves, and how much."""

import pytest
import trio
from libp2p.relay.circuit_v2.pb import circuit_pb2 as pb
from libp2p.utils import encode_varint_prefixed
from trio.testing import MockClock

from p2pfl_torrent.overlay.libp2p_messages import MAX_MESSAGE, read_message, write_message
from p2pfl_torrent.overlay.peer_ids import libp2p_id
from p2pfl_torrent.overlay.reach.circuits import RelayRefusedError, request_from_relay
from p2pfl_torrent.overlay.reach.relay_server import CIRCUIT_WINDOW, HOP, FairRate, RelayLimits
from p2pfl_torrent.overlay.stream import Stream, StreamBroken, StreamTimeout
from tests.overlay.hosts import PATIENCE, until
from tests.overlay.relays import RESERVE, a_hidden_peer, a_relay


async def test_a_stranger_gets_no_circuit_and_cannot_be_reached() -> None:
    async with a_relay() as relay:
        member, _ = await relay.target()
        stranger = await relay.client(is_member=False)
        await relay.reserve(stranger)
        for source, target in ((stranger, member), (member, stranger), (member, member)):
            with pytest.raises(RelayRefusedError, match="does not know both peers"):
                await relay.circuit(source, target)
        assert relay.server.num_circuits == 0


async def test_a_peer_with_too_many_circuits_is_refused_and_others_are_not() -> None:
    async with a_relay(RelayLimits(circuits=3, circuits_per_peer=2)) as relay:
        target, _ = await relay.target()
        greedy, modest = await relay.client(), await relay.client()
        first, _ = [await relay.circuit(greedy, target) for _ in range(2)]
        with pytest.raises(RelayRefusedError, match="no circuit left"):
            await relay.circuit(greedy, target)
        await relay.circuit(modest, target)
        with pytest.raises(RelayRefusedError, match="no circuit left"):  # the relay is full
            await relay.circuit(modest, target)
        await first.reset()
        await until(lambda: relay.server.num_circuits == 2)
        await relay.circuit(greedy, target)


async def test_a_member_displaces_the_reservation_of_a_stranger() -> None:
    async with a_relay(RelayLimits(reservations=1)) as relay:
        stranger, other = await relay.client(is_member=False), await relay.client()
        await relay.reserve(stranger)
        member, _ = await relay.target()
        for late in (stranger, other):
            with pytest.raises(RelayRefusedError, match="no place left"):
                await relay.reserve(late)
        with pytest.raises(RelayRefusedError, match="not connected to it"):
            await relay.circuit(member, other)
        await relay.circuit(other, member)


async def test_a_reservation_is_made_for_its_sender_whichever_peer_it_names() -> None:
    async with a_relay() as relay:
        sender = await relay.client()
        named = await relay.client()
        peer = pb.PeerId(id=libp2p_id(named.peer_id).to_bytes())
        request = pb.HopMessage(type=pb.HopMessage.RESERVE, peer=peer)
        await request_from_relay(sender, relay.host.peer_id, request)
        assert relay.server.served_peers() == {sender.peer_id}


async def test_an_idle_circuit_ends() -> None:
    async with a_relay(RelayLimits(idle_seconds=0.05)) as relay:
        target, _ = await relay.target()
        stream = await relay.circuit(await relay.client(), target)
        with pytest.raises(StreamBroken, match="reset"):
            await stream.read_exactly(1, PATIENCE)


@pytest.mark.parametrize("is_source_removed", [True, False])
async def test_a_circuit_ends_when_one_of_its_peers_is_no_longer_a_member(
    is_source_removed: bool, processor_clock
) -> None:
    async with a_relay() as relay:
        (target, _), (other, arrivals) = await relay.target(), await relay.target()
        source = await relay.client()
        stream = await relay.circuit(source, target)
        kept = await relay.circuit(await relay.client(), other)
        relay.members.remove((source if is_source_removed else target).peer_id)
        with pytest.raises(StreamBroken, match="reset"):
            await stream.read_exactly(1, PATIENCE)
        await until(lambda: relay.server.num_circuits == 1)
        await kept.write(b"x")
        assert await (await arrivals.receive()).read_exactly(1, PATIENCE) == b"x"


async def test_a_circuit_ends_when_both_peers_have_closed_it() -> None:
    async with a_relay() as relay:
        target, arrivals = await relay.target()
        stream = await relay.circuit(await relay.client(), target)
        await stream.close()
        await (await arrivals.receive()).close()
        await until(lambda: relay.server.num_circuits == 0)


async def test_a_relay_holds_only_a_window_of_what_is_not_read() -> None:
    async with a_relay() as relay:
        target, _ = await relay.target()
        stream = await relay.circuit(await relay.client(), target)
        with pytest.raises(StreamTimeout):
            await stream.write(bytes(8 << 20), 0.3)
        held = stream._muxed.bytes_sent - relay.server.bytes_forwarded
        assert held <= CIRCUIT_WINDOW + relay.server._rate.quantum + 100  # with the request


async def test_malformed_requests_end_only_their_stream(caplog: pytest.LogCaptureFixture) -> None:
    async with a_relay() as relay:
        client = await relay.client()

        async def send(data: bytes) -> Stream:
            stream = await client.open_stream(relay.host.peer_id, HOP, PATIENCE)
            await stream.write(encode_varint_prefixed(data))
            return stream

        for garbage in (b"\xff" * 9, bytes(MAX_MESSAGE + 1)):
            with pytest.raises(StreamBroken, match="reset"):
                await (await send(garbage)).read_exactly(1, PATIENCE)
        nobody = pb.HopMessage(type=pb.HopMessage.CONNECT, peer=pb.PeerId(id=b"x" * 4000))
        answer = await read_message(await send(nobody.SerializeToString()), pb.HopMessage)
        assert answer.status == pb.MALFORMED_MESSAGE
        await relay.reserve(client)
    assert not caplog.records


async def test_there_are_no_circuits_within_circuits() -> None:
    async with (
        a_relay() as relay,
        a_hidden_peer(relay) as (ours, _),
        a_hidden_peer(relay) as (theirs, their_traversal),
    ):
        theirs.set_handler(HOP, relay.server.handle)
        await ours.connect(theirs.peer_id, their_traversal.addrs, PATIENCE)
        stream = await ours.open_stream(theirs.peer_id, HOP, PATIENCE)
        await write_message(stream, RESERVE)
        assert (await read_message(stream, pb.HopMessage)).status == pb.PERMISSION_DENIED


@pytest.mark.parametrize(
    ("circuits", "shares"),
    [({"a": 1}, {"a": 1.0}), ({"a": 8, "b": 1, "c": 2}, {"a": 1 / 3, "b": 1 / 3, "c": 1 / 3})],
)
async def test_senders_share_the_rate_equally_however_many_circuits_they_have(
    circuits: dict[str, int], shares: dict[str, float], autojump_clock: MockClock
) -> None:
    rate, seconds = FairRate(1e6), 3
    sent = dict.fromkeys(circuits, 0)

    async def send(sender: str) -> None:
        while True:
            await rate.wait_for_turn(sender, rate.quantum)
            sent[sender] += rate.quantum

    with trio.move_on_after(seconds):
        async with trio.open_nursery() as nursery:
            for sender, count in circuits.items():
                for _ in range(count):
                    nursery.start_soon(send, sender)
    measured = {sender: count / (1e6 * seconds) for sender, count in sent.items()}
    assert measured == pytest.approx(shares, abs=0.03)
