"""Finds peers on the local network by multicast DNS, with the records of libp2p's specification."""

from __future__ import annotations

import hashlib
import os
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager

import trio
from zeroconf import (
    DNSPointer,
    DNSQuestionType,
    DNSText,
    ServiceBrowser,
    ServiceInfo,
    Zeroconf,
    current_time_millis,
)
from zeroconf import Error as ZeroconfError

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.overlay.addresses import (
    Interface,
    endpoint_of,
    ip_of,
    is_in_subnet,
    local_interfaces,
    tcp_address,
)
from p2pfl_torrent.overlay.connection.listening import HostError
from p2pfl_torrent.overlay.identity import is_peer_id

MAX_LAN_PEERS = 64
"""Announcements that are read, the newest first. One member is enough to find all others."""

MAX_LAN_ADDRESSES = 8
"""Addresses that are read from one announcement, and that are announced."""

KEY = b"dnsaddr="


def service_name(swarm_name: str) -> str:
    """Return the service under which a swarm's peers announce themselves.

    It differs from libp2p's ``_p2p._udp``, so that other programs do not dial them.
    """
    return f"_p2p-{hashlib.sha256(swarm_name.encode()).hexdigest()[:10]}._udp.local."


def encode_announcement(addresses: Sequence[str]) -> bytes:
    """Return the data of the TXT record for a peer's addresses."""
    strings = [KEY + address.encode() for address in addresses[:MAX_LAN_ADDRESSES]]
    return b"".join(bytes([len(string)]) + string for string in strings)


def decode_announcement(
    data: bytes, interfaces: Collection[Interface]
) -> tuple[PeerId, tuple[str, ...]] | None:
    """Return the peer in a TXT record, with its addresses in the subnets of these interfaces.

    Anybody can send such a record. Ignoring all other addresses keeps it from directing this peer
    to the internet, or to its own loopback. Returns None if no address is left.
    """
    peer, addresses = "", []
    for string in list(_strings(data))[:MAX_LAN_ADDRESSES]:
        address = string.removeprefix(KEY).decode(errors="replace")
        ip, named = ip_of(address), address.partition("/p2p/")[2]
        is_local = ip is not None and not ip.is_loopback and is_in_subnet(ip, interfaces)
        endpoint = endpoint_of(address) if string.startswith(KEY) and is_local else None
        if endpoint and is_peer_id(named) and peer in ("", named):
            peer = named
            addresses.append(f"{tcp_address(endpoint)}/p2p/{peer}")
    return (PeerId(peer), tuple(addresses)) if addresses else None


def _strings(data: bytes) -> Iterator[bytes]:
    start = 0
    while start < len(data):
        end = start + 1 + data[start]
        yield data[start + 1 : end]
        start = end


class LanDiscovery:
    """The peers that announce a swarm's name. Created by :func:`open_lan_discovery`."""

    def __init__(
        self, zeroconf: Zeroconf, service: str, peer_id: str, interfaces: Collection[Interface]
    ) -> None:
        self._cache = zeroconf.cache
        self._service = service
        self._peer_id = peer_id
        self._interfaces = interfaces

    def peers(self) -> dict[PeerId, tuple[str, ...]]:
        """Return the other peers whose announcements are valid now, with their addresses."""
        now = current_time_millis()
        pointers = [
            record
            for record in self._cache.entries_with_name(self._service)
            if isinstance(record, DNSPointer) and not record.is_expired(now)
        ]
        pointers.sort(key=lambda record: record.created, reverse=True)
        found: dict[PeerId, tuple[str, ...]] = {}
        for pointer in pointers[:MAX_LAN_PEERS]:
            records = self._cache.entries_with_name(pointer.alias)
            data = next((one.text for one in records if isinstance(one, DNSText)), b"")
            announced = decode_announcement(data, self._interfaces)
            if announced is not None and announced[0] != self._peer_id:
                found.setdefault(*announced)
        return found


@asynccontextmanager
async def open_lan_discovery(
    swarm_name: str, peer_id: str, addrs: Sequence[str]
) -> AsyncIterator[LanDiscovery]:
    """Announce a peer, and look for others, on the IPv4 networks in which it has an address.

    Raises:
        HostError: it has no such address, or multicast DNS cannot be used.
    """
    ips = {ip_of(address) for address in addrs}
    interfaces = [
        one
        for one in local_interfaces()
        if one.ip in ips and one.version == 4 and not one.is_loopback
    ]
    if not interfaces:
        raise HostError(
            "network.lan: this peer listens on no IPv4 network. Connect this machine to one, and "
            "list /ip4/0.0.0.0/tcp/0 in network.listen."
        )
    own = [one for one in addrs if any(ip_of(one) == each.ip for each in interfaces)]
    service = service_name(swarm_name)
    with ExitStack() as running:
        try:
            zeroconf = await trio.to_thread.run_sync(_start, service, own, running)
        except (OSError, ZeroconfError) as error:
            raise HostError(
                f"network.lan: multicast DNS cannot be used ({error!r}). Give the address of "
                "another peer in network.bootstrap instead."
            ) from error
        try:
            yield LanDiscovery(zeroconf, service, peer_id, interfaces)
        finally:
            with trio.CancelScope(shield=True):  # takes a moment, to withdraw the announcement
                await trio.to_thread.run_sync(running.close)


def _start(service: str, addresses: Sequence[str], running: ExitStack) -> Zeroconf:
    """Start the threads that announce and browse. Closing ``running`` stops them."""
    endpoints = [endpoint for address in addresses if (endpoint := endpoint_of(address))]
    ips = list(dict.fromkeys(ip for ip, _ in endpoints))
    name = os.urandom(16).hex()  # random, as the specification says
    announcement = ServiceInfo(
        service,
        f"{name}.{service}",
        port=endpoints[0][1],
        properties=encode_announcement(addresses),
        server=f"{name}.local.",
        parsed_addresses=ips,
    )
    zeroconf = running.enter_context(Zeroconf(interfaces=ips))
    # The browser fills the cache. It asks for answers by multicast, since one by unicast would
    # reach only one of several peers on a machine.
    browser = ServiceBrowser(
        zeroconf, service, [lambda **_: None], question_type=DNSQuestionType.QM
    )
    running.callback(browser.cancel)
    zeroconf.register_service(announcement, cooperating_responders=True)  # a random name is unique
    return zeroconf
