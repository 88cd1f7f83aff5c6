"""Reading and ordering addresses."""

from ipaddress import ip_address, ip_interface

import pytest

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.overlay.addresses import (
    dial_order,
    endpoint_of,
    group_by_peer,
    is_in_subnet,
    local_interfaces,
    without_loopback,
)


def test_addresses_are_dialled_in_the_order_of_their_chances() -> None:
    expected = [
        "/ip4/192.168.1.7/tcp/1",
        "/ip6/2600::1/tcp/1",
        "/dns4/train.example.org/tcp/1",
        "/ip4/10.0.0.7/tcp/1",
        "/ip4/127.0.0.1/tcp/1",
    ]
    assert dial_order(expected[::-1], [ip_interface("192.168.1.2/24")]) == expected


@pytest.mark.parametrize(
    ("address", "endpoint"),
    [
        ("/ip4/192.0.2.1/tcp/4001", ("192.0.2.1", 4001)),
        ("/ip6/2001:db8:0::1/tcp/1/p2p/peer", ("2001:db8::1", 1)),
        ("/ip4/192.0.2.1/tcp/4001/p2p/relay/p2p-circuit/p2p/peer", None),
        ("/ip4/192.0.2.1/tcp/443/tls/ws", None),
        ("/ip4/192.0.2.1/udp/4001", None),
        ("/ip4/192.0.2.1/tcp/65536", None),
        ("/ip4/192.0.2/tcp/1", None),
        ("/dns4/train.example.org/tcp/1", None),
        ("", None),
    ],
)
def test_only_plain_tcp_addresses_have_an_endpoint(
    address: str, endpoint: tuple[str, int] | None
) -> None:
    assert endpoint_of(address) == endpoint


def test_loopback_is_announced_only_if_there_is_nothing_else() -> None:
    loopback, other = "/ip6/::1/tcp/1", "/ip4/10.0.0.7/tcp/1"
    assert without_loopback([loopback, other]) == (other,)
    assert without_loopback([loopback]) == (loopback,)


def test_addresses_are_grouped_by_peer() -> None:
    a, b = PeerId("a"), PeerId("b")
    listed = [(a, "/1"), (b, "/2"), (a, "/3"), (a, "/1")]
    assert group_by_peer(listed) == {a: ("/1", "/3"), b: ("/2",)}


def test_interfaces_come_with_their_subnets() -> None:
    assert is_in_subnet(ip_address("127.0.0.2"), local_interfaces())
