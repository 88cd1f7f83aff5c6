"""Keeps the ports that the system has chosen, so that a printed address stays valid."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from p2pfl_torrent.overlay.connection.listening import HostError, bind_all
from p2pfl_torrent.store.chosen_ports import load_ports, save_ports
from p2pfl_torrent.store.store_errors import StoreError

ANY_PORT = "/tcp/0"


async def with_kept_ports(
    listen: Sequence[str], state_dir: Path, warn: Callable[[str], None], setting: str
) -> list[str]:
    """Replace port 0 by the port that this node had before, or by a free one that it keeps.

    Args:
        setting: the option or key with which a user names a port.
    """
    stored = load_ports(state_dir)
    ports = dict(stored)
    addresses = []
    for address in listen:
        if address.endswith(ANY_PORT):
            anywhere = address.removesuffix("0")
            try:
                port = await _try_to_listen(f"{anywhere}{stored.get(address, 0)}")
            except HostError:
                port = await _try_to_listen(address)  # raises if the port was not the cause
                warn(
                    f"Port {stored.get(address)}, which this node had before, is taken. It now has "
                    f"port {port}: give the peers its new address, or free the old port and name "
                    f"it in {setting}."
                )
            ports[address] = port
            addresses.append(f"{anywhere}{port}")
        else:
            addresses.append(address)
    if ports != stored:
        try:
            save_ports(state_dir, ports)
        except StoreError as error:
            warn(f"{error} So the next start gets another port, unless you name one in {setting}.")
    return addresses


async def _try_to_listen(address: str) -> int:
    """Return the port that an address gets, and free it again. Raises ``HostError``."""
    [(listener, _)] = await bind_all([address])
    bound = str(listener.get_addrs()[0])
    await listener.close()
    return int(bound.rpartition("/")[2])
