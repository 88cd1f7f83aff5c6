"""Keeps a peer's ports: those that the system has chosen, and one that the router forwards."""

import logging
import warnings
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from p2pfl_torrent.overlay.access_policy import AccessPolicy
from p2pfl_torrent.overlay.addresses import endpoint_of, is_loopback, tcp_address
from p2pfl_torrent.overlay.connection.listening import HostError, bind_all
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.reach.port_mapping import PortMapping, PortMappingError
from p2pfl_torrent.store.restart_files import load_ports, save_ports
from p2pfl_torrent.store.store_errors import StoreError

ANY_PORT = "/tcp/0"

log = logging.getLogger(__name__)

RENEW_INTERVAL = 600.0  # seconds; far below the lease, since a router forgets it in a restart


@asynccontextmanager
async def open_host_with_kept_ports(
    identity: Identity,
    listen: Sequence[str],
    state_dir: Path,
    warn: Callable[[str], None],
    setting: str,
    access_policy: AccessPolicy | None = None,
) -> AsyncIterator[Host]:
    """Open a host that replaces port 0 by the port that it had before, or keeps the new one.

    Args:
        setting: the option or key with which a user names a port.
    """
    stored = load_ports(state_dir)
    addresses = [await _with_free_port(address, stored.get(address, 0)) for address in listen]
    async with open_host(identity, addresses, access_policy=access_policy) as host:
        bound = zip(listen, host.ports(), strict=False)
        ports = stored | {address: port for address, port in bound if address.endswith(ANY_PORT)}
        for address, port in stored.items():
            if ports[address] != port:
                warn(
                    f"Port {port}, which this node had before, is taken. It now has port "
                    f"{ports[address]}: give the peers its new address, or free the old port and "
                    f"name it in {setting}."
                )
        if ports != stored:
            try:
                save_ports(state_dir, ports)
            except StoreError as error:
                warn(f"{error} So the next start gets another port, unless {setting} names one.")
        yield host


async def _with_free_port(address: str, port: int) -> str:
    """Return the address with a port in place of 0, unless that port is taken."""
    if not port:
        return address
    wanted = f"{address.removesuffix('0')}{port}"
    try:
        [(listener, _)] = await bind_all([wanted])
    except HostError:
        return address
    await listener.close()
    return wanted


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
