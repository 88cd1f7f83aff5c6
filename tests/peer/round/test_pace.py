"""Real peers that are slow, hang, or call at the wrong time."""

import pytest
import torch
import trio

from p2pfl_torrent import AsyncPeer, Participation
from p2pfl_torrent.core.exchange import waiting
from p2pfl_torrent.core.lifecycle import join_procedure, own_activity
from p2pfl_torrent.drivers.membership_driver import MembershipDriver
from tests.peer.sites import REDUCE, Sites, are_equal, mean, nudge, stopping_in

MODEL = torch.nn.Linear(8, 4)


@pytest.mark.thorough
async def test_late_weights_count_in_the_next_round(tmp_path, skipping_clock):
    sites = Sites(tmp_path, 3, REDUCE, {"bittorrent": {"timeout": 10}})
    has_closed, subscriptions = trio.Event(), []

    async def train(site, round):
        await nudge(site, round)
        if site.number == 2:
            subscriptions.append(site.peer._runner.feed.subscribe())
            await has_closed.wait()
        elif round == 2:
            has_closed.set()

    one, two, slow = await sites.run(MODEL, train)

    assert [(round, report.round) for round, report in slow.reports.items()] == [(1, 2)]
    expected = mean([one.trained[2], two.trained[2], slow.trained[1]], [1, 1, 1])
    torch.testing.assert_close(slow.final, expected, check_dtype=False)
    assert are_equal(one.final, slow.final)
    assert (
        Participation(2, dict(zip(sites.ids, [2, 2, 1], strict=True))) in subscriptions[0].drain()
    )


@pytest.mark.thorough
async def test_a_stuck_site_steps_aside_and_returns(tmp_path, skipping_clock, monkeypatch):
    monkeypatch.setattr(own_activity, "LONG_ROUND", 6.0)
    monkeypatch.setattr(waiting, "MIN_SILENCE", 20.0)
    monkeypatch.setattr(own_activity, "NOTICE_SECONDS", 10.0)
    sites = Sites(tmp_path, 3, REDUCE, {"federate": {"total_round_num": 3}})
    went_on, is_back = trio.Event(), trio.Event()

    async def train(site, round):
        await nudge(site, round)
        if (site.number, round) == (2, 2):
            await went_on.wait()
        elif round == 3:
            (is_back if site.number == 2 else went_on).set()
            await is_back.wait()

    one, _, stuck = await sites.run(MODEL, train)

    assert [len(report.counted) for report in one.reports.values()] == [3, 2, 3]
    assert are_equal(one.final, stuck.final)
    assert sites.warned("has given no sign of work")
    assert sites.warned("whose program is stuck")
    assert not sites.warned("deadline at every peer")


@pytest.mark.parametrize("settings", [{}, REDUCE])
async def test_an_exchange_after_the_last_round_loads_the_final_model(tmp_path, settings):
    sites = Sites(tmp_path, 2, settings)

    async def program(site):
        for round in range(2 + site.number):
            await nudge(site, round)
            await site.peer.exchange(1)

    one, two = await sites.run(MODEL, program=program)

    assert are_equal(one.final, two.final)
    assert len(sites.warned("The run has ended after round 2")) == len(sites.warnings) == 1


@pytest.mark.parametrize("federate", [{}, {"overlap": True}, {"mode": "neighbour"}], ids=str)
async def test_loops_that_all_go_past_the_last_round_keep_averaging(tmp_path, federate):
    sites = Sites(tmp_path, 2, {"federate": federate})

    async def program(site):
        for round in range(1, 5):
            await nudge(site, round)
            site.trained[round] = site.final
            site.reports[round] = await site.peer.exchange(1)

    one, two = await sites.run(MODEL, program=program)

    assert (one.reports[4].round, len(one.reports[4].counted)) == (4, 2)
    assert are_equal(one.final, two.final)
    for name, average in mean([one.trained[4], two.trained[4]], [1, 1]).items():
        assert one.final[name].allclose(average.float())
    assert not sites.warnings


@pytest.fixture
def slow_to_begin(monkeypatch):
    """A peer that waits for members looks for them so seldom that the last one begins first."""
    monkeypatch.setattr(join_procedure, "PAUSE", 5.0)


@pytest.mark.thorough
@pytest.mark.usefixtures("slow_to_begin")
async def test_a_member_that_leaves_at_its_first_line_has_come(tmp_path, skipping_clock):
    sites = Sites(tmp_path, 2, {"federate": {"wait_timeout": 1}})

    async def program(site):
        if site.number == 0:
            site.reports[1] = await site.peer.exchange(1)

    first, _ = await sites.run(MODEL, program=program)

    assert first.reports[1].solo
    assert sites.warned("has left, because its program ended its loop")


@pytest.mark.thorough
@pytest.mark.usefixtures("slow_to_begin")
async def test_a_member_that_begins_late_misses_no_round_that_draws_it(tmp_path, skipping_clock):
    sites = Sites(tmp_path, 3, {"federate": {"sample": 2, "total_round_num": 6}})
    await sites.run(MODEL, stopping_in(3))

    reports = [report for site in await sites.run(MODEL) for report in site.reports.values()]

    assert {len(report.counted) for report in reports if report.owners} == {2}


@pytest.mark.thorough
async def test_members_know_that_a_site_is_back_before_it_trains(tmp_path, monkeypatch):
    sites = Sites(tmp_path, 3, REDUCE)
    is_away, is_back, rosters = trio.Event(), trio.Event(), []

    async def program(site):
        await site.peer.exchange(1)
        if site.number < 2:
            await is_back.wait()
        else:
            is_away.set()

    def ignore(*arguments):
        pass

    async def start_again():
        await is_away.wait()
        *others, third = sites.running.values()
        await third.has_left.wait()
        # Whatever spreads its record in the background is late.
        monkeypatch.setattr(MembershipDriver, "_start", ignore)
        for site in others:
            monkeypatch.setattr(site.peer._runner.member.connection.membership, "_receive", ignore)
        async with AsyncPeer(third.peer._runner.config, third.model):
            rosters.extend(set(site.peer._runner.member.life.machine.live) for site in others)
            monkeypatch.undo()
            is_back.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(start_again)
        await sites.run(MODEL, program=program)

    assert rosters == [set(sites.ids)] * 2
