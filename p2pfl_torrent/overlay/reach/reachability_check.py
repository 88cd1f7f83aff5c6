"""Finds out whether other peers can dial this one, with the help of the nodes that it knows."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Literal

import trio

from p2pfl_torrent.overlay.addresses import (
    endpoint_of,
    is_in_subnet,
    is_loopback,
    local_interfaces,
    tcp_address,
)
from p2pfl_torrent.overlay.connection.dialing import DialError
from p2pfl_torrent.overlay.connection_path import ConnectionPath, Endpoint
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.reach.autonat import AutonatClient
from p2pfl_torrent.overlay.reach.observed_address import request_observation

NUM_TESTERS = 3  # nodes that are asked in turn until one gives an answer
IPV4_TIMEOUT = 2.0  # seconds to reach by IPv4 a node that is connected by IPv6

PATIENCE = 0.5
PATIENCE_FACTOR = 4.0
"""A test that succeeds takes less than PATIENCE seconds plus this many times as long as identify.
One that fails takes several seconds, so by then a relay is used until the answer comes."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """Whether this peer can be dialled.

    Attributes:
        status: "open", "hidden", "unknown" if no node could tell, or "untested" if there was no
            need or no node to ask.
        address: where an open peer was reached.
    """

    status: Literal["untested", "open", "hidden", "unknown"]
    address: str = ""

    @property
    def needs_relay(self) -> bool:
        """Whether other peers should be able to come through a relay."""
        return self.status in ("hidden", "unknown")


class ReachabilityCheck:
    """Tests a host over IPv4, since a peer that is open only over IPv6 needs a relay as well.

    Args:
        nodes: the peers that may be asked, with their addresses. Only connected ones are.

    Attributes:
        mapped_port: a router's port that leads to this peer, if there is one. It is tested instead
            of the listening port.
    """

    def __init__(self, host: Host, nodes: Mapping[str, Sequence[str]]) -> None:
        self.mapped_port: int | None = None
        self._host = host
        self._nodes = nodes
        self._autonat = AutonatClient(host)

    async def run(self, on_delay: Callable[[Verdict], None]) -> Verdict | None:
        """Return the verdict; None if no node is connected.

        Args:
            on_delay: called with a guess if an answer takes so long that it is probably a no.
        """
        if not self._host.addrs():
            return Verdict("hidden")
        paths = {
            node: path
            for node in self._nodes
            if (path := self._host.path_to(node)) and not path.relay
        }
        if not paths:
            return None
        remote = [node for node, path in paths.items() if not self._is_local(path)]
        if not remote:
            return Verdict("untested")
        if all(map(is_loopback, self._host.addrs())):
            return Verdict("hidden")
        verdict = Verdict("unknown")
        for node in [node for node in remote if paths[node].local][:NUM_TESTERS]:
            verdict, is_certain = await self._ask(node, paths[node], on_delay)
            if is_certain:
                break
        return verdict

    async def is_dialled_back(self, peer: str) -> bool:
        """Ask a connected peer to dial this host at the IP address of their connection."""
        path = self._host.path_to(peer)
        for endpoint in self._listening():
            if path and path.local and path.local[0] == endpoint[0]:
                address = tcp_address(endpoint)
                return bool(await self._autonat.can_be_dialled(self._host, peer, address))
        return False

    def _listening(self) -> list[Endpoint]:
        return [endpoint for one in self._host.addrs() if (endpoint := endpoint_of(one))]

    def _is_local(self, path: ConnectionPath) -> bool:
        """Whether a node is on this machine, or in a subnet in which this peer listens."""
        if path.remote is None:
            return False
        ip = ip_address(path.remote[0])
        listening = {ip for ip, _ in self._listening()}
        return ip.is_loopback or is_in_subnet(
            ip, (one for one in local_interfaces() if str(one.ip) in listening)
        )

    async def _ask(
        self, node: str, path: ConnectionPath, on_delay: Callable[[Verdict], None]
    ) -> tuple[Verdict, bool]:
        """Return the verdict of one node, and whether it has really tried to dial."""
        if path.remote is not None and ":" not in path.remote[0]:
            return await self._test(self._host, node, on_delay)
        if not self._ipv4_ports():
            return Verdict("unknown"), False
        known = (*self._nodes[node], *(await request_observation(self._host, node)).addrs)
        by_ipv4 = [
            address.replace("/dns/", "/dns4/")
            for address in known
            if address.startswith(("/ip4/", "/dns4/", "/dns/")) and not is_loopback(address)
        ]
        async with open_host(Identity.ephemeral(), [], traffic=self._host.traffic) as asker:
            try:
                await asker.connect(node, by_ipv4, IPV4_TIMEOUT)
            except DialError:
                return Verdict("unknown"), False
            return await self._test(asker, node, on_delay)

    def _ipv4_ports(self) -> list[int]:
        return [
            port for ip, port in self._listening() if ":" not in ip and not ip.startswith("127.")
        ]

    async def _test(
        self, asker: Host, node: str, on_delay: Callable[[Verdict], None]
    ) -> tuple[Verdict, bool]:
        began = trio.current_time()
        observed = (await request_observation(asker, node)).observed
        ports = self._ipv4_ports()
        if observed is None or not ports:
            return Verdict("unknown"), False
        is_behind_nat = all(ip != observed[0] for ip, _ in self._listening())
        guess = Verdict("hidden" if is_behind_nat else "unknown")
        address = tcp_address((observed[0], self.mapped_port or ports[0]))

        async def guess_after(seconds: float) -> None:
            await trio.sleep(seconds)
            on_delay(guess)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                guess_after, PATIENCE + PATIENCE_FACTOR * (trio.current_time() - began)
            )
            is_open = await self._autonat.can_be_dialled(asker, node, address)
            nursery.cancel_scope.cancel()
        if is_open is None:
            return guess, False
        return (Verdict("open", address) if is_open else Verdict("hidden")), True
