"""Addresses with /tls/ws go through the proxy in HTTPS_PROXY, and no others."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

import pytest
import trio

from p2pfl_torrent.overlay.addresses import endpoint_of
from p2pfl_torrent.overlay.connection import name_lookup
from p2pfl_torrent.overlay.connection.dialing import DialError
from p2pfl_torrent.overlay.connection.http_proxy import MAX_RESPONSE, Proxy, proxy_for
from p2pfl_torrent.overlay.connection.socket_bridge import bridge
from p2pfl_torrent.overlay.connection.tls_contexts import server_context
from p2pfl_torrent.overlay.connection_path import ConnectionPath
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.identify import AGENT
from tests.overlay.hosts import ECHO, PATIENCE, a_host, ask_echo, echo, know_name

NAME = "meet.example.org"
ADDRESS = f"/dns4/{NAME}/tcp/443/tls/ws"
ESTABLISHED = b"HTTP/1.1 200 Connection established\r\n\r\n"


@dataclass
class MockProxy:
    """Answers every request alike, and then connects the client to one host on loopback."""

    host: Host
    answer: bytes
    uses_tls: bool
    requests: list[bytes] = field(default_factory=list)
    authority: str = ""

    async def serve(self, client: trio.abc.Stream) -> None:
        if self.uses_tls:
            client = trio.SSLStream(client, server_context(), server_side=True)
        with suppress(trio.BrokenResourceError):
            self.requests.append(await client.receive_some())
            await client.send_all(self.answer)
            if self.answer == ESTABLISHED:
                await bridge(client, await trio.open_tcp_stream(*endpoint_of(self.host.addrs()[0])))


@asynccontextmanager
async def a_proxy(answer: bytes = ESTABLISHED, *, tls: bool = False) -> AsyncIterator[MockProxy]:
    async with a_host() as host, trio.open_nursery() as nursery:
        host.set_handler(ECHO, echo)
        proxy = MockProxy(host, answer, tls)
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        proxy.authority = f"127.0.0.1:{listeners[0].socket.getsockname()[1]}"
        await nursery.start(trio.serve_listeners, proxy.serve, listeners)
        yield proxy
        nursery.cancel_scope.cancel()


@pytest.fixture(autouse=True)
def no_proxy_and_no_names(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the machine's own proxy and DNS, so that no dial can leave it."""
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    know_name(monkeypatch, "other.example.org", {})


async def test_the_proxy_gets_the_name_and_the_login(monkeypatch: pytest.MonkeyPatch) -> None:
    async with a_proxy() as proxy, a_host() as ours:
        monkeypatch.setenv("HTTPS_PROXY", f"http://ward:p%40ss@{proxy.authority}/")
        await ours.connect(proxy.host.peer_id, [ADDRESS], PATIENCE)
        assert await ask_echo(ours, proxy.host.peer_id, b"through") == b"through"
        assert (
            ours.path_to(proxy.host.peer_id) == ConnectionPath()
        )  # the node's IP address is not known
    assert proxy.requests == [
        b"CONNECT meet.example.org:443 HTTP/1.1\r\nHost: meet.example.org:443\r\n"
        b"User-Agent: " + AGENT.encode() + b"\r\n"
        b"Proxy-Authorization: Basic d2FyZDpwQHNz\r\n\r\n"
    ]


async def test_only_configured_addresses_go_through_the_proxy(monkeypatch) -> None:
    async with a_proxy() as proxy, a_host() as ours:
        monkeypatch.setenv("HTTPS_PROXY", proxy.authority)
        peer = proxy.host.peer_id
        ours.connector.websockets.limit_to_configured([f"{ADDRESS}/p2p/{peer}"])
        with pytest.raises(DialError):
            await ours.connect(peer, ["/dns4/other.example.org/tcp/22/tls/ws"], PATIENCE)
        assert not proxy.requests
        await ours.connect(peer, [ADDRESS], PATIENCE)
        assert len(proxy.requests) == 1


@pytest.mark.parametrize(
    ("host", "suffix"),
    [(f"/dns4/{NAME}", ""), (f"/dns4/{NAME}", "/ws"), ("/ip4/127.0.0.1", "/wss")],
)
async def test_plain_addresses_and_loopback_bypass_the_proxy(
    monkeypatch: pytest.MonkeyPatch, host: str, suffix: str
) -> None:
    know_name(monkeypatch, NAME, {trio.socket.AF_INET: ["127.0.0.1"]})
    async with a_proxy() as proxy, a_host() as ours:
        monkeypatch.setenv("HTTPS_PROXY", proxy.authority)
        _, port = endpoint_of(proxy.host.addrs()[0])
        await ours.connect(proxy.host.peer_id, [f"{host}/tcp/{port}{suffix}"], PATIENCE)
    assert not proxy.requests


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (b"HTTP/1.1 407 Login\r\n\r\n", "wants a valid login"),
        (b"HTTP/1.1 403 No\r\n\r\n", r"does not connect to meet.example.org:443 \(status 403\)"),
        (b'HTTP/1.1 407 L\r\nProxy-Authenticate: Digest realm="Basic"\r\n\r\n', "by Digest,"),
        (b"HTTP/1.1 407 L\r\nProxy-Authenticate: NTLM, Basic\r\n\r\n", "wants a valid login"),
        (b"HTTP/1.1 503 Down\r\n\r\n", "cannot reach .* whether that node is running"),
        (b"", "does not answer like an HTTP proxy"),
        (b"HTTP/1.1 100 Wait\r\n\r\n" * (MAX_RESPONSE // 20), "does not answer like an HTTP proxy"),
    ],
    ids=["login", "forbidden", "digest", "basic too", "down", "silent", "endless"],
)
async def test_a_refusal_names_the_proxy_but_not_the_password(
    monkeypatch: pytest.MonkeyPatch, answer: bytes, reason: str
) -> None:
    async with a_proxy(answer) as proxy, a_host() as ours:
        monkeypatch.setenv("HTTPS_PROXY", f"http://ward:secret@{proxy.authority}")
        with pytest.raises(DialError, match=f"the proxy {proxy.authority} .*{reason}") as caught:
            await ours.connect(proxy.host.peer_id, [ADDRESS], PATIENCE)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(("status", "num_requests"), [(502, 1), (503, 1), (504, 3), (403, 3)])
async def test_a_target_that_refuses_the_proxy_gets_a_pause(
    monkeypatch, mock_clock, status, num_requests
) -> None:
    async with a_proxy(b"HTTP/1.1 %d No\r\n\r\n" % status) as proxy, a_host() as ours:
        monkeypatch.setenv("HTTPS_PROXY", proxy.authority)
        for _ in range(3):
            with pytest.raises(DialError, match=f"the proxy .*status {status}"):
                await ours.connector.dial(proxy.host.peer_id, [ADDRESS])
        assert len(proxy.requests) == num_requests
        proxy.answer = ESTABLISHED
        mock_clock.rate = 1
        mock_clock.jump(1)
        await ours.connect(proxy.host.peer_id, [ADDRESS], PATIENCE)


async def test_an_untrusted_proxy_does_not_get_the_password(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with a_proxy(tls=True) as proxy, a_host() as ours:
        monkeypatch.setenv("HTTPS_PROXY", f"https://ward:secret@{proxy.authority}")
        with pytest.raises(DialError, match="certificate is not trusted"):
            await ours.connect(proxy.host.peer_id, [ADDRESS], PATIENCE)
    assert not proxy.requests


@pytest.mark.parametrize(
    ("exceptions", "host", "is_proxied"),
    [
        ("", NAME, True),
        ("", "localhost", False),
        ("", "::1", False),
        ("*", NAME, False),
        ("other.org, .example.org", NAME, False),
        ("example.org:443", NAME, False),
        ("example.org:80", NAME, True),
        ("ample.org", NAME, True),
        ("198.19.0.0/16", "198.19.1.1", False),
        ("198.19.0.0/16", "198.18.1.1", True),
    ],
)
def test_no_proxy_lists_exceptions(
    monkeypatch: pytest.MonkeyPatch, exceptions: str, host: str, is_proxied: bool
) -> None:
    monkeypatch.setenv("https_proxy", "proxy.example.org:3128")
    monkeypatch.setenv("no_proxy", exceptions)
    assert proxy_for(host, 443) == (Proxy("proxy.example.org", 3128) if is_proxied else None)


@pytest.mark.parametrize(
    "value", ["socks5://ward:secret@proxy:1080", "http://proxy:port", "http://"]
)
def test_a_malformed_proxy_is_refused(monkeypatch: pytest.MonkeyPatch, value: str) -> None:
    monkeypatch.setenv("HTTPS_PROXY", value)
    with pytest.raises(DialError, match=r"^HTTPS_PROXY is not an HTTP proxy: write it like \S+$"):
        proxy_for(NAME, 443)


@pytest.mark.parametrize("scheme", ["", "http://"])
@pytest.mark.parametrize("password", ["12#ab", "12/ab", "12?ab", "a@b", "a:b", "[x", "a://b"])
def test_no_part_of_a_password_is_taken_for_the_proxys_address(
    monkeypatch: pytest.MonkeyPatch, scheme: str, password: str
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", f"{scheme}ward:{password}@proxy.example.org:3128/")
    assert proxy_for(NAME, 443) == Proxy("proxy.example.org", 3128, False, f"ward:{password}")


async def test_a_proxy_without_tls_is_named_if_its_address_has_https(monkeypatch) -> None:
    async with a_proxy(b"HTTP/1.1 400 Bad\r\n\r\n") as proxy, a_host() as ours:
        monkeypatch.setenv("HTTPS_PROXY", f"https://{proxy.authority}")
        with pytest.raises(
            DialError, match=f"the proxy {proxy.authority} .* write http:// instead"
        ):
            await ours.connect(proxy.host.peer_id, [ADDRESS], PATIENCE)


@pytest.mark.parametrize("address", [f"/dnsaddr/{NAME}", f"/dns/{NAME}/wss"])
async def test_other_forms_of_a_configured_address_use_the_proxy(address, monkeypatch) -> None:
    async def text_records(name: str) -> list[str]:
        return [f"dnsaddr={ADDRESS}/p2p/{peer}"]

    monkeypatch.setattr(name_lookup, "text_records", text_records)
    async with a_proxy() as proxy, a_host() as ours:
        monkeypatch.setenv("HTTPS_PROXY", proxy.authority)
        peer = proxy.host.peer_id
        ours.connector.websockets.limit_to_configured([f"{address}/p2p/{peer}"])
        await ours.connect(peer, [f"{address}/p2p/{peer}"], PATIENCE)
    assert proxy.requests[0].startswith(b"CONNECT meet.example.org:443 ")
