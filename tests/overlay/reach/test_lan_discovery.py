"""Announcements on the local network. ``tests/sites`` sends them, in network namespaces."""

from ipaddress import ip_interface

import pytest
import trio

from p2pfl_torrent.overlay.connection.listening import HostError
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.reach import lan_discovery
from p2pfl_torrent.overlay.reach.lan_discovery import (
    MAX_LAN_ADDRESSES,
    decode_announcement,
    encode_announcement,
    open_lan_discovery,
    service_name,
)

PEER, OTHER = (Identity.ephemeral().peer_id for _ in range(2))
INTERFACES = [ip_interface("198.19.1.11/24"), ip_interface("127.0.0.1/8")]
NEIGHBOUR = f"/ip4/198.19.1.12/tcp/4001/p2p/{PEER}"


def test_records_follow_the_specification() -> None:
    assert service_name("") == "_p2p-e3b0c44298._udp.local."
    text = f"dnsaddr={NEIGHBOUR}".encode()
    assert encode_announcement([NEIGHBOUR]) == bytes([len(text)]) + text


@pytest.mark.parametrize(
    "ignored",
    [
        f"/ip4/198.18.0.10/tcp/4001/p2p/{PEER}",
        f"/ip4/127.0.0.1/tcp/4001/p2p/{PEER}",
        f"/dns4/meet.example.org/tcp/4001/p2p/{PEER}",
        f"/ip4/198.19.1.12/tcp/443/tls/ws/p2p/{PEER}",
        f"/ip4/198.19.1.12/tcp/4001/p2p/{PEER}/p2p-circuit/p2p/{PEER}",
        f"/ip4/198.19.1.13/tcp/4001/p2p/{OTHER}",
        "/ip4/198.19.1.12/tcp/4001/p2p/nobody",
    ],
    ids=["internet", "loopback", "name", "websocket", "circuit", "second peer", "no peer"],
)
def test_only_one_peers_addresses_in_the_subnet_are_read(ignored: str) -> None:
    data = encode_announcement([NEIGHBOUR, ignored])
    assert decode_announcement(data, INTERFACES) == (PEER, (NEIGHBOUR,))


def test_the_number_of_addresses_is_limited() -> None:
    _, addresses = decode_announcement(encode_announcement([NEIGHBOUR]) * 50, INTERFACES)
    assert len(addresses) == MAX_LAN_ADDRESSES


async def test_a_peer_that_listens_only_on_loopback_is_told_what_to_change() -> None:
    with pytest.raises(HostError, match=r"list /ip4/0\.0\.0\.0/tcp/0 in network\.listen"):
        async with open_lan_discovery("digits", PEER, lambda: [f"/ip4/127.0.0.1/tcp/1/p2p/{PEER}"]):
            pass


async def test_the_announcement_follows_the_interfaces(monkeypatch):
    ips = ["198.19.1.11"]
    announced = []

    def start(service, addresses, running):
        announced.extend(addresses)
        running.callback(announced.clear)
        return object()

    def addrs():
        return [f"/ip4/{ip}/tcp/4001/p2p/{PEER}" for ip in ips]

    monkeypatch.setattr(lan_discovery, "_start", start)
    monkeypatch.setattr(lan_discovery, "POLL_INTERVAL", 0.01)
    monkeypatch.setattr(
        lan_discovery, "local_interfaces", lambda: {ip_interface(f"{ip}/24") for ip in ips}
    )
    async with open_lan_discovery("digits", PEER, addrs):
        for network in (["198.19.1.11"], [], ["198.19.7.101"], ["198.19.7.101", "198.19.8.5"]):
            ips[:] = network
            with trio.fail_after(30):
                while announced != addrs():  # noqa: ASYNC110 - another thread changes it
                    await trio.sleep(0.01)
    assert not announced
