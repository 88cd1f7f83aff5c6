"""With a deadline, a site that is left alone repeats its round until its user ends that."""

import pytest
import trio
from torch import nn

from p2pfl_torrent import WaitingForMembers
from tests.peer.sites import REDUCE, STOP, Sites, are_equal, nudge

DEADLINE = {"bittorrent": {"timeout": 5, "linger": 0}}
REPEATS = 3  # trainings of round 2 before the user creates the file


@pytest.mark.parametrize("wait_timeout", [6, 0])
async def test_go_on_ends_the_rounds_with_the_last_average(tmp_path, wait_timeout):
    run = Sites(
        tmp_path,
        2,
        REDUCE,
        DEADLINE,
        {"federate": {"total_round_num": 4, "wait_timeout": wait_timeout}},
    )
    trained = []
    feeds = []

    async def train(site, round):
        if (site.number, round) == (1, 2):
            return STOP
        if site.number == 0:
            trained.append(round)
            feeds.append(site.peer.events())
            if trained.count(2) == REPEATS:
                (run.state_dir(0) / "go-on").touch()
            await trio.sleep(3)
        return await nudge(site, round)

    first, _ = await run.run(nn.Linear(8, 8), train)

    assert trained == [1, *[2] * REPEATS]
    assert are_equal(first.final, first.after[1])
    assert run.warned("create the file go-on")
    waits = [each for each in feeds[0].drain() if isinstance(each, WaitingForMembers)]
    assert not wait_timeout or str(run.state_dir(0) / "go-on") in waits[0].advice


async def test_go_on_is_ignored_with_a_warning_while_enough_sites_remain(tmp_path):
    run = Sites(tmp_path, 2, REDUCE, DEADLINE)

    async def train(site, round):
        await trio.sleep(1)
        if (site.number, round) == (0, 1):
            (run.state_dir(0) / "go-on").touch()
        await trio.sleep(3)
        await nudge(site, round)

    first, _ = await run.run(nn.Linear(8, 8), train)

    assert [len(report.counted) for report in first.reports.values()] == [2, 2]
    assert len(run.warned("the file go-on was ignored")) == 1
