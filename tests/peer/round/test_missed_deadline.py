"""A peer misses its round's deadline, but no other member went on to the next round."""

import pytest

from p2pfl_torrent.core.user_events import RoundClosed, RoundFinished
from tests.peer.swarms import Member, swarm, until


@pytest.mark.thorough
async def test_the_updates_that_arrived_are_merged(skipping_clock) -> None:
    async def before_exchange(member: Member, round: int) -> None:
        if member.number == 1:
            await until(lambda: member.peer.statistics().deadline_in == 0.0)
        else:
            await until(lambda: bool(members[0].reports))

    async with swarm(
        2,
        before_exchange=before_exchange,
        federate={"total_round_num": 1, "train_timeout": 0.5},
        bittorrent={"timeout": 0.5},
    ) as members:
        await until(lambda: bool(members[0].reports))
        [report] = members[0].reports
        assert [event.report for event in members[0].events_of(RoundFinished)] == [report]
        assert (report.closed_by, report.next_round) == ("deadline", 2)
        assert [event.round for event in members[0].events_of(RoundClosed)] == [1]
