"""Which of another member's addresses hole punching uses. Nothing is dialled here."""

from contextlib import ExitStack
from ipaddress import ip_interface

import pytest
from libp2p.relay.circuit_v2.pb.dcutr_pb2 import HolePunch

from p2pfl_torrent.overlay.addresses import tcp_address
from p2pfl_torrent.overlay.connection_path import ConnectionPath
from p2pfl_torrent.overlay.libp2p_messages import encode_addresses
from p2pfl_torrent.overlay.reach import hole_punching
from tests.overlay.hosts import a_host

INTERFACES = frozenset(map(ip_interface, ["127.0.0.1/8", "192.168.1.5/24", "fd00:1::5/64"]))
USUAL = [("1.2.3.4", 1024), ("2a00::1", 4001), ("192.168.1.9", 4001), ("fd00:1::9", 4001)]
LABORATORY = [("198.18.0.9", 4001), ("2001:2::9", 4001)]
LOOPBACK = [("127.0.0.1", 4001), ("::1", 4001)]
NEVER_IPS = [
    "169.254.1.1", "fe80::1", "224.0.0.1", "ff0e::1", "0.0.0.0", "::", "255.255.255.255",
    "10.0.0.1", "192.168.2.9", "100.64.0.1", "fd00:2::9", "fec0::1", "::ffff:a00:1",
    "64:ff9b::a00:1",
]  # fmt: skip
NEVER = [("1.2.3.4", 1023), ("192.168.1.9", 22), ("127.0.0.1", 22)] + [
    (ip, 4001) for ip in NEVER_IPS
]


@pytest.mark.parametrize(
    ("relay_ip", "expected"),
    [("1.2.3.5", USUAL), ("198.18.0.1", USUAL + LABORATORY), ("127.0.0.1", LOOPBACK)],
)
async def test_only_high_ports_at_public_addresses_or_in_own_subnets_are_used(
    monkeypatch: pytest.MonkeyPatch, relay_ip: str, expected: list[tuple[str, int]]
) -> None:
    path = ConnectionPath(remote=(relay_ip, 443), local=("127.0.0.1", 4001))
    monkeypatch.setattr(hole_punching, "local_interfaces", lambda: INTERFACES)
    async with a_host() as host:
        monkeypatch.setattr(host, "path_to", lambda peer: path)
        with ExitStack() as resources:
            attempt = hole_punching._Attempt(host, "relay", resources)
            used = []
            for endpoint in NEVER + USUAL + LABORATORY + LOOPBACK:
                addrs = encode_addresses([tcp_address(endpoint)])
                used += attempt.endpoints_in(HolePunch(type=HolePunch.CONNECT, ObsAddrs=addrs))
    assert used == expected
