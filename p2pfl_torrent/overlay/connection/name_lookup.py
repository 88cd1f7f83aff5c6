"""Resolves host names in addresses like other programs on this machine."""

import socket
from functools import partial

import dns.asyncresolver
import dns.exception
import trio
from multiaddr import Multiaddr

from p2pfl_torrent.core.peers import CIRCUIT
from p2pfl_torrent.overlay.connection.dialing import MAX_ADDRESSES, DialError

MAX_LOOKUPS = 8
"""Names looked up at a time. Each lookup occupies a thread until the system gives up, and other
peers choose the names in their addresses."""

MAX_IP_ADDRESSES = 8
"""IP addresses dialled for one name. The name's owner decides how many there are."""

LOOKUP_TIMEOUT = 10.0
"""Seconds for one name: enough to ask a second DNS server if the first does not answer."""

MAX_DNSADDR_NAMES = 4
"""Names looked up for one ``/dnsaddr`` address, whose records may refer to further names."""

DNSADDR = "/dnsaddr/"

_FAMILIES = {"dns": socket.AF_UNSPEC, "dns4": socket.AF_INET, "dns6": socket.AF_INET6}


class NameLookup:
    """Asks the system for the IP addresses of host names.

    py-libp2p asks only DNS servers. The system also knows ``/etc/hosts``, search domains and names
    that end in ``.local``.
    """

    def __init__(self) -> None:
        self._threads = trio.CapacityLimiter(MAX_LOOKUPS)

    async def resolve(self, address: Multiaddr) -> list[str]:
        """Return ``address`` with its host name replaced by each of the name's IP addresses.

        They are in the system's order of preference. An address without a name is returned as it
        is.

        Raises:
            DialError: the host's name is not known, or the lookup took too long.
        """
        protocol = next(iter(address.protocols())).name
        if protocol not in _FAMILIES:
            return [str(address)]
        name, port = address.value_for_protocol(protocol), address.value_for_protocol("tcp")
        look_up = partial(socket.getaddrinfo, name, None, _FAMILIES[protocol], socket.SOCK_STREAM)
        try:
            with trio.fail_after(LOOKUP_TIMEOUT):
                found = await trio.to_thread.run_sync(
                    look_up,
                    abandon_on_cancel=True,  # type: ignore[call-arg]  # missing in trio's stubs
                    limiter=self._threads,
                )
        except trio.TooSlowError:
            raise DialError(
                f"looking up the name {name} took more than {LOOKUP_TIMEOUT:g} s"
            ) from None
        except (OSError, UnicodeError) as error:
            reason = getattr(error, "strerror", None) or str(error)
            raise DialError(f"this machine finds no host named {name} ({reason})") from error
        return [
            f"/{'ip6' if family == socket.AF_INET6 else 'ip4'}/{socket_address[0]}/tcp/{port}"
            for family, _, _, _, socket_address in found[:MAX_IP_ADDRESSES]
        ]

    async def expand_dnsaddr(self, address: str, peer_id: str) -> list[str]:
        """Return the direct addresses of a peer that DNS lists for ``/dnsaddr/NAME``.

        Raises:
            DialError: there are none, or the lookup failed.
        """
        names = [address.split("/")[2]]
        found: list[str] = []
        for name in names:  # grows while it is read
            async with self._threads:
                records = await text_records(f"_dnsaddr.{name}")
            for record in records:
                key, _, value = record.partition("=")
                if key != "dnsaddr" or CIRCUIT in value or not value.endswith(f"/p2p/{peer_id}"):
                    continue
                if not value.startswith(DNSADDR):
                    found.append(value)
                elif len(names) < MAX_DNSADDR_NAMES:
                    names.append(value.split("/")[2])
        if not found:
            raise DialError(f"the TXT records of _dnsaddr.{names[0]} list no address of this peer")
        return list(dict.fromkeys(found))[:MAX_ADDRESSES]


async def text_records(name: str) -> list[str]:
    """Request the TXT records of a name from the system's DNS servers; DialError if that fails."""
    try:
        answer = await dns.asyncresolver.Resolver().resolve(name, "TXT", lifetime=LOOKUP_TIMEOUT)
    except (dns.exception.DNSException, OSError, ValueError) as error:
        raise DialError(f"no TXT record of {name} was found ({type(error).__name__})") from error
    return [b"".join(record.strings).decode(errors="replace") for record in answer]
