"""Peers that only train do next to nothing, and still notice a failure at once."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.peer.network.test_reconnection import stop_receiving
from tests.peer.swarms import swarm, until

PEERS = 4
STEPS_PER_SECOND = 25  # of one peer's tasks; most are for the pings


class StepCounter(trio.abc.Instrument):
    steps = 0

    def before_task_step(self, task):
        self.steps += 1


async def train_for_ever(member, round):
    await trio.sleep_forever()


@asynccontextmanager
async def calm_swarm():
    async with swarm(PEERS, before_exchange=train_for_ever) as members:
        await trio.sleep(30)
        assert all(each.swarm_member.life.membership.is_calm for each in members)
        yield members


@pytest.mark.thorough
async def test_an_idle_peer_takes_few_steps():
    async with calm_swarm():
        trio.lowlevel.add_instrument(counter := StepCounter())
        await trio.sleep(60)
        trio.lowlevel.remove_instrument(counter)
    assert counter.steps / PEERS / 60 <= STEPS_PER_SECOND


@pytest.mark.thorough
async def test_resting_checks_still_replace_silent_connections_within_seconds():
    async with calm_swarm() as members:
        old = stop_receiving(members[0].node.local.host)
        began_at = trio.current_time()
        await until(lambda: all(muxer.is_closed for muxer in old))
        assert trio.current_time() - began_at < 8
