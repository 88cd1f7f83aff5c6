"""Sites that start at the same time settle on one number of rounds."""

import random

import pytest
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer
from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.config.open_keys import as_proposal
from p2pfl_torrent.peer.bootstrap_node import serve_bootstrap
from tests.peer.swarms import TEST_TIMEOUT, until


@pytest.mark.thorough
@pytest.mark.parametrize("has_node", [False, True], ids=["at a site", "at a node"])
@pytest.mark.parametrize("fixed", [None, 3])
async def test_all_sites_take_a_fixed_number_or_the_largest_proposal(fixed, has_node, request):
    rng = random.Random(request.node.name)
    numbers = rng.sample([2, 2, 3, 4, 5], 5)
    addresses = []
    results = []

    async def take_part(rounds):
        keys = {"peers": len(numbers), "rounds": rounds, "federate.join_timeout": TEST_TIMEOUT}
        config = combine_sources(keys, {"address": addresses[:1]})
        config = config if rounds == fixed else as_proposal(config)
        async with AsyncPeer(config, nn.Linear(2, 2), on_address=addresses.append) as peer:
            reports = [await peer.exchange(1) async for _ in peer.rounds()]
        results.append(([len(each.counted) for each in reports], reports[-1].model_hash))

    async with trio.open_nursery() as nursery:
        if has_node:
            nursery.start_soon(serve_bootstrap, ["/ip4/127.0.0.1/tcp/0"], None, addresses.extend)
        for place, rounds in enumerate(numbers):
            if has_node or place:
                await until(lambda: bool(addresses))
                await trio.sleep(rng.choice([0, 0, 0.01, 0.1]))
            nursery.start_soon(take_part, rounds)
        await until(lambda: len(results) == len(numbers))
        nursery.cancel_scope.cancel()

    assert results == [([5] * (fixed or 5), results[0][1])] * 5
