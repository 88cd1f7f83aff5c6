"""Swarms of membership machines: joining, failures, pauses, partitions and returns."""

from collections.abc import Callable

import pytest

from p2pfl_torrent.core.membership.overlay_topology import seeded_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import TopologyTerms
from tests.core.member_network import MemberNetwork, mesh, star

Topology = Callable[[], TopologyTerms]
TEN = "abcdefghij"
HUB = min(TEN, key=lambda name: seeded_hash(1, PeerId(name)))
LEAVES = TEN.replace(HUB, "")


def joined(
    names: str = TEN, topology: Topology = mesh, seed: int = 0, loss: float = 0.0
) -> MemberNetwork:
    """A swarm in round 3 whose members all joined in round 1."""
    network = MemberNetwork(names, topology(), seed=seed, loss=loss)
    network.enter_all()
    network.run(20, until=lambda: network.agree_on(names))
    network.round(3)
    network.run(5)
    return network


@pytest.mark.parametrize("topology", [star, mesh])
def test_peers_that_join_through_one_member_find_all(topology: Topology) -> None:
    network = MemberNetwork(TEN, topology())
    network.enter_all()
    assert network.run(10, until=lambda: network.agree_on(TEN)) < 3
    assert network.roster("a")[0] == HUB


def test_a_healthy_swarm_sends_no_statements() -> None:
    network = joined()
    network.run(1)
    before = network.messages
    network.run(120)
    assert network.messages == before
    assert all("suspected" not in network.changes(name) for name in TEN)


@pytest.mark.parametrize("topology", [star, mesh])
@pytest.mark.parametrize("who", [HUB, LEAVES[0], LEAVES[-1]])
def test_a_killed_member_is_declared_dead_in_seconds(topology: Topology, who: str) -> None:
    network = joined(topology=topology)
    network.kill(who)
    rest = TEN.replace(who, "")
    took = network.run(10, until=lambda: network.agree_on(rest))
    assert took < 4
    network.run(60)
    assert network.agree_on(rest)
    assert f"{who} suspected, {who} dead" in network.changes(rest[0])


@pytest.mark.parametrize("topology", [star, mesh])
@pytest.mark.parametrize("who", [HUB, LEAVES[0]])
def test_a_paused_member_is_declared_dead_within_ten_seconds(topology: Topology, who: str) -> None:
    network = joined(topology=topology)
    network.freeze(who)
    rest = TEN.replace(who, "")
    assert network.run(10, until=lambda: network.agree_on(rest)) > 4


def test_a_paused_hub_returns_at_the_end_and_the_new_hub_stays() -> None:
    network = joined(topology=star)
    network.freeze(HUB)
    network.run(10, until=lambda: network.agree_on(LEAVES))
    successor = network.roster(LEAVES[0])[0]
    network.run(20)
    network.thaw(HUB)
    network.run(15, until=lambda: network.agree_on(TEN))
    assert network.roster(LEAVES[0])[0] == successor
    assert network.roster(LEAVES[0])[-1] == HUB
    assert network.changes(LEAVES[0]).endswith(f"{HUB} dead, {HUB} returned")
    assert all(f"{name} suspected" not in network.changes(HUB) for name in LEAVES)


def test_three_adjacent_members_can_die_together() -> None:
    network = joined()
    for who in "abc":
        network.kill(who)
    network.run(30, until=lambda: network.agree_on("defghij"))


@pytest.mark.parametrize("killed", ["b", "bc", "bcd", "bcdefghij"])
def test_a_single_survivor_declares_all_others_dead(killed: str) -> None:
    names = "a" + killed
    network = joined(names)
    for who in killed:
        network.kill(who)
    network.run(15, until=lambda: network.agree_on("a"))


def test_one_broken_link_does_not_kill_a_member() -> None:
    network = joined()
    victim, others = network.nodes[PeerId("a")], TEN[1:]
    witness = next(iter(sorted(victim.neighbours)))
    network._passes = lambda a, b: {a, b} != {PeerId("a"), witness}  # type: ignore[method-assign]
    network.run(60)
    assert all("a dead" not in network.changes(name) for name in others)
    assert network.agree_on(TEN)
    assert network.roster("a") == network.roster("b")
    # It is suspected less and less often, since other members can reach it.
    num_suspicions = network.changes(witness).count("a suspected")
    assert 2 <= num_suspicions <= 6


def test_after_a_partition_the_majority_keeps_its_places() -> None:
    network = joined()
    before = network.roster("c")
    network.cut("ab", TEN[2:])
    network.run(45)
    assert network.roster("a") in {"ab", "ba"}
    assert sorted(network.roster("c")) == sorted(TEN[2:])
    network.heal()
    network.run(60, until=lambda: network.agree_on(TEN))
    network.run(30)
    assert network.agree_on(TEN)
    roster = network.roster("c")
    assert roster[:8] == "".join(name for name in before if name not in "ab")
    assert set(roster[8:]) == set("ab")


def test_a_member_that_leaves_is_never_declared_dead() -> None:
    network = joined()
    network.leave("a")
    network.kill("a")
    assert network.run(10, until=lambda: network.agree_on(TEN[1:])) < 2
    network.run(20)
    assert all("a left" in network.changes(name) for name in TEN[1:])
    assert all("a dead" not in network.changes(name) for name in TEN[1:])


@pytest.mark.parametrize("gone_for", [0.2, 30.0])
def test_a_restarted_member_returns_with_its_old_id(gone_for: float) -> None:
    network = joined()
    network.kill("a")
    network.run(gone_for)
    network.start(PeerId("a"))
    network.enter("a", through="b", joined_round=4)
    network.run(30, until=lambda: network.agree_on(TEN))
    network.run(20)
    assert network.agree_on(TEN)
    assert network.roster("b")[-1] == "a"


def test_a_new_member_learns_of_the_dead_without_reporting_them() -> None:
    network = joined()
    network.kill("a")
    network.run(10)
    network.start(PeerId("k"))
    network.enter("k", through="b", joined_round=4)
    assert network.roster("k") == network.roster("b") + ("" if "k" in network.roster("b") else "k")
    network.run(10, until=lambda: network.agree_on(TEN[1:] + "k"))
    assert "a" not in network.changes("k").split()


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(5))
def test_a_lossy_network_converges(seed: int) -> None:
    network = joined(loss=0.25, seed=seed)
    network.run(120)
    network.kill("a")
    network.run(60)
    network.loss = 0.0
    network.run(60, until=lambda: network.agree_on(TEN[1:]))
    assert network.largest < 16_384


@pytest.mark.first_level
@pytest.mark.thorough
def test_forty_members_notice_ten_deaths() -> None:
    names = "".join(chr(ord("A") + i) for i in range(50))
    network = joined(names)
    for who in names[:10]:
        network.kill(who)
    assert network.run(30, until=lambda: network.agree_on(names[10:])) < 20
