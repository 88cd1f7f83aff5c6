"""Keeps a port of the router forwarded to this peer, for ``network.upnp``."""

from __future__ import annotations

import logging
import warnings
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

import trio

from p2pfl_torrent.overlay.addresses import endpoint_of, is_loopback, tcp_address
from p2pfl_torrent.overlay.reach.port_mapping import PortMapping, PortMappingError

log = logging.getLogger(__name__)

RENEW_INTERVAL = 600.0  # seconds; far below the lease, since a router forgets it in a restart


@asynccontextmanager
async def open_router_port(
    addrs: Sequence[str], on_address: Callable[[str], None]
) -> AsyncIterator[str]:
    """Forward a port while the block runs, and yield its public address.

    If the router does not forward it, warn and yield "": the peer can still use relays.

    Args:
        addrs: where this peer listens.
        on_address: called with the public address, and again when it changes.
    """
    endpoints = [
        endpoint_of(one) for one in addrs if one.startswith("/ip4") and not is_loopback(one)
    ]
    mapping = PortMapping(dict(endpoint for endpoint in endpoints if endpoint))
    address = ""
    try:
        try:
            address = tcp_address(await mapping.renew())
            on_address(address)
        except PortMappingError as error:
            message = (
                f"network.upnp: no port was opened, since {error}. Others may reach this peer only "
                "through a relay, until UPnP works or a port is forwarded by hand."
            )
            warnings.warn_explicit(message, UserWarning, __name__, 0)  # also for a later peer
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_keep_renewing, mapping, address, on_address)
            yield address
            nursery.cancel_scope.cancel()
    finally:
        await mapping.close()


async def _keep_renewing(
    mapping: PortMapping, address: str, on_address: Callable[[str], None]
) -> None:
    while True:
        await trio.sleep(RENEW_INTERVAL)
        try:
            before, address = address, tcp_address(await mapping.renew())
        except PortMappingError as error:
            log.info("the router's port was not renewed: %s", error)
        else:
            if address != before:
                on_address(address)
