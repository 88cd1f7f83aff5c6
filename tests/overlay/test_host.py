"""Hosts on the loopback interface connect, notice lost connections, and limit each other."""

import signal
import subprocess
import sys
from collections.abc import Callable
from unittest.mock import Mock

import pytest
import trio
from libp2p.identity.identify.identify import parse_identify_response
from libp2p.peer.id import ID
from multiaddr import Multiaddr
from multiaddr.protocols import P_P2P

from p2pfl_torrent import __version__
from p2pfl_torrent.overlay.connection.dialing import DialError
from p2pfl_torrent.overlay.connection.negotiation import BoundedCommunicator
from p2pfl_torrent.overlay.host import Host, HostError, open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.limits import HostLimits
from p2pfl_torrent.overlay.stream import EndOfStream, Stream, StreamBroken
from tests.overlay.hosts import ECHO, LOOPBACK, PATIENCE, a_host, a_pair, ask_echo, echo, until

IDENTIFY = "/ipfs/id/1.0.0"
GENEROUS = HostLimits(accepts_per_second=1e6, accept_burst=10**6)


def tcp_port(host: Host) -> int:
    return int(host.addrs()[0].split("/")[4])


async def free_port() -> int:
    async with a_host() as host:
        return tcp_port(host)


async def test_request_and_reply() -> None:
    async with a_pair() as (ours, theirs):
        assert ours.connected_peers() == {theirs.peer_id}
        await until(lambda: theirs.connected_peers() == {ours.peer_id})
        assert await ask_echo(ours, theirs.peer_id, b"hello") == b"hello"


async def test_both_sides_open_streams_over_one_connection() -> None:
    async with a_pair() as (ours, theirs):
        ours.set_handler(ECHO, echo)
        await until(lambda: theirs.connected_peers() == {ours.peer_id})
        assert await ask_echo(theirs, ours.peer_id, b"and back") == b"and back"


async def test_address_has_port_and_peer_id() -> None:
    async with a_host() as host:
        (address,) = host.addrs()
        assert address == f"/ip4/127.0.0.1/tcp/{tcp_port(host)}/p2p/{host.peer_id}"
        assert tcp_port(host) > 0


async def test_wildcard_is_replaced_by_dialable_addresses() -> None:
    async with (
        open_host(Identity.ephemeral(), ["/ip4/0.0.0.0/tcp/0"]) as host,
        a_host() as other,
    ):
        assert not any("0.0.0.0" in address for address in host.addrs())
        local = [address for address in host.addrs() if "/127.0.0.1/" in address]
        await other.connect(host.peer_id, local, PATIENCE)
        assert other.connected_peers() == {host.peer_id}


async def test_host_without_listening_address_can_dial() -> None:
    async with a_host() as host, open_host(Identity.ephemeral(), []) as dialer:
        assert dialer.addrs() == ()
        host.set_handler(ECHO, echo)
        await dialer.connect(host.peer_id, host.addrs(), PATIENCE)
        assert await ask_echo(dialer, host.peer_id, b"hi") == b"hi"


async def test_port_in_use_is_reported_and_other_ports_are_released() -> None:
    async with a_host() as host:
        port, free = tcp_port(host), await free_port()
        with pytest.raises(HostError) as caught:
            async with open_host(
                Identity.ephemeral(), [f"/ip4/127.0.0.1/tcp/{free}", f"/ip4/127.0.0.1/tcp/{port}"]
            ):
                raise AssertionError("two hosts on one port")
        assert str(caught.value) == (
            f"Port {port} on 127.0.0.1 is taken: listen on another (network.listen or --listen), "
            "or on 0 for any that is free."
        )
        async with open_host(Identity.ephemeral(), [f"/ip4/127.0.0.1/tcp/{free}"]) as second:
            assert tcp_port(second) == free


@pytest.mark.parametrize(
    ("listen", "expected_error"),
    [
        ("localhost:4001", "is not a multiaddress: write it like"),
        ("/ip4/127.0.0.1/udp/4001", "is not an IP address and a TCP port"),
        ("/ip4/127.0.0.1/tcp/0/ws", "is not an IP address and a TCP port"),
        ("/ip4/127.0.0.1/tcp/70000", "is not a multiaddress"),
        ("/ip4/192.0.2.1/tcp/4001", "Cannot listen on 192.0.2.1 port 4001"),
    ],
)
async def test_unusable_listening_address_is_reported(listen: str, expected_error: str) -> None:
    with pytest.raises(HostError, match=expected_error):
        async with open_host(Identity.ephemeral(), [listen]):
            raise AssertionError("listening there")


async def test_errors_in_the_block_are_not_wrapped() -> None:
    with pytest.raises(ZeroDivisionError):
        async with a_host():
            raise ZeroDivisionError


async def test_cancelling_closes_connections_and_port() -> None:
    async with a_host() as theirs:
        port = await free_port()

        async def run_until_cancelled() -> None:
            async with open_host(Identity.ephemeral(), [f"/ip4/127.0.0.1/tcp/{port}"]) as ours:
                await ours.connect(theirs.peer_id, theirs.addrs(), PATIENCE)
                await trio.sleep_forever()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_until_cancelled)
            await until(lambda: len(theirs.connected_peers()) == 1)
            nursery.cancel_scope.cancel()
        await until(lambda: not theirs.connected_peers())
        async with open_host(Identity.ephemeral(), [f"/ip4/127.0.0.1/tcp/{port}"]):
            pass


async def test_both_sides_are_notified_of_a_disconnection() -> None:
    events: list[tuple[str, str]] = []

    def record(what: str) -> Callable[[str], None]:
        return lambda peer: events.append((what, peer))

    def raises(peer: str) -> None:
        raise ZeroDivisionError("a bug in one callback must not cost the next one its call")

    async with a_host() as ours, a_host() as theirs:
        ours.on_disconnect(raises)
        ours.on_disconnect(record("ours -"))
        theirs.on_disconnect(record("theirs -"))
        await ours.connect(theirs.peer_id, theirs.addrs(), PATIENCE)
        await until(lambda: all(host._connection_listener._peers for host in (ours, theirs)))
        await ours.disconnect(theirs.peer_id)
        assert ours.connected_peers() == set()
        await until(lambda: len(events) == 2)
    assert set(events) == {("ours -", theirs.peer_id), ("theirs -", ours.peer_id)}


async def test_failed_dial_prints_nothing(capfd: pytest.CaptureFixture[str]) -> None:
    async with a_host() as ours:
        with pytest.raises(DialError):
            await ours.connect(
                Identity.ephemeral().peer_id, [f"/ip4/127.0.0.1/tcp/{await free_port()}"], PATIENCE
            )
    assert capfd.readouterr() == ("", "")


# Dialling


async def test_concurrent_connects_make_one_connection() -> None:
    async with a_host() as ours, a_host() as theirs:
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(ours.connect, theirs.peer_id, theirs.addrs(), PATIENCE)
        await ours.connect(theirs.peer_id, [], PATIENCE)
        assert len(ours.network.get_connections()) == 1


async def test_working_address_is_found_among_bad_ones() -> None:
    async with a_host() as ours, a_host() as theirs:
        dead = f"/ip4/127.0.0.1/tcp/{await free_port()}"
        nonsense = ["/ip4/127.0.0.1/udp/1", "no address", dead]
        await ours.connect(theirs.peer_id, [*nonsense, *theirs.addrs()], PATIENCE)
        assert ours.connected_peers() == {theirs.peer_id}


async def test_peer_can_be_dialled_again_after_a_failure() -> None:
    identity, port = Identity.ephemeral(), await free_port()
    address = f"/ip4/127.0.0.1/tcp/{port}"
    async with a_host() as ours:
        for _ in range(3):
            with pytest.raises(DialError, match="Connection refused"):
                await ours.connect(identity.peer_id, [address], PATIENCE)
        async with open_host(identity, [address]) as theirs:
            await ours.connect(theirs.peer_id, [address], PATIENCE)
            assert ours.connected_peers() == {theirs.peer_id}


async def test_another_peer_at_the_address_is_rejected() -> None:
    async with a_host() as ours, a_host() as impostor:
        expected = Identity.ephemeral().peer_id
        bare = impostor.addrs()[0].split("/p2p/")[0]
        with pytest.raises(
            DialError,
            match=f"{bare}/p2p/{expected}: the peer that answers there is {impostor.peer_id}",
        ):
            await ours.connect(expected, [bare], PATIENCE)
        with pytest.raises(DialError, match="is another peer's address"):
            await ours.connect(expected, impostor.addrs(), PATIENCE)
        assert ours.connected_peers() == set()


async def test_dialling_a_silent_address_times_out() -> None:
    async with a_host() as ours:
        (silent, *_) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        async with silent:
            port = silent.socket.getsockname()[1]
            with pytest.raises(DialError, match=r"did not answer within 0\.2 s"):
                await ours.connect(
                    Identity.ephemeral().peer_id, [f"/ip4/127.0.0.1/tcp/{port}"], timeout=0.2
                )


@pytest.mark.parametrize(
    "peer_id", ["", "nonsense", "QmYyQSo1c1Ym7orWxLYvCrM2EmxFTANf8wXmmE7DWjhx5N"]
)
async def test_only_ed25519_peer_ids_are_dialled(peer_id: str) -> None:
    async with a_host() as ours:
        with pytest.raises(DialError, match="is not the id of an Ed25519 peer"):
            await ours.connect(peer_id, LOOPBACK, PATIENCE)


async def test_connect_needs_an_address_of_another_peer() -> None:
    async with a_host() as ours:
        with pytest.raises(DialError, match="no address of"):
            await ours.connect(Identity.ephemeral().peer_id, [], PATIENCE)
        with pytest.raises(DialError, match="is this peer itself"):
            await ours.connect(ours.peer_id, ours.addrs(), PATIENCE)


async def test_simultaneous_dials_of_two_peers() -> None:
    async with a_host() as one, a_host() as other:
        one.set_handler(ECHO, echo)
        other.set_handler(ECHO, echo)
        disconnected: list[str] = []
        one.on_disconnect(disconnected.append)
        other.on_disconnect(disconnected.append)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(one.connect, other.peer_id, other.addrs(), PATIENCE)
            nursery.start_soon(other.connect, one.peer_id, one.addrs(), PATIENCE)
        assert one.connected_peers() == {other.peer_id}
        assert other.connected_peers() == {one.peer_id}
        assert await ask_echo(one, other.peer_id, b"a") == b"a"
        assert await ask_echo(other, one.peer_id, b"b") == b"b"
        await one.disconnect(other.peer_id)
        await until(lambda: not other.connected_peers())
        await until(lambda: sorted(disconnected) == sorted([one.peer_id, other.peer_id]))
        assert one.network.get_connections() == other.network.get_connections() == []


async def test_opening_a_stream_does_not_dial() -> None:
    async with a_host() as ours, a_host() as theirs:
        ours.network.peerstore.add_addrs(
            ID.from_base58(theirs.peer_id), list(theirs.libp2p.get_addrs()), 60
        )
        with pytest.raises(StreamBroken, match="not connected to"):
            await ours.open_stream(theirs.peer_id, ECHO, PATIENCE)
        assert theirs.connected_peers() == set()


async def test_unsupported_protocol_is_reported() -> None:
    async with a_pair() as (ours, theirs):
        with pytest.raises(StreamBroken, match="does not speak /flt/other/1"):
            await ours.open_stream(theirs.peer_id, "/flt/other/1", PATIENCE)
        theirs.remove_handler(ECHO)
        with pytest.raises(StreamBroken, match=f"does not speak {ECHO}"):
            await ours.open_stream(theirs.peer_id, ECHO, PATIENCE)


async def open_and_read(ours: Host, theirs: Host) -> None:
    stream = await ours.open_stream(theirs.peer_id, ECHO, PATIENCE)
    await stream.read_exactly(1, PATIENCE)


async def test_a_handler_may_be_removed_during_a_negotiation(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    write = BoundedCommunicator.write
    async with a_pair() as (ours, theirs):

        async def remove_and_write(self: BoundedCommunicator, message: str) -> None:
            if message == ECHO:  # the confirmation; the request is sent with the greeting
                theirs.remove_handler(ECHO)
            await write(self, message)

        monkeypatch.setattr(BoundedCommunicator, "write", remove_and_write)
        with pytest.raises(StreamBroken):
            await open_and_read(ours, theirs)
    assert "handler of a stream" not in caplog.text


# Lost connections


KILLED = f"""
import trio
from tests.overlay.hosts import ECHO, a_host, echo
async def main():
    async with a_host() as host:
        host.set_handler({ECHO!r}, echo)
        print(host.peer_id, *host.addrs(), flush=True)
        await trio.sleep_forever()
trio.run(main)
"""


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize("fault", ["killed", "frozen"])
async def test_killed_and_frozen_peers(fault: str) -> None:
    command = [sys.executable, "-c", KILLED]
    process = subprocess.Popen(command, stdout=subprocess.PIPE)
    try:
        async with a_host() as ours:
            assert process.stdout is not None
            line = await trio.to_thread.run_sync(process.stdout.readline)
            peer_id, *addrs = line.decode().split()
            disconnected: list[str] = []
            ours.on_disconnect(disconnected.append)
            await ours.connect(peer_id, addrs, PATIENCE)
            stream = await ours.open_stream(peer_id, ECHO, PATIENCE)
            assert await ask_echo(ours, peer_id, b"alive") == b"alive"
            if fault == "killed":
                process.kill()
                with pytest.raises(StreamBroken, match=r"the connection to .* is closed"):
                    await stream.read_exactly(1, PATIENCE)
                await until(lambda: disconnected == [peer_id])
            else:
                process.send_signal(signal.SIGSTOP)
                with pytest.raises(StreamBroken, match=r"read too little within 0\.3 s"):
                    await stream.write(bytes(32 << 20), 0.3)
                with trio.fail_after(4):  # disconnecting does not wait for it either
                    await ours.disconnect(peer_id)
                assert ours.connected_peers() == set()
    finally:
        process.kill()
        process.wait()
        if process.stdout is not None:
            process.stdout.close()


async def test_streams_break_on_both_sides_with_their_connection() -> None:
    ends: list[str] = []

    async def waits(stream: Stream) -> None:
        try:
            await stream.read_exactly(1, PATIENCE)
        except EndOfStream:
            ends.append("end")
        except StreamBroken:
            ends.append("broken")

    async with a_pair() as (ours, theirs):
        theirs.set_handler("/flt/test/wait/1", waits)
        stream = await ours.open_stream(theirs.peer_id, "/flt/test/wait/1", PATIENCE)
        await ours.disconnect(theirs.peer_id)
        with pytest.raises(StreamBroken):
            await stream.read_exactly(1, PATIENCE)
        with pytest.raises(StreamBroken):
            await stream.write(b"x", PATIENCE)
        await until(lambda: ends == ["broken"])


@pytest.mark.first_level
@pytest.mark.thorough
async def test_number_of_successive_connections_is_not_limited() -> None:
    dialers, rounds = 20, 16
    async with a_host(GENEROUS) as host:
        visits = 0

        async def connect_and_disconnect() -> None:
            nonlocal visits
            async with a_host() as visitor:
                for _ in range(rounds):
                    await visitor.connect(host.peer_id, host.addrs(), PATIENCE)
                    visits += 1
                    await visitor.disconnect(host.peer_id)

        async with trio.open_nursery() as nursery:
            for _ in range(dialers):
                nursery.start_soon(connect_and_disconnect)
        await until(lambda: not host.connected_peers())
        assert visits == dialers * rounds
        assert host.network._inbound_by_ip == {}
        assert host.network._handshaking == 0
        assert host.network._inbound_limiter.borrowed_tokens == 0
        assert len(host.network.peerstore.peer_ids()) == 1


# Limits


async def test_connections_above_the_limit_are_refused() -> None:
    async with a_host(HostLimits(connections=2)) as host:
        host.set_handler(ECHO, echo)
        async with a_host() as first, a_host() as second, a_host() as third:
            await first.connect(host.peer_id, host.addrs(), PATIENCE)
            await second.connect(host.peer_id, host.addrs(), PATIENCE)
            with pytest.raises(DialError, match="closes the connection: it is no libp2p peer"):
                await third.connect(host.peer_id, host.addrs(), PATIENCE)
            with pytest.raises(DialError, match="there are 2 connections already"):
                await host.connect(third.peer_id, third.addrs(), PATIENCE)
            assert await ask_echo(first, host.peer_id, b"1") == b"1"
            await second.disconnect(host.peer_id)
            await until(lambda: not host.network.is_full())
            await third.connect(host.peer_id, host.addrs(), PATIENCE)


async def test_connections_from_one_address_are_limited() -> None:
    async with a_host(HostLimits(connections_per_ip=1)) as host, a_host() as one, a_host() as two:
        await one.connect(host.peer_id, host.addrs(), PATIENCE)
        with pytest.raises(DialError):
            await two.connect(host.peer_id, host.addrs(), PATIENCE)


async def test_connection_rate_of_one_address_is_limited() -> None:
    limits = HostLimits(accepts_per_second=0.001, accept_burst=2)
    async with a_host(limits) as host, a_host() as visitor:
        for _ in range(2):
            await visitor.connect(host.peer_id, host.addrs(), PATIENCE)
            await visitor.disconnect(host.peer_id)
        with pytest.raises(DialError):
            await visitor.connect(host.peer_id, host.addrs(), PATIENCE)


async def test_oldest_connection_is_closed_if_a_peer_has_too_many() -> None:
    identity = Identity.ephemeral()
    async with a_host(HostLimits(connections_per_peer=2)) as host:
        host.set_handler(ECHO, echo)
        async with (
            open_host(identity, LOOPBACK) as one,
            open_host(identity, LOOPBACK) as two,
            open_host(identity, LOOPBACK) as three,
        ):
            for same_peer in (one, two, three):
                await same_peer.connect(host.peer_id, host.addrs(), PATIENCE)
                await until(lambda: host.connected_peers() == {identity.peer_id})
            await until(lambda: one.connected_peers() == set())
            assert await ask_echo(three, host.peer_id, b"newest") == b"newest"
            await until(lambda: len(host.network.get_connections()) == 2)


async def test_libp2p_opens_its_streams_on_the_newest_of_equal_connections() -> None:
    older, newer = sorted((Mock(get_streams=tuple), Mock(get_streams=tuple)), key=id, reverse=True)
    async with a_host() as host:
        assert host.network._select_connection([older, newer], host.network.self_id) is newer


async def test_identify_is_answered_but_not_requested() -> None:
    async with a_host() as host, a_host() as visitor:
        requests: list[str] = []

        async def identify(stream: Stream) -> None:
            requests.append(stream.remote)

        host.set_handler(ECHO, echo)
        await visitor.connect(host.peer_id, host.addrs(), PATIENCE)
        answer = await visitor.open_stream(host.peer_id, IDENTIFY, PATIENCE)
        assert await answer.read_exactly(10, PATIENCE)
        host.set_handler(IDENTIFY, identify)
        visitor.set_handler(IDENTIFY, identify)
        await visitor.disconnect(host.peer_id)
        await until(lambda: not host.connected_peers())
        await visitor.connect(host.peer_id, host.addrs(), PATIENCE)
        # Replies on a connection come in the order of the requests, so identify would have come by
        # now.
        for _ in range(5):
            await ask_echo(visitor, host.peer_id, b"x")
        assert requests == []


async def test_identify_names_this_library_and_its_version() -> None:
    async with a_pair() as (ours, theirs):
        stream = await ours.open_stream(theirs.peer_id, IDENTIFY, PATIENCE)
        answer = bytearray()
        with pytest.raises(EndOfStream):
            while True:
                answer += await stream.read_exactly(1, PATIENCE)
        listening = [Multiaddr(address).decapsulate_code(P_P2P) for address in theirs.addrs()]
    message = parse_identify_response(bytes(answer))
    assert message.agent_version == f"p2pfl_torrent/{__version__}"
    assert IDENTIFY in message.protocols
    assert [Multiaddr(raw) for raw in message.listen_addrs] == listening
    assert str(Multiaddr(message.observed_addr)).startswith("/ip4/127.0.0.1/tcp/")


async def test_streams_above_the_limit_are_reset() -> None:
    limits = HostLimits(streams_per_peer=4, stream_burst=10**6, stream_opens_per_second=1e6)
    async with a_host(limits) as host, a_host() as visitor:
        host.set_handler(ECHO, echo)
        await visitor.connect(host.peer_id, host.addrs(), PATIENCE)
        await until(lambda: host.connected_peers() == {visitor.peer_id})
        streams: list[Stream] = []
        with pytest.raises(StreamBroken, match="broke off the stream"):
            for _ in range(5):
                streams.append(await visitor.open_stream(host.peer_id, ECHO, PATIENCE))
        assert len(streams) == 4
        for stream in streams:
            await stream.reset()

        async def served() -> bool:
            try:
                return await ask_echo(visitor, host.peer_id, b"again") == b"again"
            except StreamBroken:
                return False

        with trio.fail_after(PATIENCE):
            while not await served():
                pass


async def test_streams_opened_too_fast_are_reset() -> None:
    limits = HostLimits(stream_burst=5, stream_opens_per_second=0.001)
    async with a_host(limits) as host, a_host() as visitor:
        host.set_handler(ECHO, echo)
        await visitor.connect(host.peer_id, host.addrs(), PATIENCE)
        with pytest.raises(StreamBroken, match="broke off the stream"):
            for _ in range(6):
                await ask_echo(visitor, host.peer_id, b"x")


async def test_stream_starts_a_single_task() -> None:
    class Started(trio.abc.Instrument):
        def __init__(self) -> None:
            self.names: list[str] = []

        def task_spawned(self, task: trio.lowlevel.Task) -> None:
            self.names.append(task.name)

    async with a_pair() as (ours, theirs):
        assert await ask_echo(ours, theirs.peer_id, b"before") == b"before"
        trio.lowlevel.add_instrument(started := Started())
        stream = await ours.open_stream(theirs.peer_id, ECHO, PATIENCE)
        await stream.reset()
        trio.lowlevel.remove_instrument(started)
        assert len(started.names) == 1, started.names
