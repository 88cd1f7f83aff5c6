"""A small internet of network namespaces, in which any program can run behind NAT and firewalls.

    with laboratory({"a": "cone", "b": "only443"}) as lab:
        subprocess.run([*lab.enter_command("a1"), "ip", "address"])

The public hosts are ``pub`` and ``pub2``, known everywhere as ``relay.lab`` and ``relay2.lab``. The
site ``a`` has the hosts ``a1`` and ``a2`` behind the router ``a``. No cable leads to the machine's
own network.
"""

import itertools
import json
import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.harness.link_namespaces import process_run_name, remove_stale
from testnet import machine, sites
from testnet.network import namespaces
from testnet.network.command import run_command
from testnet.network.namespaces import setup_script
from testnet.processes import process_tags
from testnet.sites import DEVICE, Router
from testnet.testnet_errors import Unavailable

PREFIX = "laboratory-"
HOLDER = "internet"
GATEWAY = str(sites.PUBLIC[1])
PUBLIC_HOSTS = {"pub": str(sites.PUBLIC[10]), "pub2": str(sites.PUBLIC[11])}
HOST_NAMES = {"pub": "relay.lab", "pub2": "relay2.lab"}
FIRST_ROUTER = 20  # the first site's public address ends in 21
HOSTS_PER_SITE = 2
FORWARDED_PORT = 4002

_numbers = itertools.count(1)


def why_no_laboratory() -> str:
    """Return why this machine cannot build a laboratory; "" if it can."""
    return machine.why_no_namespaces() or machine.why_no_sites()


@dataclass(frozen=True, slots=True)
class Laboratory:
    """The hosts of a laboratory. Created by :func:`laboratory`.

    Attributes:
        run_name: tags all processes in it.
        holder: id of the process that holds the namespaces.
    """

    run_name: str
    holder: int
    sites: Mapping[str, Router]

    def enter_command(self, host: str) -> tuple[str, ...]:
        """Return the words that run a command on a host or router when put before it."""
        tags = process_tags.tag_variables(self.run_name, host)
        network = "" if host == HOLDER else f"={namespaces.namespace_file(self.holder, host)}"
        return (
            *("env", *(f"{name}={value}" for name, value in tags.items())),
            *namespaces.enter_command(self.holder),
            *(f"--net{network}", "--mount", "--wd=."),
        )

    def run(self, host: str, command: Sequence[str], stdin: str = "") -> str:
        """Run a command on a host or router, and return its output; BackendError if it fails."""
        return run_command([*self.enter_command(host), *command], stdin=stdin)

    def address(self, host: str) -> str:
        """Return a host's own IPv4 address."""
        return PUBLIC_HOSTS.get(host) or self.sites[host[:-1]].host_address(int(host[-1]))

    def address6(self, host: str) -> str:
        """Return a host's IPv6 address."""
        if host in PUBLIC_HOSTS:
            return sites.public_ipv6(PUBLIC_HOSTS[host])
        return self.sites[host[:-1]].host_address6(int(host[-1]))

    def public_address(self, site: str) -> str:
        """Return the IPv4 address under which the internet sees a site."""
        return self.sites[site].public_address

    def packets_sent(self, site: str) -> int:
        """Return how many packets have left a site so far."""
        [link] = json.loads(self.run(site, ["ip", "-json", "-stats", "link", "show", DEVICE]))
        return int(link["stats64"]["tx"]["packets"])


@contextmanager
def laboratory(
    kinds: Mapping[str, str], *, forget_seconds: int = sites.FORGET_SECONDS
) -> Iterator[Laboratory]:
    """Build a laboratory. After the block, it and all processes in it are gone.

    Args:
        kinds: each site's name, of at most 12 letters, with a key of ``sites.KINDS``.
        forget_seconds: after which the router of a ``phone`` forgets a silent connection.

    Raises:
        Unavailable: this machine cannot build it.
    """
    if why := why_no_laboratory():
        raise Unavailable(why)
    wanted = {
        name: Router(
            sites.KINDS[kind], number, str(sites.PUBLIC[FIRST_ROUTER + number]),
            FORWARDED_PORT, forget_seconds,
        )
        for number, (name, kind) in enumerate(kinds.items(), 1)
    }  # fmt: skip
    remove_stale(PREFIX)
    run = f"{process_run_name(PREFIX, os.getpid())}-{next(_numbers)}"
    with tempfile.TemporaryDirectory(prefix="p2pfl-lab-") as directory:
        try:
            log = Path(directory) / "log"
            process_tags.start(
                run, HOLDER, namespaces.holder_command(), log, ready=namespaces.READY
            )
            lab = Laboratory(run, process_tags.find_processes(run, [HOLDER])[0].pid, wanted)
            _build(lab)
            yield lab
        finally:
            process_tags.kill_processes(run)


def _build(lab: Laboratory) -> None:
    lab.run(HOLDER, ["sh", "-s"], _internet_script(lab.sites) + _names_script())
    for host, address in PUBLIC_HOSTS.items():
        lines = [*_uplink_commands(address), *sites.public_ipv6_commands(address)]
        lab.run(host, ["sh", "-s"], setup_script(lines, ipv6=True))
    for name, site in lab.sites.items():
        uplink = setup_script(_uplink_commands(site.public_address), ipv6=site.kind.ipv6)
        lab.run(name, ["sh", "-s"], uplink + site.router_script(_hosts_of(name)))
        for number, host in enumerate(_hosts_of(name), 1):
            lab.run(host, ["sh", "-s"], site.host_script(number))


def _hosts_of(site: str) -> list[str]:
    return [f"{site}{number}" for number in range(1, HOSTS_PER_SITE + 1)]


def _uplink_commands(address: str) -> list[str]:
    return [
        "link set lo up",
        f"link set {DEVICE} up",
        f"address add {address}/{sites.PUBLIC.prefixlen} dev {DEVICE}",
        f"route add default via {GATEWAY}",
    ]


def _internet_script(wanted: Mapping[str, Router]) -> str:
    """Return the script that creates all namespaces, and the switch between the public ones."""
    lines = [
        "link add switch type bridge mcast_snooping 0",
        "link set switch up",
        f"address add {GATEWAY}/{sites.PUBLIC.prefixlen} dev switch",
        f"address add {sites.IPV6_GATEWAY}/64 dev switch nodad",
        f"route add blackhole {sites.PRIVATE}",  # as on the internet, they get no answer
    ]
    for name in (*PUBLIC_HOSTS, *wanted):
        lines += [
            f"netns add {name}",
            f"link add w-{name} type veth peer name {DEVICE} netns {name}",
            f"link set w-{name} master switch up",
        ]
    for name, site in wanted.items():
        lines += [*(f"netns add {host}" for host in _hosts_of(name)), *site.internet_commands()]
    forwarding = "net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1"
    return f"{setup_script(lines, ipv6=True)}sysctl -q -w {forwarding}\n"


def _names_script() -> str:
    """Return the script that replaces host names and DNS server, in the holder's mounts only."""
    hosts = ["127.0.0.1 localhost"]
    for host, address in PUBLIC_HOSTS.items():
        hosts += [f"{each} {HOST_NAMES[host]}" for each in (address, sites.public_ipv6(address))]
    resolver = [f"nameserver {PUBLIC_HOSTS['pub']}", "options timeout:1 attempts:1"]
    script = []
    for name, lines in (("hosts", hosts), ("resolv.conf", resolver)):
        script += [f"cat >/run/{name} <<'END'", *lines, "END"]
        script.append(f"! [ -e /etc/{name} ] || mount --bind /run/{name} /etc/{name}")
    return "\n".join([*script, ""])
