"""The central server with which the benchmarks compare the swarm."""

from dataclasses import replace

import numpy as np
import pytest

from benchmarks.harness.central_server import (
    PROTOCOL,
    StarServer,
    StarTask,
    dial,
    digest_of,
    exchange,
)
from p2pfl_torrent.overlay.host import open_host
from p2pfl_torrent.overlay.identity import Identity


@pytest.mark.parametrize("mode", ["fedavg", "fedavg_int8", "spread"])
async def test_a_client_gets_the_average_or_the_other_update(mode):
    own = StarTask(mode, 0, peers=2, size=1 << 18)
    other = replace(own, place=1)
    server = StarServer(own, range(1, 2))
    async with open_host(Identity.ephemeral(), ("/ip4/127.0.0.1/tcp/0",)) as host:
        host.set_handler(PROTOCOL, server.serve)
        await server.take(0, own.encode(own.make_update()))
        async with open_host(Identity.ephemeral(), ()) as client:
            stream = await dial(client, host.addrs()[0], 1)
            received = await exchange(other, stream, other.encode(other.make_update()))
    mean = (own.make_update() + other.make_update()) / 2
    expected = own.make_update() if mode == "spread" else mean
    np.testing.assert_allclose(np.frombuffer(received, np.float32), expected, atol=0.05)
    assert (server.digest == digest_of(received)) == (mode == "fedavg")
