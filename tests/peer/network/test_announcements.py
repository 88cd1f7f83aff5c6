"""Real peers announce their new chunks in the way that ``bittorrent.announcements`` says."""

from collections import Counter

import pytest

from p2pfl_torrent.config import PeerConfig, config_warnings
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.transfer.messages import Availability, Have
from tests.peer.swarms import all_done, swarm

STEADY = (2, 3)


def way_of(effect):
    """Return how an effect announces chunks that its peer has not merged; None if it does not."""
    if isinstance(effect, ev.PublishAvailability):
        return "pubsub"
    message = effect.message if isinstance(effect, ev.ToFetcher) else None
    is_new = isinstance(message, Availability) and not all(e.counted_in for e in message.updates)
    return "streams" if is_new or isinstance(message, Have) else None


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("keys", "way"), [({}, "pubsub"), ({"announcements": "streams"}, "streams")]
)
async def test_a_healthy_ring_announces_new_chunks_in_one_way_only(keys, way, monkeypatch):
    ways = Counter()
    decide = ExchangeMachine.decide

    def counting(machine, now):
        effects = decide(machine, now)
        if machine.round in STEADY:
            ways.update(filter(None, map(way_of, effects)))
        return effects

    monkeypatch.setattr(ExchangeMachine, "decide", counting)
    async with swarm(
        4,
        federate={"mode": "swarm", "total_round_num": 4},
        topology={"type": "ring"},
        bittorrent=keys,
    ) as members:
        await all_done(members)
    assert set(ways) == {way}
    assert {report.closed_by for member in members for report in member.reports} == {"complete"}


@pytest.mark.parametrize(
    ("mode", "is_read"), [("swarm", True), ("reduce", False), ("neighbour", False), ("auto", False)]
)
def test_other_modes_warn_that_they_do_not_read_the_key(mode, is_read):
    keys = {"federate.mode": mode, "topology": "full", "bittorrent.announcements": "streams"}
    warnings = "".join(config_warnings(PeerConfig.from_mapping(keys)))
    assert ("bittorrent.announcements is set, but has an effect only" not in warnings) == is_read
