"""A relay and peers that accept no connections, on the loopback interface."""

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass

import trio
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb import circuit_pb2 as pb

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.libp2p_messages import read_message, write_message
from p2pfl_torrent.overlay.reach.circuits import request_from_relay
from p2pfl_torrent.overlay.reach.nat_traversal import NatTraversal, open_nat_traversal
from p2pfl_torrent.overlay.reach.relay_server import STOP, RelayLimits, RelayServer, serve_relay
from p2pfl_torrent.overlay.stream import Stream
from tests.overlay.hosts import ECHO, PATIENCE, a_host, echo, until

RESERVE = pb.HopMessage(type=pb.HopMessage.RESERVE)


@dataclass
class Relay:
    """A running relay. ``members`` may have circuits with each other."""

    host: Host
    server: RelayServer
    members: set[str]
    stack: AsyncExitStack

    async def client(self, *, is_member: bool = True) -> Host:
        """Return a new host that is connected to the relay, and lives as long as it."""
        host = await self.stack.enter_async_context(open_host(Identity.ephemeral(), []))
        await host.connect(self.host.peer_id, self.host.addrs(), PATIENCE)
        if is_member:
            self.members.add(host.peer_id)
        return host

    async def target(self) -> tuple[Host, trio.MemoryReceiveChannel[Stream]]:
        """Return a member with a reservation, and the bare streams of the circuits to it."""
        host = await self.client()
        send, receive = trio.open_memory_channel[Stream](256)

        async def accept(stream: Stream) -> None:
            await read_message(stream, pb.StopMessage)
            await write_message(stream, pb.StopMessage(type=pb.StopMessage.STATUS, status=pb.OK))
            await send.send(stream)
            await trio.sleep_forever()

        host.set_handler(STOP, accept)
        await self.reserve(host)
        return host, receive

    async def reserve(self, host: Host) -> None:
        await request_from_relay(host, self.host.peer_id, RESERVE)

    async def circuit(self, source: Host, target: Host) -> Stream:
        """Request a circuit, and return its bare stream."""
        peer = pb.PeerId(id=ID.from_base58(target.peer_id).to_bytes())
        request = pb.HopMessage(type=pb.HopMessage.CONNECT, peer=peer)
        return (await request_from_relay(source, self.host.peer_id, request))[0]


@asynccontextmanager
async def a_relay(limits: RelayLimits | None = None) -> AsyncIterator[Relay]:
    members: set[str] = set()
    async with a_host() as host, AsyncExitStack() as stack:
        server = serve_relay(host, lambda *peers: members.issuperset(peers), limits)
        yield Relay(host, server, members, stack)


@asynccontextmanager
async def a_hidden_peer(
    *relays: Relay, listen: Sequence[str] = ()
) -> AsyncIterator[tuple[Host, NatTraversal]]:
    """A member that answers ``ask_echo``. Unless it listens, it has reserved at the relays."""
    nodes = {PeerId(relay.host.peer_id): relay.host.addrs() for relay in relays}
    async with (
        open_host(Identity.ephemeral(), listen) as host,
        open_nat_traversal(host, nodes) as traversal,
    ):
        host.set_handler(ECHO, echo)
        for relay in relays:
            relay.members.add(host.peer_id)
        await traversal.wait_for_first_result()
        await until(lambda: bool(listen) or len(traversal.relays) == min(2, len(relays)))
        yield host, traversal
