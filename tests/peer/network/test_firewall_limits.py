"""A firewall that limits or forgets connections locks no distant site out."""

import pytest
import trio

from tests.peer.network.distant_sites import check_healthy, distant_swarm, world_of
from tests.peer.swarms import until

pytestmark = pytest.mark.thorough

SAME = {"federate.start_weights": "same"}  # so that nobody downloads a model
DIALS_ONLY = {**SAME, "network.listen": []}


def calm_world(request):
    world = world_of(request)
    world.timeline.held_share = 0.0
    return world


async def test_a_site_that_only_dials_can_reconnect_within_the_usual_limit(request):
    async def train(site, round):
        await trio.sleep(1)
        if (site, round) == (sites[1], 2):
            assert site.further_connections()
            for connection in list(site.machine.host.flows):
                site.cut(connection)
            await trio.sleep_until(began_at + 29)
            assert site.machine.num_dials <= 5

    began_at = trio.current_time()
    keys = [SAME, DIALS_ONLY]
    async with distant_swarm(
        calm_world(request), keys, rounds=2, megabytes=3, train=train
    ) as sites:
        pass
    check_healthy(sites, 2)


async def test_such_a_site_gets_all_its_connections_in_time(request):
    async def train(site, round):
        await trio.sleep(35 if round == 2 else 1)

    keys = [SAME, DIALS_ONLY]
    async with distant_swarm(calm_world(request), keys, rounds=2, train=train) as sites:
        pass
    assert set(sites[0].most_connections.values()) == {8}


async def test_further_connections_leave_room_for_a_missing_member(request):
    async def train(site, round):
        await trio.sleep(1 if round == 1 else 1000)

    def further_of_second():
        return sites[0].peer.member.connection.parallel.num_open(sites[1].peer.local.id) - 1

    keys = [{**SAME, "network.relay": False}, DIALS_ONLY, {**SAME, "network.relay": False}]
    world = calm_world(request)
    with trio.CancelScope() as run:
        async with distant_swarm(world, keys, rounds=2, train=train) as sites:
            await until(lambda: all(site.reports for site in sites))
            await trio.sleep(65)
            before = further_of_second()
            world.network.set_blocked(sites[2].machine, sites[0].machine, True)
            world.network.set_blocked(sites[2].machine, sites[1].machine, True)
            await trio.sleep(20)
            assert (before, further_of_second()) == (7, 6)
            run.cancel()
