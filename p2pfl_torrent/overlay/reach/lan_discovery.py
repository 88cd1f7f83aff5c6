"""Finds peers on the local network by multicast DNS, with the records of libp2p's specification."""

import hashlib
import os
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress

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

POLL_INTERVAL = 2.0  # seconds between two looks at this machine's addresses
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
    """Announces a peer, and finds others. Created by :func:`open_lan_discovery`."""

    def __init__(self, service: str, peer_id: str, addrs: Callable[[], Sequence[str]]) -> None:
        self._service = service
        self._peer_id = peer_id
        self._addrs = addrs
        self._interfaces: Collection[Interface] = ()
        self._zeroconf: Zeroconf | None = None  # None without a network
        self._running = ExitStack()

    async def start(self) -> None:
        """Announce and browse on the IPv4 networks in which the peer has an address now.

        Raises:
            HostError: it has no such address, or multicast DNS cannot be used.
        """
        addrs = self._addrs()
        ips = {ip_of(address) for address in addrs}
        self._interfaces = [
            one
            for one in local_interfaces()
            if one.ip in ips and one.version == 4 and not one.is_loopback
        ]
        if not self._interfaces:
            raise HostError(
                "network.lan: this peer listens on no IPv4 network. Connect this machine to one, "
                "and list /ip4/0.0.0.0/tcp/0 in network.listen."
            )
        own = [one for one in addrs if any(ip_of(one) == each.ip for each in self._interfaces)]
        try:
            self._zeroconf = await trio.to_thread.run_sync(
                _start, self._service, own, self._running
            )
        except (OSError, ZeroconfError) as error:
            raise HostError(
                f"network.lan: multicast DNS cannot be used ({error!r}). Give the address of "
                "another peer in network.bootstrap instead."
            ) from error

    async def stop(self) -> None:
        """Withdraw the announcement, which takes a moment, and forget the other peers."""
        self._zeroconf = None
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(self._running.close)

    async def follow_interfaces(self, known: frozenset[Interface]) -> None:
        """Begin anew whenever this machine's IPv4 addresses have changed, until cancelled."""
        while True:
            await trio.sleep(POLL_INTERVAL)
            current = _ipv4_interfaces()
            if current != known or self._zeroconf is None:
                known = current
                await self.stop()
                with suppress(HostError):  # the next network may be yet to come
                    await self.start()

    def peers(self) -> dict[PeerId, tuple[str, ...]]:
        """Return the other peers whose announcements are valid now, with their addresses."""
        if self._zeroconf is None:
            return {}
        cache = self._zeroconf.cache
        now = current_time_millis()
        pointers = [
            record
            for record in cache.entries_with_name(self._service)
            if isinstance(record, DNSPointer) and not record.is_expired(now)
        ]
        pointers.sort(key=lambda record: record.created, reverse=True)
        found: dict[PeerId, tuple[str, ...]] = {}
        for pointer in pointers[:MAX_LAN_PEERS]:
            records = cache.entries_with_name(pointer.alias)
            data = next((one.text for one in records if isinstance(one, DNSText)), b"")
            announced = decode_announcement(data, self._interfaces)
            if announced is not None and announced[0] != self._peer_id:
                found.setdefault(*announced)
        return found


@asynccontextmanager
async def open_lan_discovery(
    swarm_name: str, peer_id: str, addrs: Callable[[], Sequence[str]]
) -> AsyncIterator[LanDiscovery]:
    """Announce a peer, and look for others, on the IPv4 networks in which it has an address.

    Args:
        addrs: returns the peer's current addresses.

    Raises:
        HostError: it has no such address at first, or multicast DNS cannot be used.
    """
    discovery = LanDiscovery(service_name(swarm_name), peer_id, addrs)
    interfaces = _ipv4_interfaces()
    failure: BaseException | None = None
    try:
        await discovery.start()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(discovery.follow_interfaces, interfaces)
            try:
                yield discovery
            except BaseException as error:  # noqa: BLE001 - raised again below
                failure = error
            nursery.cancel_scope.cancel()
    finally:
        await discovery.stop()
    if failure is not None:  # raised here, since a nursery would wrap it in an exception group
        raise failure


def _ipv4_interfaces() -> frozenset[Interface]:
    return frozenset(one for one in local_interfaces() if one.version == 4)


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
