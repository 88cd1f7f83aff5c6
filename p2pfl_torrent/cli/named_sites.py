"""The sites that ``init`` and ``next`` name, each with its PeerId and its address."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.parsing.user_input import normalize_name

USUAL_PORT = 4001
_HOST_AND_PORT = re.compile(r"(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9.-]+))(?::(\d{1,5}))?")
_ENDPOINT = re.compile(r"/(ip4|ip6|dns4|dns6|dns)/([^/]+)/tcp/(\d+)(.*)")

HOUR = 3600.0
SITE_TIMEOUTS = {
    "federate.wait_timeout": 24 * HOUR,
    "federate.absence_timeout": 24 * HOUR,
    "bittorrent.linger": HOUR / 6,
}
"""Longer waits for sites that are down, perhaps for a night. None of them leaves a site out."""

FIRST_ADDRESS = "/ip4/127.0.0.1/tcp/4001"  # libp2p's usual port
MAX_PORT = 65_535


@dataclass(frozen=True, slots=True)
class NamedSite:
    """A member of a consortium.

    Attributes:
        peer: its PeerId; empty if its key is still to be made on this machine.
        address: the multiaddr at which others dial it, without the PeerId; empty if they cannot.
    """

    name: str
    peer: str = ""
    address: str = ""

    @property
    def stem(self) -> str:
        """Its name as a part of file names, such as ``st-mary`` in ``site-st-mary.yaml``."""
        return re.sub(r"\W+", "-", self.name.lower()).strip("-").removeprefix("site-")

    @property
    def is_on_this_machine(self) -> bool:
        """Whether its address works on one machine only."""
        return self.address.startswith(("/ip4/127.", "/ip6/::1/", "/dns/localhost/"))

    def network_keys(self) -> dict[str, object]:
        """Return the keys with which it can be reached at its address, also behind a router."""
        found = _ENDPOINT.fullmatch(self.address)
        if found is None:
            return {"network.listen": ["/ip4/0.0.0.0/tcp/0"]}
        if self.is_on_this_machine:
            return {"network.listen": [self.address.replace("/dns/localhost/", "/ip4/127.0.0.1/")]}
        everywhere = "/ip6/::" if found[1].endswith("6") else "/ip4/0.0.0.0"
        listen = f"{everywhere}/tcp/{found[3]}"
        return {"network.listen": [listen], "network.announce": [self.address]}


def parse_site(text: str) -> NamedSite:
    """Parse ``NAME``, ``NAME=PEERID``, ``NAME=PEERID@HOST:PORT`` or ``NAME=MULTIADDR``.

    Raises:
        ConfigError: it has none of these forms.
    """
    from p2pfl_torrent.peer.peer_identity import is_peer_id  # its imports are slow

    name, has_key, rest = (part.strip() for part in text.partition("="))
    site = NamedSite(normalize_name(name))
    if not site.stem or re.search(r"12D3KooW|[@/,]", name):
        raise ConfigError(
            f"{quoted(text)} does not begin with one site's name: write NAME=PEERID@HOST:PORT, "
            "with one option for each site."
        )
    if not has_key:
        return site
    if rest.startswith("/"):
        address, _, peer = rest.rpartition("/p2p/")
    else:
        peer, has_place, place = rest.partition("@")
        address = _address(name, place) if has_place else ""
    if not is_peer_id(peer):
        raise ConfigError(
            f"{quoted(peer)} is not a whole PeerId: write {name}=PEERID@HOST:PORT, with what "
            f"`p2pfl-torrent id state-{site.stem}` prints at that site."
        )
    if address.startswith(("/ip4/0.0.0.0/", "/ip6/::/")) or re.search(r"/tcp/0\b", address):
        raise ConfigError(f"Nobody can dial {name} at {address}: give its public host and port.")
    return NamedSite(site.name, peer, address)


def _address(name: str, place: str) -> str:
    found = _HOST_AND_PORT.fullmatch(place)
    if found and (port := int(found[3] or USUAL_PORT)) <= MAX_PORT:
        host = found[1] or found[2]
        try:
            return f"/ip{ip_address(host).version}/{host}/tcp/{port}"
        except ValueError:
            if re.search("[A-Za-z]", host) and not found[1]:
                return f"/dns/{host}/tcp/{port}"
    raise ConfigError(
        f"The address of {name}, {quoted(place)}, is not of the form HOST:PORT, such as "
        "203.0.113.7:4001, train.example.org:4001 or [2001:db8::7]:4001."
    )


def check_distinct(sites: Sequence[NamedSite]) -> None:
    """Raise ConfigError if two sites share a name, key or address, or cannot reach each other."""
    for what, key in (("name", "stem"), ("PeerId", "peer"), ("address", "address")):
        seen: dict[str, NamedSite] = {}
        for site in (site for site in sites if getattr(site, key)):
            if (first := seen.setdefault(getattr(site, key), site)) is not site:
                raise ConfigError(
                    f"{first.name} and {site.name} have the same {what}: give each site its own."
                )
    here = [site for site in sites if site.is_on_this_machine or not site.peer]
    far = [site for site in sites if site.address and not site.is_on_this_machine]
    if here and far:
        raise ConfigError(
            f"{here[0].name} would be on this machine only, where {far[0].name} cannot reach it: "
            f"write {here[0].name}=PEERID@HOST:PORT, with its public address."
        )


def with_local_keys(sites: Sequence[NamedSite], folder: Path) -> list[NamedSite]:
    """Give each site without a PeerId a key in ``folder``, and a port on this machine."""
    from p2pfl_torrent.peer.peer_identity import identity_of  # its imports are slow

    taken = {site.address for site in sites}
    ports = (f"/ip4/127.0.0.1/tcp/{port}" for port in range(USUAL_PORT, MAX_PORT))
    free = (address for address in ports if address not in taken)
    return [
        site
        if site.peer
        else NamedSite(site.name, identity_of(folder / f"state-{site.stem}"), next(free))
        for site in sites
    ]
