"""Routes: whose chunks a peer takes, and with what weight."""

import ast
import inspect
from math import fsum

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl_torrent.core.exchange.route import Route
from p2pfl_torrent.core.membership.overlay_topology import neighbours, overlay_seed
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import TopologyTerms
from tests.core.small_routes import make_route

RING = TopologyTerms("ring", 3, 2, (), ())
MESH = TopologyTerms("mesh", 3, 2, (), ())
FULL = TopologyTerms("full", 3, 2, (), ())


def peers(count: int) -> list[PeerId]:
    return [PeerId(f"peer-{k}") for k in range(count)]


def part_in(
    mode: str, count: int, local: int = 0, *, topology: TopologyTerms = RING, share: float = 0.25
) -> Route:
    members = peers(count)
    return make_route(mode, share, 7, topology, 40, members[local], members)


def fetched(route, owner: PeerId, round: int):
    return route.chunks_fetched_by(route.local, owner, round)


def waits_for(route: Route, owner: PeerId, round: int) -> bool:
    return owner == route.local or owner in route.partners(round)


def test_the_interface_of_routes_is_narrow() -> None:
    (route,) = ast.parse(inspect.getsource(Route)).body
    methods = [each for each in route.body if isinstance(each, ast.FunctionDef)]
    assert len(methods) <= 20, "put the answer into Mode, RoundProgress or RoundOutcome"


def test_a_swarm_takes_everything_of_everybody() -> None:
    mine = part_in("swarm", 6)
    for owner in peers(6):
        assert fetched(mine, owner, 3).complete
        assert mine.weight(owner, 3, 17) == 17.0
    mine.exchange.group.set_members(dict.fromkeys(peers(6), 1))
    assert mine.partners(3) == set(peers(6))


def test_neighbours_are_taken_whole_and_others_not_at_all() -> None:
    mine = part_in("neighbour", 6)
    near = neighbours(peers(6), RING, 7)[mine.local]
    assert len(near) == 2
    for owner in peers(6):
        taken = fetched(mine, owner, 1)
        assert taken.complete if owner in near or owner == mine.local else taken.count == 0
        assert waits_for(mine, owner, 1) == bool(taken.count)


@pytest.mark.thorough
@given(count=st.integers(2, 12), kind=st.sampled_from(["ring", "mesh", "star", "tree", "full"]))
def test_metropolis_weights_are_symmetric_positive_and_sum_to_one(count: int, kind: str) -> None:
    topology = msgspec.structs.replace(MESH, type=kind)
    overlay = neighbours(peers(count), topology, 7)
    weights: dict[tuple[PeerId, PeerId], float] = {}
    for place, peer in enumerate(peers(count)):
        mine = part_in("neighbour", count, place, topology=topology)
        for owner in (*overlay[peer], peer):
            weights[peer, owner] = mine.weight(owner, 1, 1000)
        row = [weights[peer, owner] for owner in (*overlay[peer], peer)]
        assert fsum(row) == pytest.approx(1.0)
        assert min(row) > 0.0
    for (a, b), weight in weights.items():
        assert weights[b, a] == weight


def test_fragments_are_a_share_drawn_anew_for_each_round_owner_and_receiver() -> None:
    mine = part_in("fragment", 6, topology=FULL)
    theirs = part_in("fragment", 6, 1, topology=FULL)
    third = PeerId("peer-2")
    drawn = [fetched(mine, third, round) for round in range(1, 101)]
    assert 0.22 < sum(one.count for one in drawn) / (100 * 40) < 0.28
    assert len({one.to_bytes() for one in drawn}) > 95
    assert fetched(mine, third, 1) != fetched(theirs, third, 1)
    assert fetched(mine, third, 1) != fetched(mine, PeerId("peer-3"), 1)
    assert fetched(mine, mine.local, 1).complete
    assert mine.weight(third, 1, 9) == 9.0


@given(
    mode=st.sampled_from(["swarm", "neighbour", "fragment"]),
    count=st.integers(2, 8),
    round=st.integers(1, 50),
    share=st.floats(0.01, 1.0),
)
def test_an_owner_knows_what_others_will_ask(
    mode: str, count: int, round: int, share: float
) -> None:
    modes = [part_in(mode, count, k, topology=MESH, share=share) for k in range(count)]
    for owner in modes:
        for other in modes:
            expected = fetched(other, owner.local, round)
            assert owner.chunks_fetched_by(other.local, owner.local, round) == expected


def test_an_overlay_drawn_anew_moves_whom_a_peer_takes_from() -> None:
    topology = msgspec.structs.replace(MESH, redraw=2)
    mine = part_in("neighbour", 12, topology=topology)
    taken = [
        frozenset(owner for owner in peers(12) if waits_for(mine, owner, round))
        for round in range(1, 21)
    ]
    assert all(taken[k] == taken[k + 1] for k in range(0, 20, 2))
    assert len(set(taken)) > 5


def test_without_redrawing_a_round_changes_no_seed() -> None:
    assert {overlay_seed(5, MESH, round) for round in range(10)} == {5}


def test_members_that_go_are_taken_from_no_more() -> None:
    mine = part_in("neighbour", 6)
    (gone, *_) = [owner for owner in peers(6) if owner != mine.local and waits_for(mine, owner, 1)]
    mine.set_members([peer for peer in peers(6) if peer != gone])
    assert not waits_for(mine, gone, 1)
    assert sum(waits_for(mine, owner, 1) for owner in peers(6)) == 3
