"""A peer opens a new stream to a neighbour while its old one is still being closed."""

import trio

from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from tests.peer.swarms import all_done, swarm


async def test_the_late_end_of_an_old_stream_leaves_the_new_one_open(monkeypatch):
    run_stream = ExchangeDriver._run_stream

    async def end_late(driver, *arguments):
        try:
            await run_stream(driver, *arguments)
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(2)

    async def replace_stream(member, round):
        if (member.number, round) == (1, 2):
            driver = member.exchange_driver
            neighbours = driver.neighbours
            driver._edge_tasks._tasks.pop(members[1].id).scope.cancel()
            driver.set_neighbours(neighbours)
            await trio.sleep(3)
            assert driver.edges[members[1].id].download is not None

    monkeypatch.setattr(ExchangeDriver, "_run_stream", end_late)
    async with swarm(2, before_exchange=replace_stream, federate={"total_round_num": 3}) as members:
        await all_done(members)
    assert [len(report.counted) for report in members[0].reports] == [2, 2, 2]
