"""A peer on a slow link follows a neighbour's cut merge, but not on one member's word."""

import pytest

from p2pfl_torrent.core.routes.everybody import EverybodyRoute
from simulation import Link
from tests.simulation.test_progressive_rounds import FAST, PROGRESSIVE, Learner, unstarted

pytestmark = [pytest.mark.thorough, pytest.mark.first_level]


class Small(Learner):
    shape = (200, 400)


def finished(links, topology, deadline, rounds):
    settings = PROGRESSIVE | {"topology.type": topology, "bittorrent.timeout": deadline}
    run = unstarted(links, settings, rounds, learner=Small)
    run.run()
    return run


@pytest.mark.parametrize(("topology", "downlink"), [("ring", 1e4), ("full", 3e4)])
def test_a_member_that_has_merged_everything_confirms_no_omission(monkeypatch, topology, downlink):
    announce = EverybodyRoute.announce_merge

    def omit_site_3(route, merged):
        if route.local == "4":
            merged = [each for each in merged if each.manifest.owner != "3"]
        return announce(route, merged)

    monkeypatch.setattr(EverybodyRoute, "announce_merge", omit_site_3)
    run = finished(
        [Link(FAST, downlink)] * 3 + [Link(FAST, FAST)] * 2, topology, deadline=90, rounds=3
    )
    for site in "012":
        for close in run.world.nodes[site].closed.values():
            assert "3" in {each.manifest.owner for each in close.contributions}


def test_a_site_that_lags_on_a_ring_follows_a_cut_round_without_waiting_for_its_deadline():
    links = [Link(2500, 15_000) if site in (3, 5, 6) else Link(FAST, 3 * FAST) for site in range(8)]
    run = finished(links, "ring", deadline=10, rounds=5)
    ended = {each.round: each.at for each in run.outcomes if each.peer == "3"}
    assert run.world.nodes["3"].closed[5].closed_by == "deadline"
    assert ended[5] - ended[4] < 2  # it trains for a second
