"""Custom graphs up to the documented limits. The genesis contains the hash of a large one."""

import hashlib
from pathlib import Path
from typing import Any

import pytest
from torch import nn

from p2pfl_torrent import AsyncPeer, PeerConfig
from p2pfl_torrent.config import explain_differences
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.terms.genesis import MAX_GENESIS_BYTES, encode_terms
from tests.peer.swarms import all_done, identities, swarm

BASE58 = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
SPEC = ModelSpec((TensorSpec("w", "F32", (100,)),))


def fake_ids(count: int) -> list[str]:
    """PeerIds of peers that do not exist."""
    digests = (hashlib.sha512(str(number).encode()).digest() for number in range(count))
    return ["12D3KooW" + "".join(BASE58[byte % 58] for byte in each[:44]) for each in digests]


def ring(count: int) -> dict[int, list[int]]:
    return {number: [number % count + 1] for number in range(1, count + 1)}


def topology(members: list[str], graph: dict[int, list[int]]) -> dict[str, Any]:
    return {"type": "custom", "members": members, "custom_graph": graph}


@pytest.mark.parametrize(
    ("members", "graph"),
    [
        (fake_ids(1024), ring(1024)),
        ([], {a: [b for b in range(1, 105) if a != b] for a in range(1, 105)}),
    ],
    ids=["1024 PeerIds", "full graph of 104"],
)
def test_the_terms_of_a_large_graph_fit_into_a_genesis(
    members: list[str], graph: dict[int, list[int]]
) -> None:
    sections = {"federate": {"client_num": 104}, "topology": topology(members, graph)}
    config = PeerConfig.from_mapping(sections)
    terms = swarm_terms(config, SPEC)
    assert len(encode_terms(terms)) < MAX_GENESIS_BYTES
    assert len(config.topology_terms().custom_graph) == len(graph)
    other = config.with_values(topology__custom_graph={**graph, 1: [3]})
    text = explain_differences(terms, swarm_terms(other, SPEC))
    assert text.startswith("the hash of topology.custom_graph and topology.members is ")


@pytest.mark.thorough
@pytest.mark.parametrize("mode", ["swarm", "neighbour"])
async def test_peers_with_a_large_graph_exchange_updates(mode: str, tmp_path: Path) -> None:
    ids = [str(peer) for peer in identities(tmp_path, 3)]
    chain = {**ring(700), 1: [2], 2: [3], 3: [4]}
    async with swarm(
        3,
        state_dirs=tmp_path,
        federate={"mode": mode, "total_round_num": 1},
        topology=topology([*ids, *fake_ids(697)], chain),
    ) as members:
        await all_done(members)
    first, second, third = (
        {owner.owner for owner in member.reports[0].owners if owner.weight} for member in members
    )
    all_members = set(ids)
    assert second == all_members
    assert first == (all_members if mode == "swarm" else {ids[0], ids[1]})
    assert third == (all_members if mode == "swarm" else {ids[1], ids[2]})


async def test_a_peer_with_a_large_graph_can_restart(tmp_path: Path) -> None:
    config = PeerConfig.from_mapping(
        {
            "federate": {"client_num": 1, "total_round_num": 2},
            "bittorrent": {"enable": False},
            "topology": topology(fake_ids(484), ring(484)),
            "storage": {"state_dir": str(tmp_path)},
        }
    )
    for round in (1, 2):
        async with AsyncPeer(config, nn.Linear(4, 2)) as peer:
            assert peer.statistics().round == round
            await peer.exchange(num_samples=1)
