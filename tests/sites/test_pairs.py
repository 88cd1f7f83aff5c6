"""Hosts behind two kinds of sites reach each other: directly if their routers allow it.

Whole peers are in the other files here. ``tests/peer/network/test_hidden_members.py`` stops a relay
during a round, and ``tests/overlay/reach/test_relay_server.py`` checks its limits.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from benchmarks.harness.laboratory import FORWARDED_PORT, laboratory
from p2pfl_torrent.cli.child_processes import ChildProcess
from p2pfl_torrent.overlay.connection.tcp_transport import KEEPALIVE_IDLE
from testnet import sites
from tests.sites.programs import NEEDS_LABORATORY, Programs, call

pytestmark = NEEDS_LABORATORY

SITES = {
    "home": "cone", "office": "cone", "carrier": "symmetric", "phone": "phone",
    "hospital": "only443", "six": "v6", "dual": "dual", "forward": "forward",
}  # fmt: skip
FORGET_SECONDS = 6
SHORT_KEEPALIVE = 1  # seconds


@dataclass(frozen=True)
class Bare:
    process: ChildProcess
    id: str


@pytest.fixture(scope="module")
def hosts() -> Iterator[dict[str, Bare]]:
    """A host in each site, connected to the bootstrap node ``pub``."""
    with laboratory(SITES) as lab, Programs(lab) as programs:
        processes = {
            name: programs.start(
                f"{name}1" if name in SITES else name, "-m", "tests.sites.bare_host"
            )
            for name in ("pub", *SITES)
        }
        hosts = {}
        for name, process in processes.items():
            kind = sites.KINDS[SITES.get(name, "dual")]
            port = FORWARDED_PORT if name in SITES else sites.HTTPS_PORT
            ips = ["/ip4/0.0.0.0"] if kind.ipv4 else []
            if kind.ipv6:
                ips.append("/ip6/::")
            hosts[name] = Bare(
                process, call(process, "listen", *(f"{ip}/tcp/{port}" for ip in ips))
            )
        call(processes["pub"], "relay")
        for name in (
            "carrier",
            "hospital",
            "home",
        ):  # punching fails there, which takes 3.5 s each time
            call(processes[name], "punch_once")
        for name in SITES:
            call(processes[name], "use_node", f"/dns/relay.lab/tcp/443/p2p/{hosts['pub'].id}")
        yield hosts


@pytest.mark.parametrize(
    ("caller", "called", "ends_direct"),
    [
        ("home", "office", True),
        ("home", "carrier", False),
        ("phone", "hospital", False),
        ("six", "home", False),
        ("dual", "six", True),
    ],
    ids=SITES.get,
)
def test_hidden_hosts_meet_at_the_relay(
    hosts: dict[str, Bare], caller: str, called: str, ends_direct: bool
) -> None:
    ours, theirs = hosts[caller], hosts[called]
    assert call(ours.process, "connect", theirs.id, call(theirs.process, "addrs", False))
    assert call(theirs.process, "is_direct", ours.id) == ends_direct


def test_a_forwarded_port_is_found_and_dialled_directly(hosts: dict[str, Bare]) -> None:
    ours, theirs = hosts["office"], hosts["forward"]
    addrs = call(theirs.process, "addrs", True)
    assert not any("/p2p-circuit" in address for address in addrs)
    assert not call(ours.process, "connect", theirs.id, addrs)
    assert call(ours.process, "is_direct", theirs.id)


def test_a_connection_outlives_the_memory_of_a_carriers_router() -> None:
    assert KEEPALIVE_IDLE / sites.FORGET_SECONDS < 0.5  # this test runs ten times as fast
    # It has its own laboratory, so that no other test depends on a router that forgets so soon.
    with (
        laboratory({"phone": "phone"}, forget_seconds=FORGET_SECONDS) as lab,
        Programs(lab) as programs,
    ):
        phone, node = (
            programs.start(one, "-m", "tests.sites.bare_host") for one in ("phone1", "pub")
        )
        node_id = call(node, "listen", f"/ip4/0.0.0.0/tcp/{sites.HTTPS_PORT}")
        call(phone, "listen")
        call(phone, "probe_every", SHORT_KEEPALIVE)
        addrs = [f"/dns4/relay.lab/tcp/{sites.HTTPS_PORT}"]
        assert call(phone, "survives_silence", node_id, addrs, FORGET_SECONDS + 3)
