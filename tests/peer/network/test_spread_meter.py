"""On a ring, tree or mesh, round 1 is exact if all links are fast, and else hardly slower."""

import math

import pytest
import trio

from p2pfl_torrent.peer.network.link_meters import SpreadMeter
from tests.peer.network.distant_sites import Site, briefly, world_of
from tests.peer.swarms import has_layers, until

FAST = 12.5e6  # bytes per second
SLOW = 32e3


def add_site(
    request, sites, topology, rate, *, count, first_number=0, delay=0.005, rounds=2, size=0.25
):
    world = world_of(request)
    world.timeline.held_share = 0.0
    keys = {
        "federate.mode": "auto",
        "chunk.compression": "progressive",
        "federate.start_weights": "same",
        "topology.type": topology,
        "peers": count,
        "rounds": rounds,
    }
    if sites:
        keys["address"] = list(sites[0].peer.addrs)
    link = {"rate": rate, "delay": delay, "connection_rate": math.inf}
    sites.append(Site(world, first_number + len(sites), size, keys, **link))
    return sites[-1]


async def first_round(request, topology, rates, **options):
    """Return whether round 1 had layers, and its seconds, with the time for joining."""
    sites = []
    async with trio.open_nursery() as nursery:
        for rate in rates:
            site = add_site(request, sites, topology, rate, count=len(rates), **options)
            nursery.start_soon(site.run, briefly)
            await until(lambda: bool(sites[0].peer.addrs))
        await until(lambda: all(site.reports for site in sites))
        nursery.cancel_scope.cancel()
    assert len({site.reports[0].model_hash for site in sites}) == 1
    seconds = max(site.joining_seconds + site.seconds[0] for site in sites)
    return has_layers(sites[0].reports[0]), seconds


FAR_APART = pytest.mark.xfail(reason="with most keys, round 1 has layers", strict=False)


@pytest.mark.parametrize(
    ("topology", "delay"),
    [
        ("ring", 0.005),
        ("tree", 0.005),
        ("mesh", 0.005),
        pytest.param("ring", 0.05, marks=FAR_APART),
    ],
)
async def test_round_1_is_exact_on_fast_links(request, topology, delay):
    is_layered, _ = await first_round(request, topology, [FAST] * 4, delay=delay)

    assert not is_layered


@pytest.mark.thorough
async def test_a_late_site_begins_with_an_exact_update(request):
    sites = []
    async with trio.open_nursery() as nursery:
        for number in range(4):
            if number == 3:
                await until(lambda: bool(sites[0].reports))
            site = add_site(request, sites, "ring", FAST, count=3, rounds=20)
            nursery.start_soon(site.run, briefly)
            await until(lambda: bool(sites[0].peer.addrs))
        await until(lambda: len(sites[3].reports) > 1)
        nursery.cancel_scope.cancel()

    assert not any(has_layers(report) for site in sites for report in site.reports)


@pytest.mark.thorough
@pytest.mark.parametrize("rates", [[SLOW] * 4, [*[FAST] * 5, SLOW]], ids=["all", "a distant one"])
async def test_slow_links_cost_round_1_at_most_a_tenth_more(request, rates, monkeypatch):
    is_layered, seconds = await first_round(request, "ring", rates, size=1)
    monkeypatch.setattr(SpreadMeter, "measure", staticmethod(trio.lowlevel.checkpoint))
    _, without_probes = await first_round(request, "ring", rates, size=1, first_number=len(rates))

    assert is_layered
    assert seconds < 1.1 * without_probes
