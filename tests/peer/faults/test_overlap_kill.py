"""Kills a process while it exchanges one round and trains the next."""

from pathlib import Path
from typing import Any

import pytest

from tests.peer.faults.test_kill import with_layers
from tests.peer.processes import Member, bootstrap_node, swarm, until

ROUNDS = 4
SETTINGS = {
    "federate": {
        "mode": "swarm",
        "client_num": 3,
        "total_round_num": ROUNDS,
        "join_timeout": 100.0,
        "overlap": True,
    },
    "topology": {"type": "full"},
}

pytestmark = pytest.mark.slow


def finished(member: Member, round: int) -> Any:
    """The report that a member printed for a round; None if there is none."""
    reports = [value["report"] for kind, value in member.printed if kind == "RoundFinished"]
    return next((report for report in reports if report["round"] == round), None)


def merged(member: Member) -> dict[int, list[tuple[object, ...]]]:
    """What a member merged from each owner in each round that it finished."""
    return {
        round: sorted(
            (each["owner"], each["trained_round"], each["chunks"], each["weight"])
            for each in report["owners"]
        )
        for round in range(1, ROUNDS + 1)
        if (report := finished(member, round))
    }


def wait_for_report(member: Member, round: int) -> Any:
    """Wait for a member's report of a round. Members that reported may end before the others do."""
    until(lambda: finished(member, round) is not None, [member], f"report of round {round}")
    return finished(member, round)


@pytest.mark.first_level
@pytest.mark.parametrize(
    ("moment", "settings"),
    [("exchanging", SETTINGS), ("merged", SETTINGS), ("merged", with_layers(SETTINGS))],
    ids=["exchanging", "merged", "merged-layers"],
)
def test_a_peer_killed_during_the_overlap_continues_and_each_update_counts_once(
    moment: str, settings: dict[str, Any], tmp_path: Path
) -> None:
    state = str(tmp_path / "state")
    with bootstrap_node() as (_, address), swarm(tmp_path, settings, megabytes=4) as fleet:
        victim = fleet.start([address], state)
        others = [fleet.start([address]) for _ in range(2)]
        for member in (victim, *others):
            member.wait_for("addrs")
        for member in (victim, *others):
            member.go()
            member.go()
        owner = victim.peer_id
        if (
            moment == "exchanging"
        ):  # it trains round 3, and its update of round 2 is being downloaded
            victim.wait_for("report", round=1, closed_by="complete")
            others[0].wait_for("ManifestSeen", owner=owner, round=2)
        else:
            victim.wait_for("RoundStarted", round=3)
        victim.kill()

        again = fleet.start([address], state)
        again.wait_for("addrs")
        first = again.wait_for("RoundStarted")
        assert first["round"] == 3 if moment == "merged" else first["round"] in (2, 3)
        for _ in range(ROUNDS):
            again.go()
        for member in others:
            for _ in range(ROUNDS - 2):
                member.go()
        members = [again, *others]
        reports = [wait_for_report(member, ROUNDS) for member in members]
        # If an owner dies during the download of its update, members may have different parts of
        # it. Those that merged the same parts have the same model.
        counts = [merged(member) for member in members]
        same = all(counts[1][round] == each[round] for each in counts for round in each)
        assert same or moment == "exchanging"
        if same:
            assert len({report["model_hash"] for report in reports}) == 1
        for member in others:
            assert member.find("PeerDropped") is None
            reports_by_round = [finished(member, round) for round in range(1, ROUNDS + 1)]
            counted = [
                each["trained_round"]
                for report in reports_by_round
                for each in report["owners"]
                if each["owner"] == owner and each["weight"] and each["chunks"]
            ]
            assert counted == sorted(set(counted))
            assert {1, 2} <= set(counted)
