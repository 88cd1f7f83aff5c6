"""Real peers measure their uplinks, and agree on them."""

import pytest

from p2pfl_torrent.peer.network import link_meters
from p2pfl_torrent.protocols import probe_protocol
from tests.peer.swarms import LAYERS, all_done, swarm

SHORT = 10  # bytes


@pytest.fixture
def probes(monkeypatch):
    """The number of streams of each long probe. The k-th really runs, but reports k MB/s."""
    found, measure = [], probe_protocol.measure_uplink

    async def measure_uplink(streams, size, on_answer):
        rate = await measure(streams, size, on_answer)
        assert rate > 0
        if size == SHORT:
            return rate
        found.append(len(streams))
        return 1_000_000 * len(found)

    monkeypatch.setattr(link_meters, "SHORT_PROBE_BYTES", SHORT)
    monkeypatch.setattr(link_meters, "LONG_PROBE_MODEL_BYTES", 0)
    monkeypatch.setattr(probe_protocol, "measure_uplink", measure_uplink)
    return found


async def test_all_members_know_the_measured_uplinks_before_their_first_update(
    probes, monkeypatch, processor_clock
):
    monkeypatch.setattr(link_meters, "MIN_MODEL_BYTES", 0)
    weights = []

    async def note_weights(member, round):
        if round == 1:
            candidates = member.exchange_driver.machine.route.state.committees.candidates
            weights.append({peer: each.weight for peer, each in candidates.items()})

    async with swarm(3, before_exchange=note_weights, **LAYERS) as members:
        await all_done(members)

    assert len(probes) == 3
    assert weights[0] == weights[1] == weights[2]
    assert sorted(weights[0].values()) == [0.5, 1.0, 1.5]


@pytest.mark.thorough
@pytest.mark.parametrize(
    "sections",
    [{**LAYERS, "network": {"uplink": 10}}, {"federate": {"mode": "swarm"}}],
    ids=["a given uplink", "the mode swarm"],
)
async def test_nothing_is_sent_where_it_is_of_no_use(probes, monkeypatch, sections):
    monkeypatch.setattr(link_meters, "MIN_MODEL_BYTES", 0)

    async with swarm(2, **sections) as members:
        await all_done(members)

    assert not probes
