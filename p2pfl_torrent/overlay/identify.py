"""Answers identify, the protocol by which a libp2p peer describes itself to others."""

from libp2p.abc import IHost, INetStream
from libp2p.identity.identify.identify import _mk_identify_protobuf, _remote_address_to_multiaddr
from libp2p.utils import encode_varint_prefixed

from p2pfl_torrent.version import current_version

AGENT = f"p2pfl_torrent/{current_version()}"


async def answer_identify(host: IHost, stream: INetStream) -> None:
    """Send the same answer as py-libp2p's own handler, with this library as the agent.

    py-libp2p keeps the agent's name in a module constant. Changing it there would also rename other
    libp2p hosts in the same program.
    """
    observed = _remote_address_to_multiaddr(stream.get_remote_address())
    message = _mk_identify_protobuf(host, observed)
    message.agent_version = AGENT
    await stream.write(encode_varint_prefixed(message.SerializeToString()))
    await stream.close()
