"""Kinds of sites: the NAT and firewall between a local network and the internet. Pure.

A site is a router in a network namespace of its own, with one cable to the internet and a bridge
for its hosts. This module returns the scripts that set up both.
"""

from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network

from testnet.network.namespaces import setup_script

# All three are reserved for benchmarks (RFC 2544, RFC 5180).
PUBLIC = IPv4Network("198.18.0.0/16")
PRIVATE = IPv4Network("198.19.0.0/16")
IPV6 = IPv6Network("2001:2::/48")

IPV6_GATEWAY = IPV6[0xFFFF]  # no result of public_ipv6
LAN_PREFIX = 26  # enough networks for the largest fleet
FIRST_HOST = 10  # host 1 of a site has the address that ends in 11
HTTPS_PORT = 443
FORGET_SECONDS = 60  # as the NAT of some mobile carriers
DEVICE = "eth0"
"""The cable of a host to its router, and that of a router to the internet."""

LAN = "lan"
TLS_HANDSHAKE = 0x16  # the first byte of every TLS connection


@dataclass(frozen=True, slots=True)
class SiteKind:
    """How a site's router treats connections. Inbound ones are dropped unless stated otherwise.

    Attributes:
        random_ports: its NAT takes a random port for each connection, instead of the host's.
        resets: it answers inbound connections with a reset.
        forgets: it forgets a connection that is silent for a while, and drops what follows.
        only_443: only port 443 and DNS may leave.
        only_tls: what leaves on port 443 must begin like TLS.
        forwards: one port is forwarded to the first host.
    """

    ipv4: bool = True
    ipv6: bool = False
    random_ports: bool = False
    resets: bool = False
    forgets: bool = False
    only_443: bool = False
    only_tls: bool = False
    forwards: bool = False


KINDS = {
    "cone": SiteKind(),
    "reset": SiteKind(resets=True),
    "symmetric": SiteKind(random_ports=True),
    "phone": SiteKind(random_ports=True, forgets=True),
    "only443": SiteKind(only_443=True),
    "only443tls": SiteKind(only_443=True, only_tls=True),
    "forward": SiteKind(forwards=True),
    "v6": SiteKind(ipv4=False, ipv6=True),
    "dual": SiteKind(ipv6=True),
}


def public_ipv6(ipv4: str) -> str:
    """Return the IPv6 address of the public host or router that has this IPv4 address."""
    third, fourth = IPv4Address(ipv4).packed[2:]
    return str(IPv6Address(f"{IPV6.network_address}{third}:{fourth}"))


def public_ipv6_commands(ipv4: str) -> list[str]:
    """Return ip commands that connect a public host or router by IPv6."""
    return [
        f"address add {public_ipv6(ipv4)}/64 dev {DEVICE} nodad",
        f"route add ::/0 via {IPV6_GATEWAY}",
    ]


@dataclass(frozen=True, slots=True)
class Router:
    """A router with hosts behind it, which are numbered from 1.

    Attributes:
        number: from 1; determines the addresses of the local network.
        public_address: the router's IPv4 address on the internet.
        forwarded_port: used if the kind forwards a port.
        forget_seconds: used if the kind forgets connections.
    """

    kind: SiteKind
    number: int
    public_address: str
    forwarded_port: int
    forget_seconds: int = FORGET_SECONDS

    @property
    def private_address(self) -> str:
        """Return the router's private IPv4 address."""
        return str(self._lan[1])

    def host_address(self, host: int) -> str:
        """Return a host's private IPv4 address."""
        return str(self._lan[FIRST_HOST + host])

    def host_address6(self, host: int) -> str:
        """Return a host's IPv6 address, which the router does not translate."""
        return str(self._lan6[FIRST_HOST + host])

    def internet_commands(self) -> list[str]:
        """Return ip commands for the internet's gateway, which routes IPv6 to the site."""
        if not self.kind.ipv6:
            return []
        return [f"route add {self._lan6} via {public_ipv6(self.public_address)}"]

    def router_script(self, hosts: list[str]) -> str:
        """Return the script for the router's namespace, which has its IPv4 address already.

        Args:
            hosts: the hosts' namespaces, as files or by their names.
        """
        lines = [f"link add {LAN} type bridge mcast_snooping 0", f"link set {LAN} up"]
        if self.kind.ipv4:
            lines.append(f"address add {self.private_address}/{LAN_PREFIX} dev {LAN}")
        if self.kind.ipv6:
            lines += public_ipv6_commands(self.public_address)
            lines.append(f"address add {self._lan6[1]}/64 dev {LAN} nodad")
        for number, namespace in enumerate(hosts, 1):
            lines += [
                f"link add port{number} type veth peer name {DEVICE} netns {namespace}",
                f"link set port{number} master {LAN} up",
            ]
        return (
            f"{setup_script(lines, ipv6=self.kind.ipv6)}"
            f"nft -f - <<'END'\n{self._rules()}END\n"
            f"sysctl -q -w {' '.join(self._settings())}\n"
        )

    def host_script(self, host: int) -> str:
        """Return the script for a host's namespace, to run after the router's."""
        lines = ["link set lo up", f"link set {DEVICE} up"]
        if self.kind.ipv4:
            lines += [
                f"address add {self.host_address(host)}/{LAN_PREFIX} dev {DEVICE}",
                f"route add default via {self.private_address}",
            ]
        if self.kind.ipv6:
            lines += [
                f"address add {self.host_address6(host)}/64 dev {DEVICE} nodad",
                f"route add ::/0 via {self._lan6[1]}",
            ]
        return setup_script(lines, ipv6=self.kind.ipv6)

    @property
    def _lan(self) -> IPv4Network:
        return IPv4Network((int(PRIVATE[self.number << (32 - LAN_PREFIX)]), LAN_PREFIX))

    @property
    def _lan6(self) -> IPv6Network:
        return IPv6Network((int(IPV6[self.number << 64]), 64))

    def _settings(self) -> list[str]:
        settings = ["net.ipv4.ip_forward=1"]
        if self.kind.ipv6:
            settings.append("net.ipv6.conf.all.forwarding=1")
        if self.kind.forgets:
            settings += [
                f"net.netfilter.nf_conntrack_tcp_timeout_established={self.forget_seconds}",
                "net.netfilter.nf_conntrack_tcp_loose=0",  # else the next packet would revive it
            ]
        return settings

    def _rules(self) -> str:
        """Return the firewall and the NAT in the language of nftables."""
        kind = self.kind
        ports = "fully-random" if kind.random_ports else ""
        unrequested = "meta l4proto tcp reject with tcp reset" if kind.resets else "drop"
        outbound = f"meta l4proto {{ tcp, udp }} th dport {{ 53, {HTTPS_PORT} }}"
        inspection = f"""
            tcp dport {HTTPS_PORT} @ih,0,8 != {TLS_HANDSHAKE} ct mark 0 reject with tcp reset
            tcp dport {HTTPS_PORT} @ih,0,8 {TLS_HANDSHAKE} ct mark set 1"""
        forwarding = (
            f"iifname {DEVICE} tcp dport {self.forwarded_port} dnat to {self.host_address(1)}"
        )
        return f"""
        table inet firewall {{
            chain forward {{
                type filter hook forward priority filter; policy drop;
                iifname {LAN} oifname {LAN} accept # some kernels filter what a bridge carries
                {inspection if kind.only_tls else ""}
                ct state established,related accept
                iifname {LAN} {outbound if kind.only_443 else ""} accept
                ct status dnat accept
                iifname {DEVICE} {unrequested}
            }}
            chain input {{
                type filter hook input priority filter; policy accept;
                ct state established,related accept
                iifname {DEVICE} meta l4proto {{ tcp, udp }} {unrequested}
            }}
        }}
        table ip translation {{
            chain inbound {{
                type nat hook prerouting priority dstnat;
                {forwarding if kind.forwards else ""}
            }}
            chain outbound {{
                type nat hook postrouting priority srcnat;
                iifname {LAN} oifname {DEVICE} masquerade {ports}
            }}
        }}\n"""
