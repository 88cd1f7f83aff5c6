"""Members whose connections have silently stopped working find each other again in seconds."""

import pytest
import trio

from p2pfl_torrent.overlay.connection.tcp_transport import CONNECT_RETRY, open_tcp_socket
from p2pfl_torrent.overlay.host import open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.idle_connections import SILENT_CHECKS, SilentConnections
from tests.overlay.links import sockets
from tests.peer.swarms import swarm, until


def stop_receiving(host):
    """Drop all that arrives on a host's present connections, and return their multiplexers."""
    muxers = [conn.muxed_conn for conn in host.network.get_connections()]
    for muxer in muxers:
        muxer.get_buffer, muxer.data_received = lambda: memoryview(b""), lambda data: None
    return muxers


@pytest.mark.thorough
@pytest.mark.parametrize("deaf", [1, 2], ids=["one direction", "both directions"])
async def test_members_replace_a_connection_that_carries_nothing(skipping_clock, deaf):
    training = []

    async def train(member, round):
        training.append(member)
        await trio.sleep_forever()

    def is_connected(member):
        roster = member.swarm_member.life.membership.roster()
        return len(roster) == 2 and any(e.open for e in member.exchange_driver.edges.values())

    async with swarm(2, before_exchange=train) as members:
        await until(lambda: len(training) == 2)
        old = [muxer for each in members[:deaf] for muxer in stop_receiving(each.node.local.host)]
        await until(lambda: all(muxer.is_closed for muxer in old))
        await until(lambda: all(map(is_connected, members)))


@pytest.mark.parametrize("answering", [0, 1, 2])
async def test_a_connection_is_closed_only_if_it_alone_does_not_answer(answering):
    async with (
        open_host(Identity.ephemeral(), []) as host,
        open_host(Identity.ephemeral(), ["/ip4/127.0.0.1/tcp/0"]) as other,
    ):
        connections = SilentConnections(host)
        for is_answering in (answering == 2, answering >= 1):
            await host.connector.dial(other.peer_id, other.addrs())
            if not is_answering:
                stop_receiving(host)
            connections.check()
        old, new = muxers = [conn.muxed_conn for conn in host.network.get_connections()]
        await until(lambda: sum(muxer.num_received > 0 for muxer in muxers) == answering)
        for _ in range(2 * SILENT_CHECKS):
            connections.check()
        assert (old.is_closed, new.is_closed) == (answering == 1, False)


async def test_a_dial_succeeds_soon_after_the_link_has_returned(monkeypatch, mock_clock):
    async with sockets() as (stream, _):
        returns_at = trio.current_time() + 17

        async def connect(host, port):
            if trio.current_time() < returns_at:
                await trio.sleep_forever()
            return stream

        monkeypatch.setattr(trio, "open_tcp_stream", connect)
        mock_clock.autojump_threshold = 0
        with trio.fail_at(returns_at + CONNECT_RETRY):
            assert await open_tcp_socket("127.0.0.1", 1) is stream
