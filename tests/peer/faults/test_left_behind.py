"""A member is stopped for several rounds, in which the others need not wait for a deadline."""

import signal
from pathlib import Path

import pytest

from tests.peer.faults.test_kill import (
    have_one_model,
    one_round,
    sections,
    start_members,
    with_layers,
)
from tests.peer.processes import bootstrap_node, swarm

pytestmark = pytest.mark.slow
ROUNDS_AWAY = (2, 3, 4)
BACK = 5


@pytest.mark.parametrize("choose", [dict, with_layers], ids=["swarm", "layers"])
def test_a_member_stopped_for_several_rounds_catches_up(choose, tmp_path: Path) -> None:
    settings = choose(sections(3, BACK + 2, type="full"))
    settings["federate"]["train_timeout"] = 3600.0
    settings["bittorrent"] = {"timeout": 600.0}
    with bootstrap_node() as (_, address), swarm(tmp_path, settings) as fleet:
        *others, stopped = members = start_members(fleet, address, 3)
        one_round(members, 1)
        stopped.wait_for("RoundStarted", round=2)
        stopped.process.send_signal(signal.SIGSTOP)
        for round in ROUNDS_AWAY:
            reports = one_round(others, round)
        stopped.process.send_signal(signal.SIGCONT)
        for member in others:
            member.wait_for("MemberChanged", member=stopped.peer_id, change="returned")
            member.go()
        if choose is dict:  # or it may find the seal of round 2 in its sockets, and follow that
            for member in others:
                stopped.wait_for("ManifestSeen", round=BACK, owner=member.peer_id)
        stopped.go()
        report = stopped.report(2)
        assert (report["closed_by"], report["next_round"]) == ("late", BACK)
        assert report["model_hash"] == reports[0]["model_hash"]
        stopped.go()
        for member in members:
            assert member.report(BACK)["closed_by"] == "complete"
        # The others do not wait for it in the round in which it returns, so that update may be
        # merged then or one round later. The round after that is the first in which all merge the
        # same.
        for round in (BACK + 1, BACK + 2):
            reports = one_round(members, round)
            assert {report["closed_by"] for report in reports} == {"complete"}
        assert have_one_model(reports)
