"""Host names in addresses are resolved like in other programs on the machine."""

import socket
from typing import Any

import pytest
import trio
from multiaddr import Multiaddr
from trio.testing import MockClock

from p2pfl_torrent.overlay.connection import name_lookup
from p2pfl_torrent.overlay.connection.dialing import DialError
from p2pfl_torrent.overlay.connection.name_lookup import LOOKUP_TIMEOUT, NameLookup
from p2pfl_torrent.overlay.host import Host
from tests.overlay.hosts import PATIENCE, a_host, know_name

FOUND = {socket.AF_INET: ["192.0.2.1", "192.0.2.2"], socket.AF_INET6: ["2001:db8::1"]}


def at_name(host: Host, name: str, kind: str = "dns4") -> str:
    return host.addrs()[0].replace("/ip4/127.0.0.1/", f"/{kind}/{name}/")


@pytest.mark.parametrize("kind", ["dns", "dns4"])
async def test_name_from_etc_hosts_is_dialled(kind: str) -> None:
    async with a_host() as ours, a_host() as theirs:
        await ours.connect(theirs.peer_id, [at_name(theirs, "localhost", kind)], PATIENCE)
        assert ours.connected_peers() == {theirs.peer_id}


async def test_all_addresses_of_a_name_are_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    know_name(monkeypatch, "hub", {socket.AF_INET: ["127.0.0.2", "127.0.0.1"]})
    async with a_host() as ours, a_host() as theirs:
        await ours.connect(theirs.peer_id, [at_name(theirs, "hub")], PATIENCE)
        assert ours.connected_peers() == {theirs.peer_id}


async def test_unknown_name_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    know_name(monkeypatch, "hub", {})
    async with a_host() as ours, a_host() as theirs:
        address = at_name(theirs, "hbu")
        with pytest.raises(DialError) as failure:
            await ours.connect(theirs.peer_id, [address], PATIENCE)
    assert str(failure.value) == (
        f"{address}: this machine finds no host named hbu (Name or service not known)"
    )


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("dns4", ["/ip4/192.0.2.1/tcp/1", "/ip4/192.0.2.2/tcp/1"]),
        ("dns6", ["/ip6/2001:db8::1/tcp/1"]),
        ("dns", ["/ip4/192.0.2.1/tcp/1", "/ip4/192.0.2.2/tcp/1", "/ip6/2001:db8::1/tcp/1"]),
    ],
)
async def test_protocol_selects_the_address_family(
    kind: str, expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    know_name(monkeypatch, "hub", FOUND)
    assert await NameLookup().resolve(Multiaddr(f"/{kind}/hub/tcp/1")) == expected


async def test_lookup_times_out(monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock) -> None:
    async def never(*args: Any, **more: Any) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(trio.to_thread, "run_sync", never)
    with pytest.raises(DialError, match=r"looking up the name hub took more than 10 s"):
        await NameLookup().resolve(Multiaddr("/dns/hub/tcp/1"))
    assert trio.current_time() == pytest.approx(LOOKUP_TIMEOUT)


def publish_records(monkeypatch: pytest.MonkeyPatch, records: dict[str, list[str]]) -> list[str]:
    """Answers requests for TXT records. Returns the names requested, as they come."""
    requested: list[str] = []

    async def text_records(name: str) -> list[str]:
        requested.append(name)
        return records[name]

    monkeypatch.setattr(name_lookup, "text_records", text_records)
    return requested


async def test_dnsaddr_is_dialled_at_the_addresses_of_its_peer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with a_host() as ours, a_host() as theirs:
        records = {
            "_dnsaddr.swarm.test": [
                "something else",
                f"dnsaddr={ours.addrs()[0]}",
                f"dnsaddr=/dnsaddr/eu.swarm.test/p2p/{theirs.peer_id}",
            ],
            "_dnsaddr.eu.swarm.test": [f"dnsaddr={theirs.addrs()[0]}"],
        }
        publish_records(monkeypatch, records)
        await ours.connect(theirs.peer_id, [f"/dnsaddr/swarm.test/p2p/{theirs.peer_id}"], PATIENCE)
        assert ours.connected_peers() == {theirs.peer_id}


async def test_dnsaddr_that_refers_to_itself_fails_after_a_few_lookups(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    address = "/dnsaddr/loop.test/p2p/peer"
    requested = publish_records(monkeypatch, {"_dnsaddr.loop.test": [f"dnsaddr={address}"]})
    with pytest.raises(DialError, match="list no address of this peer"):
        await NameLookup().expand_dnsaddr(address, "peer")
    assert len(requested) == name_lookup.MAX_DNSADDR_NAMES
