"""Hosts on the loopback interface, for tests."""

import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import pytest
import trio

from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.limits import HostLimits
from p2pfl_torrent.overlay.pubsub.gossip import Gossip, GossipLimits, open_gossip
from p2pfl_torrent.overlay.stream import EndOfStream, Stream

LOOPBACK = ["/ip4/127.0.0.1/tcp/0"]
ECHO = "/flt/test/echo/1"
PATIENCE = 10.0  # seconds, long because the machine may be busy


def a_host(limits: HostLimits | None = None) -> AbstractAsyncContextManager[Host]:
    return open_host(Identity.ephemeral(), LOOPBACK, limits)


@asynccontextmanager
async def a_pair() -> AsyncIterator[tuple[Host, Host]]:
    """Two hosts. The first is connected to the second, which answers :func:`ask_echo`."""
    async with a_host() as ours, a_host() as theirs:
        theirs.set_handler(ECHO, echo)
        await ours.connect(theirs.peer_id, theirs.addrs(), PATIENCE)
        yield ours, theirs


@asynccontextmanager
async def a_gossiping_pair(
    topic: str, limits: GossipLimits | None = None
) -> AsyncIterator[tuple[Host, Gossip, Host, Gossip]]:
    """Two connected hosts that know of each other's subscription to ``topic``.

    Args:
        limits: the gossip limits of the second host.
    """
    async with (
        a_pair() as (ours, theirs),
        open_gossip(ours) as us,
        open_gossip(theirs, limits) as them,
    ):
        await us.subscribe(topic, lambda peer, data: None)
        await them.subscribe(topic, lambda peer, data: None)
        await until(lambda: us.neighbours(topic) == {theirs.peer_id})
        await until(lambda: them.neighbours(topic) == {ours.peer_id})
        yield ours, us, theirs, them


async def echo(stream: Stream) -> None:
    """Returns length-prefixed messages until the other side closes the stream."""
    while True:
        try:
            size = int.from_bytes(await stream.read_exactly(4, PATIENCE), "big")
        except EndOfStream:
            return
        await stream.write(await stream.read_exactly(size, PATIENCE), PATIENCE)


async def ask_echo(host: Host, peer_id: str, data: bytes) -> bytes:
    """Sends ``data`` to a peer and returns its reply."""
    stream = await host.open_stream(peer_id, ECHO, PATIENCE)
    answer = bytearray()

    async def send() -> None:
        await stream.write(len(data).to_bytes(4, "big") + data, PATIENCE)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(send)
        answer += await stream.read_exactly(len(data), PATIENCE)
    await stream.close()
    return bytes(answer)


def know_name(monkeypatch: pytest.MonkeyPatch, name: str, found: dict[Any, list[str]]) -> None:
    """Makes ``name`` the only host name this machine knows, with the IP addresses ``found``."""

    def getaddrinfo(host: str, port: Any, family: int = 0, *args: Any, **more: Any) -> list[Any]:
        if host[0].isdecimal():
            return real(host, port, family, *args, **more)
        if host != name:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [
            (of, socket.SOCK_STREAM, 6, "", (ip, 0))
            for of, ips in found.items()
            for ip in ips
            if family in (of, socket.AF_UNSPEC)
        ]

    real = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


async def until(condition: Callable[[], bool]) -> None:
    """Waits until ``condition`` holds, for at most ``PATIENCE`` seconds."""
    with trio.fail_after(PATIENCE):
        while not condition():  # noqa: ASYNC110 - these conditions have no event
            await trio.sleep(0.005)
