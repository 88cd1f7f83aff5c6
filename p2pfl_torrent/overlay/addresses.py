"""Reads and orders the addresses of peers (docs/specs/reachability.md)."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv6Address,
    IPv6Interface,
    ip_address,
    ip_interface,
)
from itertools import chain
from socket import AF_INET, AF_INET6
from typing import Any

import psutil

from p2pfl_torrent.core.peers import CIRCUIT, PeerId
from p2pfl_torrent.overlay.connection_path import Endpoint

IpAddress = IPv4Address | IPv6Address
Interface = IPv4Interface | IPv6Interface

_entries: list[Any] = []  # the addresses that psutil has listed last


def group_by_peer(addresses: Iterable[tuple[PeerId, str]]) -> dict[PeerId, tuple[str, ...]]:
    """Collect the addresses of each peer, in their order and without duplicates."""
    groups: dict[PeerId, dict[str, None]] = {}
    for peer, address in addresses:
        groups.setdefault(peer, {})[address] = None
    return {peer: tuple(group) for peer, group in groups.items()}


def with_peer_id(addresses: Iterable[str], peer: str) -> tuple[str, ...]:
    """Append a peer's id to those addresses that have none: users need not write it."""
    return tuple(one if "/p2p/" in one else f"{one.rstrip('/')}/p2p/{peer}" for one in addresses)


def ip_of(address: str) -> IpAddress | None:
    """Return the IP address with which a multiaddr begins; None if it begins otherwise."""
    parts = address.split("/", 3)
    try:
        return ip_address(parts[2]) if parts[1] in ("ip4", "ip6") else None
    except IndexError, ValueError:
        return None


def endpoint_of(address: str) -> Endpoint | None:
    """Return the IP address and port of a plain TCP address; None for any other."""
    ip = ip_of(address)
    parts = address.partition("/p2p/")[0].split("/")
    if ip is None or CIRCUIT in address or len(parts) != 5 or parts[3] != "tcp":
        return None
    port = parts[4]
    is_port = port.isascii() and port.isdecimal() and len(port) <= 5 and 0 < int(port) < 1 << 16
    return (str(ip), int(port)) if is_port else None


def tcp_address(endpoint: Endpoint) -> str:
    """Return the multiaddr of an IP address and a TCP port."""
    ip, port = endpoint
    return f"/ip{6 if ':' in ip else 4}/{ip}/tcp/{port}"


def is_loopback(address: str) -> bool:
    """Whether a multiaddr begins with an IP address that only this machine can reach."""
    ip = ip_of(address)
    return ip is not None and ip.is_loopback


def without_loopback(addresses: Sequence[str]) -> tuple[str, ...]:
    """Leave out loopback addresses, unless there are no others."""
    return tuple(one for one in addresses if not is_loopback(one)) or tuple(addresses)


def local_interfaces() -> frozenset[Interface]:
    """Return this machine's IP addresses with their subnets, except for link-local ones.

    If the system refuses to list them, for example for lack of file descriptors, the result is that
    of the last call: an empty one would look like a change of network.
    """
    with suppress(OSError):
        _entries[:] = list(chain.from_iterable(psutil.net_if_addrs().values()))
    found = {
        ip_interface((entry.address.partition("%")[0], _prefix_length(entry)))
        for entry in tuple(_entries)
        if entry.family == AF_INET6 or (entry.family == AF_INET and entry.netmask)
    }
    return frozenset(interface for interface in found if not interface.is_link_local)


def _prefix_length(entry: Any) -> int:
    """On Windows, psutil gives IPv6 addresses no netmask; nearly all their subnets have 64 bits."""
    if entry.netmask:
        return int(ip_address(entry.netmask)).bit_count()
    return 128 if entry.address == "::1" else 64


def is_in_subnet(ip: IpAddress, interfaces: Iterable[Interface]) -> bool:
    """Whether one of the interfaces reaches an IP address without a router."""
    return any(ip in interface.network for interface in interfaces)


def dial_order(addresses: Sequence[str], interfaces: Iterable[Interface]) -> list[str]:
    """Sort a peer's addresses by how likely they are to work from this machine.

    First come those in a subnet of this machine, then global IPv6 addresses, which need no NAT,
    then public IPv4 addresses and host names, other private addresses, and loopback.
    """

    def rank(address: str) -> int:
        ip = ip_of(address)
        if ip is None:
            return 2
        if ip.is_loopback:
            return 4
        if is_in_subnet(ip, interfaces):
            return 0
        if ip.is_global:
            return 1 if ip.version == 6 else 2
        return 3

    return sorted(addresses, key=rank)
