"""Keeps the ports that the system has chosen, so that a printed address stays valid."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from p2pfl_torrent.overlay.access_policy import AccessPolicy
from p2pfl_torrent.overlay.connection.listening import HostError, bind_all
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.store.restart_files import load_ports, save_ports
from p2pfl_torrent.store.store_errors import StoreError

ANY_PORT = "/tcp/0"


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
