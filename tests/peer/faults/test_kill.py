"""Kills processes with SIGKILL: a bootstrap node, members, a founder, and a star's hub."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.membership.overlay_topology import neighbours
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import TopologyTerms
from tests.peer.processes import Member, Swarm, bootstrap_node, swarm, until
from tests.peer.swarms import LAYERS

LONGEST_EXCHANGE = 30.0  # seconds; no peer may wait that long here


def sections(count: int, rounds: int, **topology: object) -> dict[str, Any]:
    return {
        "federate": {
            "mode": "swarm",
            "client_num": count,
            "total_round_num": rounds,
            "join_timeout": 100.0,
            "absence_timeout": 0,
        },
        "topology": topology,
    }


def with_layers(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the settings in the mode ``auto``, with layers in use."""
    return {**settings, **LAYERS, "federate": {**settings["federate"], **LAYERS["federate"]}}


def start_members(fleet: Swarm, address: str, count: int) -> list[Member]:
    """Start members, and wait until they are ready to train round 1."""
    members = [fleet.start([address]) for _ in range(count)]
    for member in members:
        member.wait_for("addrs")
    return members


def one_round(members: Sequence[Member], round: int) -> list[Any]:
    for member in members:
        member.go()
    return [member.report(round) for member in members]


def have_one_model(reports: Sequence[Any]) -> bool:
    return len({report["model_hash"] for report in reports}) == 1


def have_one_model_if_they_merged_the_same(reports: Sequence[Any]) -> bool:
    """Whether members that merged the same chunks have the same model.

    On a busy machine, a member may close the round before it learns which chunks of the dead
    member's update others have.
    """
    models: dict[str, set[str]] = {}
    for report in reports:
        merged = {
            (each["owner"], each["trained_round"]): each["chunks"] for each in report["owners"]
        }
        models.setdefault(repr(sorted(merged.items())), set()).add(report["model_hash"])
    return all(len(hashes) == 1 for hashes in models.values())


def kill_in_mid_exchange(victim: Member, others: Sequence[Member], round: int) -> list[Any]:
    """Let all exchange, and kill the victim when another member has received its first chunk."""
    owner = victim.peer_id
    for member in (victim, *others):
        member.go()

    def has_arrived() -> bool:
        return any(m.find("ChunkReceived", owner=owner, round=round) is not None for m in others)

    until(has_arrived, others, f"chunk of {victim.label}")
    victim.kill()
    return [member.report(round) for member in others]


def assert_not_waited_for(reports: Sequence[Any]) -> None:
    """Check that the round ended long before its deadline."""
    assert {report["closed_by"] for report in reports} <= {"complete", "settled"}
    assert max(report["exchange_seconds"] for report in reports) < LONGEST_EXCHANGE


def assert_complete_round(members: Sequence[Member], round: int, topology: TopologyTerms) -> None:
    """Exchange a complete round, and check that each member is connected to its neighbours."""
    reports = one_round(members, round)
    assert {report["closed_by"] for report in reports} == {"complete"}
    assert {report["members"] for report in reports} == {len(members)}
    assert have_one_model(reports)
    for member in members:
        statistics = member.wait_for("statistics", round=round + 1)
        roster = [PeerId(peer) for peer in statistics["members"]]
        assert set(roster) == {each.peer_id for each in members}
        expected = neighbours(roster, topology, seed=0)[PeerId(member.peer_id)]
        until(lambda e=expected, m=member: e <= m.edges, [member], f"edges to {expected}")  # type: ignore[misc]


@pytest.mark.slow
def test_a_run_continues_without_its_bootstrap_node(tmp_path: Path) -> None:
    settings = sections(2, 4, type="full")
    with bootstrap_node() as (bootstrap, address), swarm(tmp_path, settings) as fleet:
        members = start_members(fleet, address, 2)
        bootstrap.kill()
        bootstrap.wait()
        first = one_round(members, 1)
        assert {report["closed_by"] for report in first} == {"complete"}
        late = fleet.start([members[1].address])
        started = late.wait_for("RoundStarted")
        assert started["round"] == 2
        assert started["model_hash"] == first[0]["model_hash"]
        for member in members:  # members wait for it once it is ready, in any round
            member.wait_for("MemberChanged", member=late.peer_id, change="joined")
        # The others do not wait for it in the round in which it joins, so that seal may lack it.
        assert have_one_model(one_round([*members, late], 2))
        for round in (3, 4):
            reports = one_round([*members, late], round)
            assert {report["closed_by"] for report in reports} == {"complete"}
        assert have_one_model(reports)
        assert {report["members"] for report in reports} == {3}


@pytest.mark.parametrize("kind", ["mesh", "ring"])
@pytest.mark.slow
def test_members_do_not_wait_for_one_killed_during_an_exchange(kind: str, tmp_path: Path) -> None:
    settings = sections(6, 4, type=kind, connections=3)
    terms = PeerConfig.from_mapping(settings).topology_terms()
    with bootstrap_node() as (_, address), swarm(tmp_path, settings, megabytes=4) as fleet:
        members = start_members(fleet, address, 6)
        assert {report["closed_by"] for report in one_round(members, 1)} == {"complete"}
        victim, *others = members[2:] + members[:2]
        reports = kill_in_mid_exchange(victim, others, 2)
        assert_not_waited_for(reports)
        assert have_one_model_if_they_merged_the_same(reports)
        assert_complete_round(others, 3, terms)


@pytest.mark.slow
def test_a_member_killed_while_it_sends_layers_delays_nobody_and_returns(tmp_path: Path) -> None:
    settings, state = with_layers(sections(4, 6)), str(tmp_path / "state")
    with bootstrap_node() as (_, address), swarm(tmp_path, settings, megabytes=4) as fleet:
        victim = fleet.start([address], state)
        others = start_members(fleet, address, 3)
        first = one_round([victim, *others], 1)
        assert all(0 < owner["depth"] < 0.5 for owner in first[0]["owners"])
        assert_not_waited_for(kill_in_mid_exchange(victim, others, 2))
        again = fleet.start([address], state)
        if again.wait_for("RoundStarted")["round"] == 2:
            one_round([again], 2)
        for member in others:
            member.wait_for("MemberChanged", member=victim.peer_id, change="returned")
        again.go()  # first, because the others do not wait for it in the round that it begins late
        one_round(others, 3)
        again.report(3)
        reports = one_round([again, *others], 4)
        assert have_one_model(reports)
        assert [owner["status"] for owner in reports[0]["owners"]] == ["complete"] * 4
        assert not any(member.find("PeerDropped") for member in others)


def test_a_founder_killed_in_round_1_finds_the_others_while_they_train(tmp_path: Path) -> None:
    """It has no bootstrap address, and listens on another port after the restart."""
    state = str(tmp_path / "founder")
    with swarm(tmp_path, sections(3, 2, type="full")) as fleet:
        founder = fleet.start([], state)
        others = start_members(fleet, founder.wait_for("listening"), 2)
        founder.wait_for("addrs")
        founder.kill()
        for member in others:
            member.wait_for("MemberChanged", member=founder.peer_id, change="dead")
        again = fleet.start([], state)
        again.wait_for("RoundStarted", round=1)
        again.go()  # first, because the others do not wait for it in the round that it begins late
        for member in others:
            member.wait_for("MemberChanged", member=founder.peer_id, change="returned")
            member.wait_for("ManifestSeen", owner=founder.peer_id, round=1)
        first = [*one_round(others, 1), again.report(1)]
        for reports in (first, one_round([*others, again], 2)):
            assert have_one_model(reports)
            assert [owner["status"] for owner in reports[0]["owners"]] == ["complete"] * 3


@pytest.mark.slow
def test_a_killed_hub_of_a_star_is_replaced(tmp_path: Path) -> None:
    settings = sections(5, 4, type="star")
    terms = PeerConfig.from_mapping(settings).topology_terms()
    with bootstrap_node() as (_, address), swarm(tmp_path, settings, megabytes=4) as fleet:
        members = start_members(fleet, address, 5)
        assert {report["closed_by"] for report in one_round(members, 1)} == {"complete"}
        roster = members[0].wait_for("statistics", round=2)["members"]
        [hub] = [member for member in members if member.peer_id == roster[0]]
        others = [member for member in members if member is not hub]
        reports = kill_in_mid_exchange(hub, others, 2)
        assert_not_waited_for(reports)
        assert have_one_model_if_they_merged_the_same(reports)
        assert_complete_round(others, 3, terms)
