"""Tests whether a peer can be reached, without joining its swarm."""

from collections.abc import Callable

import trio

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.overlay.connection.dialing import DialError
from p2pfl_torrent.overlay.host import open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.reach.relay_reservations import limit_of_relay


def why_unreachable(
    peer: PeerId,
    address: str,
    timeout: float,
    *,
    is_relay: bool = False,
    on_note: Callable[[str], None] = lambda note: None,
) -> str:
    """Dial a peer at one address. Return what went wrong, or an empty string if it answered.

    Args:
        timeout: seconds.
        is_relay: whether it must also grant a reservation, without a limit that hinders chunks.
        on_note: called with a message if the peer answers, but its path drops large packets.
    """
    return trio.run(_dial, peer, address, timeout, is_relay, on_note)


async def _dial(
    peer: PeerId, address: str, timeout: float, is_relay: bool, on_note: Callable[[str], None]
) -> str:
    async with open_host(Identity.ephemeral(), []) as host:
        host.network.packet_sizes.on_finding = lambda peer, message: on_note(message)
        try:
            await host.connect(peer, [address], timeout)
            await host.network.packet_sizes.finish()
            if is_relay and (limit := await limit_of_relay(host, peer)):
                return f"{address} {limit}"
        except DialError as error:
            return str(error) if address in str(error) else f"{address}: {error}"
    return ""
