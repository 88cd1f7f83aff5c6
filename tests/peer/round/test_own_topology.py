"""Real peers on a registered topology, and how fast the mode ``neighbour`` mixes their models."""

import random

import networkx as nx
import numpy as np
import pytest
import torch
import trio

from p2pfl_torrent import ConfigError, P2PFLWarning, register_topology
from tests.peer.round.test_modes import flat
from tests.peer.swarms import Member, all_done, at_once, config, identities, swarm
from tests.virtual.plugin import IS_ON

pytestmark = pytest.mark.usefixtures("no_topologies")

REGULAR_16 = (
    "0-12 0-14 0-15 1-3 1-6 1-8 2-5 2-9 2-10 3-9 3-11 4-9 4-12 4-13 5-6 5-7 6-7 7-14 8-13 8-14 "
    "10-11 10-13 11-15 12-15"
)
"""The edges of the graph in decentralizepy's tutorial."""


def moving_star(members, round, seed):
    star = nx.empty_graph(members)
    star.add_edges_from(((round - 1) % members, node) for node in star)
    return star


def merged_numbers(member, round, peers):
    owners = member.reports[round - 1].owners
    return {peers.index(owner.owner) + 1 for owner in owners if owner.merged}


async def test_peers_average_with_their_neighbours_in_each_rounds_graph(tmp_path):
    register_topology("moving", moving_star)
    peers = identities(tmp_path, 4)
    async with swarm(
        4,
        state_dirs=tmp_path,
        federate={"mode": "neighbour", "total_round_num": 3},
        topology={"type": "moving", "redraw": 1, "members": peers},
    ) as members:
        await all_done(members)
    for hub in (1, 2, 3):
        for member in members:
            expected = {1, 2, 3, 4} if member.number == hub else {hub, member.number}
            assert merged_numbers(member, hub, peers) == expected


async def test_auto_keeps_one_model_on_graphs_that_are_not_connected():
    register_topology(
        "pair", lambda members, *_: nx.compose(nx.empty_graph(members), nx.Graph([(0, 1)]))
    )
    with pytest.warns(P2PFLWarning, match="'pair' is not connected in round 1"):
        async with swarm(
            4, federate={"mode": "auto"}, topology={"type": "pair", "redraw": 1}
        ) as members:
            await all_done(members)
    assert len({member.reports[-1].model_hash for member in members}) == 1
    assert all(owner.merged for member in members for owner in member.reports[-1].owners)


async def test_a_function_that_fails_late_stops_the_peer_in_that_round(monkeypatch):
    monkeypatch.setattr("p2pfl_torrent.core.membership.overlay_topology.COMPARED_GRAPHS", 1)
    register_topology("short", lambda members, round, _: [nx.path_graph(members)][round - 1])
    sections = {"federate": {"mode": "neighbour"}, "topology": {"type": "short", "redraw": 1}}
    failure = pytest.RaisesExc(ConfigError, match="in round 2, raised IndexError")
    with pytest.raises(BaseException) as caught:  # noqa: PT011 - one peer's error, or both
        async with swarm(2, **sections) as members:
            await all_done(members)
    assert all(map(failure.matches, caught.value.exceptions))


async def test_a_function_without_a_seed_stops_the_peer_at_its_start():
    unseeded = random.Random(0)
    register_topology("any", lambda members, *_: nx.random_regular_graph(3, members, unseeded))
    with pytest.raises(ConfigError, match="two different graphs"), trio.fail_after(1):
        await Member(config(16, [], "", {"topology": {"type": "any"}}), 1).take_part(at_once)


def second_eigenvalue(graph):
    """The second largest magnitude among the eigenvalues of a graph's Metropolis matrix."""
    matrix = np.zeros((len(graph), len(graph)))
    for a, b in graph.edges:
        matrix[a, b] = matrix[b, a] = 1 / (1 + max(graph.degree[a], graph.degree[b]))
    matrix += np.diag(1 - matrix.sum(axis=1))
    return np.sort(np.abs(np.linalg.eigvalsh(matrix)))[-2]


async def test_disagreement_on_a_ring_shrinks_by_the_second_eigenvalue(monkeypatch):
    await check_shrinkage("ring", nx.cycle_graph(6), 4, monkeypatch)


@pytest.mark.slow
@pytest.mark.skipif(not IS_ON, reason="needs virtual time")
def test_disagreement_on_regular_16_shrinks_by_the_second_eigenvalue(monkeypatch):
    from tests.virtual.temporary_world import TemporaryWorld

    graph = nx.Graph(tuple(map(int, edge.split("-"))) for edge in REGULAR_16.split())
    register_topology("regular_16", lambda *_: graph)
    # Not an async test, since the first level would then always run it.
    TemporaryWorld("regular_16").run(lambda: check_shrinkage("regular_16", graph, 20, monkeypatch))


async def check_shrinkage(name, graph, rounds, monkeypatch):
    """Average random models without training, and measure the last round."""
    monkeypatch.setattr(Member, "_train", lambda *_: None)
    models = {}

    async def record_model(member, round):
        if round == 1:  # all peers have loaded the first one's weights
            for weight in member.model.parameters():
                weight.data.normal_(generator=torch.Generator().manual_seed(member.number))
        models.setdefault(round, []).append(flat(member))

    async with swarm(
        len(graph),
        before_exchange=record_model,
        federate={"mode": "neighbour", "total_round_num": rounds},
        topology={"type": name},
        chunk={"num_chunks": 1, "block_size": 1 << 17},
    ) as members:
        await all_done(members)
    before = np.array(models[rounds])
    after = np.array([flat(member) for member in members])
    shrinkage = np.linalg.norm(after - after.mean(0)) / np.linalg.norm(before - before.mean(0))
    print(f"{name}: {shrinkage:.4f}, eigenvalue {second_eigenvalue(graph):.4f}")
    assert shrinkage == pytest.approx(second_eigenvalue(graph), rel=0.02)
    np.testing.assert_allclose(after.mean(0), np.mean(models[1], axis=0), atol=1e-5)
