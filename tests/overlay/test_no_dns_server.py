"""Peers connect even if /etc/resolv.conf names no DNS server, as on a machine without a network."""

import subprocess
import sys

import pytest

PROGRAM = """
import os
import dns.resolver

read = dns.resolver.BaseResolver.read_resolv_conf
dns.resolver.BaseResolver.read_resolv_conf = lambda self, file: read(self, os.devnull)
try:
    dns.resolver.Resolver()
except dns.resolver.NoResolverConfiguration:
    print("no server")

import trio
from p2pfl_torrent.overlay.host import open_host
from p2pfl_torrent.overlay.identity import Identity

async def connect():
    async with (
        open_host(Identity.ephemeral(), ["/ip4/127.0.0.1/tcp/0"]) as one,
        open_host(Identity.ephemeral(), []) as other,
    ):
        await other.connect(one.peer_id, one.addrs(), 10)
        print("connected")

trio.run(connect)
"""


@pytest.mark.first_level
@pytest.mark.thorough
def test_peers_connect_without_a_dns_server() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True)
    assert (done.stdout.split("\n"), done.returncode) == (["no server", "connected", ""], 0), (
        done.stderr
    )
