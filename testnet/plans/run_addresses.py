"""Chooses the addresses at which the nodes of a run are reached. Pure."""

import hashlib
from collections.abc import Collection
from dataclasses import dataclass
from ipaddress import IPv4Network

from testnet.testnet_errors import Unavailable

BLOCK = IPv4Network("198.18.0.0/15")
"""Reserved for benchmarks (RFC 2544), so a fleet's addresses occur in no network of the user."""

RESERVED = IPv4Network("198.19.255.0/24")  # contains the address of the probe node
LOOPBACK = "127.0.0.1"
PORT = 4001
SPARE = 4  # addresses for the network itself, broadcast, a gateway and the probe
LONGEST = 24


@dataclass(frozen=True, slots=True)
class Addresses:
    """The addresses of a run's nodes. Port 0 lets the system choose one for each node."""

    bootstrap: str
    peers: tuple[str, ...]
    port: int


def loopback(peers: int) -> Addresses:
    """Give every node the loopback address. Their ports, chosen by the system, tell them apart."""
    return Addresses(LOOPBACK, (LOOPBACK,) * peers, 0)


def subnet(run: str, peers: int, taken: Collection[str] = ()) -> IPv4Network:
    """Return a free subnet for a run, the same one each time unless it is taken.

    Raises:
        Unavailable: all subnets are taken.
    """
    prefix = LONGEST
    while 2 ** (32 - prefix) < peers + 1 + SPARE:
        prefix -= 1
    networks = list(BLOCK.subnets(new_prefix=prefix))
    used = [RESERVED, *map(IPv4Network, taken)]
    first = int.from_bytes(hashlib.sha256(run.encode()).digest()[:4], "big") % len(networks)
    for network in (*networks[first:], *networks[:first]):
        if not any(network.overlaps(other) for other in used):
            return network
    raise Unavailable(f"No subnet of {BLOCK} is free: end a run with `python -m testnet down`.")


def subnet_addresses(network: IPv4Network, peers: int) -> Addresses:
    """Give the first address to the bootstrap node and the next ones to the peers, in order."""
    return Addresses(str(network[1]), tuple(str(network[2 + n]) for n in range(peers)), PORT)
