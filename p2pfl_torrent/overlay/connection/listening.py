"""Binds the addresses on which a host listens."""

import errno
from collections.abc import Sequence

from libp2p.utils.address_validation import expand_wildcard_address
from multiaddr import Multiaddr
from multiaddr.exceptions import MultiaddrError

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.overlay.connection.tcp_transport import Listener


class HostError(P2PFLError):
    """The host cannot listen on the given address. The text says what to change."""


async def bind_all(listen: Sequence[str]) -> list[tuple[Listener, Multiaddr]]:
    """Listen on all of these addresses, or on none.

    Raises:
        HostError: an address is malformed, not this machine's, or in use.
    """
    bound: list[tuple[Listener, Multiaddr]] = []
    try:
        for text in listen:
            maddr, host, port = _parse_listen(text)
            try:
                listener = await Listener.bind(host, port)
            except OSError as error:
                raise _listen_error(host, port, error) from error
            bound.append((listener, maddr))
    except HostError:
        for listener, _ in bound:
            await listener.close()
        raise
    return bound


def expand_wildcard(maddr: Multiaddr) -> list[Multiaddr]:
    """Replace a wildcard address by this machine's addresses, loopback last."""
    for wildcard, loopback in (("/ip4/0.0.0.0/", "/ip4/127.0.0.1/"), ("/ip6/::/", "/ip6/::1/")):
        if str(maddr).startswith(wildcard):
            local = Multiaddr(str(maddr).replace(wildcard, loopback, 1))
            reachable = [one for one in expand_wildcard_address(maddr) if one not in (maddr, local)]
            return [*reachable, local]
    return [maddr]


def _parse_listen(text: str) -> tuple[Multiaddr, str, int]:
    hint = "write it like /ip4/0.0.0.0/tcp/4001"
    try:
        maddr = Multiaddr(text)
        names = [protocol.name for protocol in maddr.protocols()]
        if len(names) != 2 or names[0] not in ("ip4", "ip6") or names[1] != "tcp":
            raise HostError(
                f"network.listen: {text!r} is not an IP address and a TCP port: {hint}."
            )
        host, port = maddr.value_for_protocol(names[0]), maddr.value_for_protocol("tcp")
    except (MultiaddrError, ValueError) as error:
        raise HostError(f"network.listen: {text!r} is not a multiaddress: {hint}.") from error
    assert host is not None  # both protocols have a value
    assert port is not None
    return maddr, host, int(port)


def _listen_error(host: str, port: int, error: OSError) -> HostError:
    if error.errno == errno.EADDRINUSE:
        return HostError(
            f"Port {port} on {host} is taken: listen on another (network.listen or --listen), or "
            "on 0 for any that is free."
        )
    return HostError(
        f"Cannot listen on {host} port {port} ({error.strerror or error}): choose an address of "
        "this machine (network.listen or --listen)."
    )
