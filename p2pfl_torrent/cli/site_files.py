"""The files that ``init --sites`` writes for each site, beside the common configuration."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

from p2pfl_torrent.cli.named_sites import MAX_PORT
from p2pfl_torrent.config import MAX_BOOTSTRAP
from p2pfl_torrent.config.key_texts import yaml_value
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.wording import printable

ANY_MACHINE = ("/ip4/0.0.0.0/", "/ip6/::/")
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
