"""All but two members are killed at the same time, with the founder and the bootstrap node."""

from pathlib import Path

import pytest

from tests.peer.faults.test_kill import one_round, sections, start_members
from tests.peer.processes import bootstrap_node, swarm


@pytest.mark.slow
def test_two_members_continue_when_all_others_are_killed(tmp_path: Path) -> None:
    settings = sections(5, 3, type="ring")
    with bootstrap_node() as (bootstrap, address), swarm(tmp_path, settings) as fleet:
        members = start_members(fleet, address, 5)
        one_round(members, 1)
        bootstrap.kill()
        for member in members[:3]:
            member.kill()
        first, second = members[3:]
        for survivor in (first, second):
            for killed in members[:3]:
                survivor.wait_for("MemberChanged", member=killed.peer_id, change="dead")
        reports = one_round([first, second], 2)
        assert {report["closed_by"] for report in reports} == {"complete"}
        assert {report["members"] for report in reports} == {2}
        assert len({report["model_hash"] for report in reports}) == 1
