"""Asks another peer by identify from which address it sees this one."""

from dataclasses import dataclass

from libp2p.identity.identify.identify import ID as IDENTIFY
from libp2p.identity.identify.pb.identify_pb2 import Identify

from p2pfl_torrent.overlay.addresses import endpoint_of
from p2pfl_torrent.overlay.connection_path import Endpoint
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.libp2p_messages import (
    MESSAGE_TIMEOUT,
    decode_address,
    decode_addresses,
    read_message,
    resetting,
)
from p2pfl_torrent.overlay.stream import StreamBroken

MAX_IDENTIFY = 8 << 10  # bytes of an answer, which lists all addresses and protocols


@dataclass(frozen=True, slots=True)
class Observation:
    """What a peer has answered.

    Attributes:
        observed: the address from which it sees the connection; None if it names none.
        addrs: the addresses on which it listens.
    """

    observed: Endpoint | None = None
    addrs: tuple[str, ...] = ()


async def request_observation(host: Host, peer: str) -> Observation:
    """Ask a connected peer. If it does not answer, the result is empty."""
    try:
        stream = await host.open_stream(peer, IDENTIFY, MESSAGE_TIMEOUT, public=True)
        async with resetting(stream):
            answer = await read_message(stream, Identify, MAX_IDENTIFY)
    except StreamBroken:
        return Observation()
    observed = endpoint_of(decode_address(answer.observed_addr))
    return Observation(observed, tuple(decode_addresses(answer.listen_addrs)))
