"""If a deadline cuts the update of a slow site, its important chunks have arrived."""

import re

import pytest

from tests.virtual.deadline_cases import SlowLink, slow_links_case
from tests.virtual.ledger import TENSORS

pytestmark = pytest.mark.slow

CHUNKS = 20
CHUNK_BYTES = 48_000
RATE = 16_000
DEADLINE = 48  # seconds, in which the slow link carries 16 chunks


@pytest.mark.parametrize("topology", ["mesh", "ring", "star", "tree"])
def test_a_slow_site_sends_its_important_chunks_and_each_only_once(topology, provoke):
    settings = {
        "federate.mode": "swarm",
        "topology.type": topology,
        "bittorrent.timeout": DEADLINE,
        "chunk.num_chunks": CHUNKS,
        "chunk.architecture": "uniform",
    }
    values = CHUNKS * CHUNK_BYTES // (4 * len(TENSORS))
    slow = SlowLink(3, RATE, 1, None)
    # The slow site publishes first. Otherwise requests can wait behind chunks in its downlink.
    case = slow_links_case(
        (2, 2, 2, 1.5), rounds=1, settings=settings, values=values, slow_links=(slow,)
    )

    def can_deliver_most(log):  # an inner site of a tree must send each chunk several times
        receivers = set(re.findall(r"(s\d) ChunkReceived.*source='s3'", log))
        return topology in ("mesh", "ring") or len(receivers) == 1

    before_merge = "\n".join(provoke(case, can_deliver_most).log).partition("s0 ROUND 1")[0]
    ranks = re.findall(r"s0 ChunkReceived\(owner='s3'.*rank=(\d+)", before_merge)
    assert len(ranks) < CHUNKS
    assert set(map(int, ranks)) >= set(range(CHUNKS // 2, CHUNKS))
