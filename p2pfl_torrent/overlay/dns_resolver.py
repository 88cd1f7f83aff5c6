"""Lets libp2p load on a machine that names no DNS server.

py-libp2p creates a DNS resolver when it is imported, and another one for every network. dnspython
refuses to create one if ``/etc/resolv.conf`` is missing or names no server.
"""

from functools import cached_property
from typing import Any

from multiaddr import resolvers
from multiaddr.resolvers.dns import DNSResolver


class LazyDnsResolver(DNSResolver):  # type: ignore[misc]  # multiaddr has no types
    """Reads the system's DNS configuration only when it looks up its first name."""

    def __init__(self) -> None:
        pass

    @cached_property
    def _resolver(self) -> Any:
        return DNSResolver()._resolver


def install() -> None:
    """Make libp2p use this resolver. Call it before libp2p is imported."""
    resolvers.DNSResolver = LazyDnsResolver
