"""Distant peers use further connections where that pays, and survive the faults of single ones."""

import errno
import math

import pytest
import trio

from p2pfl_torrent.core.user_events import EdgeChanged
from p2pfl_torrent.overlay.parallel.messages import PROTOCOL_ID
from tests.peer.network.distant_sites import check_healthy, distant_swarm, world_of
from tests.peer.swarms import until

pytestmark = pytest.mark.thorough

KEY = "network.connections_per_peer"
SAME = {"federate.start_weights": "same"}  # so that nobody downloads a model
SINGLE_ROUND = 10.0  # seconds that one connection needs for the 6 MB of two sites


@pytest.fixture
def calm_world(request):
    """Returns the world without holds, which would decide the times."""

    def get():
        world = world_of(request)
        world.timeline.held_share = 0.0
        return world

    return get


def most_connections(sites):
    return {count for site in sites for count in site.most_connections.values()}


@pytest.mark.parametrize(
    ("keys", "count"),
    [([{}, {}], 8), ([{KEY: 3}, {}], 3), ([{}, {KEY: 1}], 1), ([{KEY: 1}, {KEY: 16}], 1)],
    ids=["nothing set", "three", "off where dialling", "off where listening"],
)
async def test_a_pair_uses_as_many_connections_as_both_allow(keys, count, calm_world):
    async with distant_swarm(calm_world(), keys, rounds=2) as sites:
        pass
    check_healthy(sites, 2)
    assert most_connections(sites) == {count}
    assert SINGLE_ROUND / count < sites[0].seconds[-1] < SINGLE_ROUND / count + 1.5


async def test_a_newcomer_downloads_the_model_over_several_connections(calm_world):
    async with distant_swarm(calm_world(), [{}, {}], rounds=1, megabytes=15) as sites:
        pass
    assert sites[1].joining_seconds < 12  # one connection needs 25 s


async def test_a_short_path_gets_no_further_connection(calm_world):
    async with distant_swarm(calm_world(), [{}, {}], rounds=1, delay=0.002) as sites:
        pass
    assert most_connections(sites) == {1}


async def test_further_connections_close_if_the_link_is_the_limit(calm_world):
    seen = []

    async def look(site, round):
        await trio.sleep(2)
        seen.append((len(site.further_connections()), site.machine.num_dials))

    link = {"rate": 1.25e6, "connection_rate": math.inf}
    async with distant_swarm(
        calm_world(), [{}, {}], rounds=4, megabytes=5, train=look, **link
    ) as sites:
        pass
    assert most_connections(sites) == {8}
    assert [count for count, _ in seen[-4:]] == [0] * 4
    assert sorted(seen[-2:]) == sorted(seen[-4:-2])  # and nobody has dialled again


async def test_a_peer_without_the_protocol_is_not_dialled_again(calm_world):
    async def train(site, round):
        if site is sites[0]:
            site.peer.local.host.remove_handler(PROTOCOL_ID)
            site.peer.member.connection.parallel._per_peer = lambda: 1
        await trio.sleep(1)

    async with distant_swarm(calm_world(), [SAME] * 2, rounds=2, train=train) as sites:
        pass
    check_healthy(sites, 2)
    assert most_connections(sites) == {1}
    assert sum(site.machine.num_dials for site in sites) <= 2


@pytest.mark.parametrize("error", [errno.ECONNREFUSED, errno.ETIMEDOUT], ids=errno.errorcode.get)
async def test_a_firewall_that_refuses_them_is_no_fault(error, calm_world):
    dials = {}

    async def train(site, round):
        site.machine.host.inbound = error
        await trio.sleep(40)
        dials[round] = sum(each.machine.num_dials for each in sites)

    async with distant_swarm(calm_world(), [SAME] * 2, rounds=3, train=train) as sites:
        pass
    check_healthy(sites, 3)
    assert most_connections(sites) == {1}
    assert dials[1] < dials[2] == dials[3]


async def test_connections_that_a_nat_forgets_during_training_cost_seconds(calm_world):
    async def train(site, round):
        if round == 3:
            for connection in site.further_connections():
                site.forget(connection)
        await trio.sleep(300 if round == 3 else 1)

    async with distant_swarm(calm_world(), [{}, {}], rounds=4, train=train) as sites:
        pass
    check_healthy(sites, 4)
    _, usual, stalled, after = sites[0].seconds
    assert usual + 1 < stalled < usual + 5
    assert after < usual + 1


@pytest.mark.slow
@pytest.mark.seeds(2)
async def test_faults_of_single_connections_cost_no_round(request):
    """The seed draws the sites, their training, the holds of tasks, and many faults."""
    world = world_of(request)
    rng = world.timeline.rng
    training = rng.choice((1, 1, 10, 60))
    mode = rng.choice(("reduce", "reduce", "swarm"))
    kinds = []

    async def train(site, round):
        await trio.sleep(training)

    async def disturb():
        while not any(site.reports[2:] for site in sites):
            await trio.sleep(rng.uniform(0, 2 + training / 3))
            site = rng.choice(sites)
            if site.done.is_set() or not (further := site.further_connections()):
                continue
            kinds.append(rng.choice(("cut", "forget", "refuse")))
            if kinds[-1] == "refuse":
                site.machine.host.inbound = errno.ECONNREFUSED
                await trio.sleep(rng.uniform(0, 3))
                site.machine.host.inbound = 0
                continue
            for connection in rng.sample(further, rng.choice((1, 1, len(further)))):
                getattr(site, kinds[-1])(connection)

    keys = [{"federate.mode": mode}] * rng.choice((2, 3))
    async with distant_swarm(world, keys, rounds=3, train=train, megabytes=5) as sites:
        await until(lambda: all(site.peer.addrs for site in sites))
        await disturb()

    check_healthy(sites, 3)
    assert kinds
    for site in sites:
        opened = [each for each in site.history if isinstance(each, EdgeChanged) and each.seconds]
        assert len(opened) == len(sites) - 1  # no stream has noticed a fault
        assert max(site.seconds) < 30
