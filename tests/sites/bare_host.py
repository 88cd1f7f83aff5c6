"""A host without a swarm, for a host of the laboratory: ``python -m tests.sites.bare_host``.

Each line of its input is a JSON list: a method of ``BareHost``, and its arguments. It prints each
result as JSON.
"""

import json
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack

import trio

from p2pfl_torrent.overlay.addresses import group_by_peer
from p2pfl_torrent.overlay.connection import tcp_transport
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.libp2p_messages import MESSAGE_TIMEOUT
from p2pfl_torrent.overlay.reach import circuits, hole_punching
from p2pfl_torrent.overlay.reach.autonat import serve_autonat
from p2pfl_torrent.overlay.reach.nat_traversal import NatTraversal, open_nat_traversal
from p2pfl_torrent.overlay.reach.relay_server import serve_relay
from p2pfl_torrent.peer.node.swarm_discovery import parse_bootstrap
from tests.overlay.hosts import ECHO, ask_echo, echo

PATIENCE = 60.0
DATA = bytes(range(256)) * 1024


class BareHost:
    host: Host
    traversal: NatTraversal

    def __init__(self, resources: AsyncExitStack) -> None:
        self._resources = resources

    async def listen(self, *addresses: str) -> str:
        """Open the host, and return its id."""
        opening = open_host(Identity.ephemeral(), addresses)
        self.host = await self._resources.enter_async_context(opening)
        self.host.set_handler(ECHO, echo)
        return self.host.peer_id

    async def relay(self) -> None:
        """Test others and relay for them, as a bootstrap node does."""
        serve_autonat(self.host)
        serve_relay(self.host, lambda *peers: True)

    async def use_node(self, address: str) -> None:
        """Connect to a bootstrap node, and let it test this host."""
        nodes = group_by_peer(parse_bootstrap([address]))
        opening = open_nat_traversal(self.host, nodes)
        self.traversal = await self._resources.enter_async_context(opening)
        await self.host.connect(*next(iter(nodes.items())), PATIENCE)
        await self.traversal.wait_for_first_result()

    async def addrs(self, is_open: bool) -> tuple[str, ...]:
        """Return the addresses to announce, once this host is found open or has a relay."""
        traversal = self.traversal
        await until(lambda: traversal.status == "open" if is_open else traversal.relays)
        return traversal.addrs

    async def connect(self, peer: str, addrs: list[str]) -> bool:
        """Connect to a peer, and return whether a circuit was opened for that."""
        before = self.traversal.circuits.bytes.down
        await self.host.connect(peer, addrs, PATIENCE)
        return self.traversal.circuits.bytes.down > before

    async def can_dial(self, peer: str, addrs: list[str]) -> bool:
        """Return whether a peer answers at its addresses."""
        await self.host.connect(peer, addrs, PATIENCE)
        return peer in self.host.connected_peers()

    async def is_direct(self, peer: str) -> bool:
        """Return whether data bypasses relays, once punching has succeeded or was given up here."""
        puncher = self.traversal._puncher
        await until(
            lambda: (
                puncher._is_direct(peer)
                or (puncher._attempts[peer] and peer not in puncher._upgrading)
            )
        )
        before = self.traversal.circuits.bytes.down
        assert await ask_echo(self.host, peer, DATA) == DATA
        return self.traversal.circuits.bytes.down - before < len(DATA)

    async def probe_every(self, seconds: int) -> None:
        """Keep connections alive at a shorter interval. Linux waits for the longer of these two."""
        tcp_transport.KEEPALIVE_IDLE = tcp_transport.KEEPALIVE_INTERVAL = seconds

    async def punch_once(self) -> None:
        """Give up hole punching after the first attempt."""
        hole_punching.MAX_ATTEMPTS = 1

    async def survives_silence(self, peer: str, addrs: list[str], seconds: float) -> bool:
        """Return whether a new connection still works after some seconds without traffic."""
        await self.host.connect(peer, addrs, PATIENCE)
        await trio.sleep(seconds)
        return await ask_echo(self.host, peer, DATA) == DATA


async def until(condition: Callable[[], object]) -> None:
    with trio.fail_after(PATIENCE):
        while not condition():  # noqa: ASYNC110 - these conditions have no event
            await trio.sleep(0.05)


def widen_timers() -> None:
    """Keep a busy machine from ending a circuit or an attempt before a test has checked it.

    ``tests/overlay/reach/test_relay_timers.py`` runs the real timers on virtual time.
    """
    circuits.UNUSED_TIMEOUT = circuits.RELAY_SILENCE = circuits.MAX_RELAY_SILENCE = PATIENCE
    hole_punching.OBSERVE_TIMEOUT = MESSAGE_TIMEOUT / 2  # the other side waits for the offer


async def main() -> None:
    widen_timers()
    async with AsyncExitStack() as resources:
        bare = BareHost(resources)
        while line := await trio.to_thread.run_sync(sys.stdin.readline):
            method, *arguments = json.loads(line)
            print(json.dumps(await getattr(bare, method)(*arguments)))


if __name__ == "__main__":
    trio.run(main)
