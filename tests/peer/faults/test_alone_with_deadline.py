"""With a deadline, a site that is left alone repeats its round until go-on or a time-out."""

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


@pytest.mark.parametrize("wait_timeout", [6, 0])
@pytest.mark.parametrize(("count", "is_ended"), [(3, True), (2, False)])
async def test_rounds_end_if_the_others_may_have_finished(tmp_path, count, is_ended, wait_timeout):
    keys = {"total_round_num": 4, "wait_timeout": wait_timeout, "absence_timeout": 20}
    run = Sites(tmp_path, count, REDUCE, DEADLINE, {"federate": keys})
    alone = []

    async def train(site, round):
        if round == 2:
            alone.append(trio.current_time())
            if site.number or alone[-1] > alone[0] + 40:
                return STOP
        await trio.sleep(3)
        return await nudge(site, round)

    first, *_ = await run.run(nn.Linear(8, 8), train)

    assert (
        bool(run.warned("It leaves round 2 of 4 open, and holds the model of round 1")) == is_ended
    )
    assert (alone[-1] - alone[0] < 25) == is_ended
    assert alone[-1] - alone[0] > 10
    assert not is_ended or are_equal(first.final, first.after[1])
