"""Asks the router to forward a port to this peer, by UPnP (Internet Gateway Device protocol)."""

import random
from collections.abc import Callable
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network
from typing import Any

import trio

from p2pfl_torrent.core.errors import P2PFLError, quoted
from p2pfl_torrent.extras import pip_command
from p2pfl_torrent.overlay.connection_path import Endpoint

LEASE_SECONDS = 3600  # after which the router closes the port of a peer that was killed
DISCOVERY_MILLISECONDS = 1000  # for each of the four kinds of devices that are searched
ROUTER_TIMEOUT = 15.0
"""Seconds for all that one request to the router takes, finding the router included."""

CLOSE_TIMEOUT = 2.0
OTHER_PORTS = 3  # tried if another machine has the peer's own port
CARRIER_NAT = IPv4Network("100.64.0.0/10")  # RFC 6598
DYNAMIC_PORTS = range(49152, 1 << 16)

# miniupnpc raises plain exceptions, with the names of the protocol's errors.
_TAKEN = "ConflictInMappingEntry"
_ONLY_PERMANENT = "OnlyPermanentLeasesSupported"


class PortMappingError(P2PFLError):
    """The router did not forward the port."""


class PortMapping:
    """One forwarded TCP port.

    Args:
        ports: the ports on which the peer listens, by IPv4 address.
    """

    def __init__(self, ports: dict[str, int]) -> None:
        self._ports = ports
        self._mapped: tuple[Any, int] | None = None  # the router and its port
        self._thread = trio.CapacityLimiter(1)

    async def renew(self) -> Endpoint:
        """Create the mapping, or extend its lease. Returns the router's public address and port.

        Raises:
            PortMappingError: there is no such router, or it refused.
        """
        with trio.move_on_after(ROUTER_TIMEOUT):
            return await self._in_thread(self._map)
        raise PortMappingError(f"the router did not answer within {ROUTER_TIMEOUT:g} s")

    async def close(self) -> None:
        """Delete the mapping, also if this task is cancelled. Takes two seconds at most."""
        with trio.CancelScope(shield=True), trio.move_on_after(CLOSE_TIMEOUT):
            with suppress(PortMappingError):  # then its lease ends it
                await self._in_thread(self._unmap)

    async def _in_thread[T](self, function: Callable[[], T]) -> T:
        try:
            return await trio.to_thread.run_sync(
                function,
                abandon_on_cancel=True,  # type: ignore[call-arg]  # missing in trio's stubs
                limiter=self._thread,
            )
        except PortMappingError:
            raise
        except Exception as error:
            raise PortMappingError(f"the router answered {quoted(str(error))}") from error

    def _map(self) -> Endpoint:
        if not self._ports:
            raise PortMappingError("this peer listens on no IPv4 network (network.listen)")
        router = self._find_router()  # each time, since it has other URLs after a restart
        if router.lanaddr not in self._ports:
            raise PortMappingError(f"this peer does not listen on {router.lanaddr}")
        public_ip = _public_ip(router)
        own_port = self._ports[router.lanaddr]
        preferred = own_port if self._mapped is None else self._mapped[1]
        for port in (preferred, *random.sample(DYNAMIC_PORTS, OTHER_PORTS)):
            if _add_mapping(router, port, own_port, LEASE_SECONDS):
                self._mapped = (router, port)
                return public_ip, port
        raise PortMappingError("the router has no free port")

    def _find_router(self) -> Any:
        try:
            import miniupnpc
        except ImportError:
            raise PortMappingError(
                f"miniupnpc is missing (`{pip_command('miniupnpc')}` builds it with a C compiler)"
            ) from None
        interface = next(iter(self._ports)) if len(self._ports) == 1 else None  # else the default
        router = miniupnpc.UPnP(multicastif=interface, discoverdelay=DISCOVERY_MILLISECONDS)
        try:
            router.discover()
            router.selectigd()
        except Exception as error:
            raise PortMappingError("no router on this network offers UPnP") from error
        return router

    def _unmap(self) -> None:
        if self._mapped is not None:
            router, port = self._mapped
            router.deleteportmapping(port, "TCP")


def _public_ip(router: Any) -> str:
    ip = IPv4Address(router.externalipaddress() or 0)  # miniupnpd withholds a private one
    if ip.is_unspecified or ip in CARRIER_NAT:
        raise PortMappingError(
            "the router has no public address: it is offline, or behind another NAT, such as a "
            "carrier's"
        )
    return str(ip)


def _add_mapping(router: Any, port: int, own_port: int, lease: int) -> bool:
    """Ask for a mapping, and return whether the router's port was free."""
    try:
        router.addportmapping(port, "TCP", router.lanaddr, own_port, "p2pfl-torrent", "", lease)
    except Exception as error:
        if str(error) == _ONLY_PERMANENT and lease:
            return _add_mapping(router, port, own_port, lease=0)
        if str(error) == _TAKEN:
            return False
        raise
    return True
