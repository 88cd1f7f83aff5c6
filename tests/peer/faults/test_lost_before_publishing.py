"""A site is stopped while its only partner checks its own update."""

import pytest
import trio

from tests.peer.swarms import Member, all_done, at_once, config, until


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")
async def test_the_last_round_waits_for_it(tmp_path):
    keys = {"federate": {"total_round_num": 1, "absence_timeout": 600}}
    first = Member(config(2, [], "", keys), 1)
    second_trains, first_checks, has_noticed = trio.Event(), trio.Event(), trio.Event()

    def second():
        return Member(config(2, list(first.peer.addrs), str(tmp_path), keys), 2)

    async def slow_check(*_):
        first_checks.set()
        await until(lambda: not first.swarm_member.life.can_exchange)
        has_noticed.set()

    async def check_slowly(member, round):
        member.swarm_member.member_rounds.runner.updates.check = slow_check
        await second_trains.wait()

    async def stop_during_the_check(member, round):
        second_trains.set()
        await first_checks.wait()
        stop.cancel()
        await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(first.take_part, check_slowly)
        await until(lambda: bool(first.peer.addrs))
        with trio.CancelScope() as stop:
            await second().take_part(stop_during_the_check)
        await has_noticed.wait()
        nursery.start_soon((restarted := second()).take_part, at_once)
        await until(lambda: bool(first.reports))
        assert len(first.reports[0].counted) == 2
        await all_done([first, restarted])
