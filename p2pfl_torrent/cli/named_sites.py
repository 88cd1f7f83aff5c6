"""The sites that ``init`` and ``next`` name, each with its PeerId, its address and its own file."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

from p2pfl_torrent.config import MAX_BOOTSTRAP
from p2pfl_torrent.config.key_texts import yaml_value
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.parsing.user_input import normalize_name
from p2pfl_torrent.wording import printable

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
ANY_MACHINE = ("/ip4/0.0.0.0/", "/ip6/::/")
MAX_PORT = 65_535

SITE = """\
# Only site {site} needs this file. Its settings replace those in {common}.
network:
  listen: {listen}
  # The address that others connect to, if it differs, as behind a router (NAT):
  # announce: [/ip4/203.0.113.7/tcp/4001]
storage:
  state_dir: state-{site}    # this site's key and progress: keep it
  run_dir: run-{site}        # logs
task:
  part: {site}    # which part of the data to train on, if all sites have the same, as in a test
"""
INVITATION = """\
security:
  invitation: invitation-{site}.txt
"""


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


# The files that ``init --sites`` writes for each site, beside the common configuration.


def site_files(
    common: Path, count: int, *, listen: str, is_closed: bool
) -> Iterator[tuple[Path, str]]:
    """Yield the path and the text of each site's file.

    Args:
        common: path of the configuration that all sites share.
        listen: address on which the first site listens.
        is_closed: whether peers need an invitation.
    """
    for site in range(1, count + 1):
        text = SITE + (INVITATION if is_closed else "")
        addresses = yaml_value([_address_of(site, listen)])
        yield (
            common.with_name(f"site-{site}.yaml"),
            text.format(site=site, common=printable(common.name), listen=addresses),
        )


def _address_of(site: int, first: str) -> str:
    """Return where a site listens. If the first address names a machine, the ports count up."""
    port = re.search(r"(?<=/tcp/)[1-9]\d{0,4}\b", first)
    if port is None or first.startswith(ANY_MACHINE):
        return first
    if (number := int(port[0]) + site - 1) > MAX_PORT:
        raise ConfigError(f"Site {site} would get port {number}: give --listen a lower port.")
    return f"{first[: port.start()]}{number}{first[port.end() :]}"


def next_steps(common: Path, count: int, listen: str, authority: str | None) -> Iterator[str]:
    """Yield the instructions for starting the sites, as commands for the current directory."""
    first, last = (common.with_name(f"site-{site}.yaml") for site in (1, count))
    file = shlex.quote(str(common))
    yield f"Wrote {common} for all sites, and {first} to {last} for one site each."
    if listen.startswith(ANY_MACHINE) and not re.search(r"/tcp/0\b", listen):
        yield f"All listen on {listen}: for sites on one machine, change the ports in their files."
    yield "Next, do this for each site (the names are those of site 1):"
    yield "  p2pfl-torrent id state-1    # prints its PeerId"
    some = (
        f" (for at most {MAX_BOOTSTRAP} sites; a few are enough)" if count > MAX_BOOTSTRAP else ""
    )
    yield f"  add /ip4/HOST/tcp/PORT/p2p/PEERID to network.bootstrap in {common}{some}"
    if authority is not None:
        yield (
            f"  p2pfl-torrent invite {file} PEERID --authority {shlex.quote(authority)} "
            "--output invitation-1.txt"
        )
    yield f"  python {shlex.join(map(str, (common.with_name('train.py'), common, first)))}"
    yield "With --site NAME=PEERID@HOST:PORT for each site, init does these steps for you."
