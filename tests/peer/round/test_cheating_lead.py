"""Real peers in the mode ``reduce``, of which one signs wrong averages."""

import numpy as np
import pytest
from msgspec.structs import replace

from p2pfl_torrent import AverageRejected
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.round.round_merger import RoundMerger
from simulation.simulated_jobs import shifted
from tests.peer.round.test_modes import flat
from tests.peer.swarms import all_done, swarm


async def shift(merger, job):
    averages = await COMPUTE(merger, job)
    start = merger._storage.checkpoint(job.round - 1)
    return shifted(averages, merger._layout.averages, start)


async def omit(merger, job):
    tasks = (t if t.check else ev.ChunkTask(t.chunk, t.sources[1:]) for t in job.tasks)
    return await COMPUTE(merger, replace(job, tasks=tuple(tasks)))


COMPUTE = RoundMerger.average


@pytest.mark.thorough
@pytest.mark.parametrize(("cheat", "reason"), [(shift, "another result"), (omit, "left out")])
async def test_wrong_averages_are_outvoted(cheat, reason, monkeypatch):
    trained, cheaters = {}, []

    async def record_weights(member, round):
        trained[member.number] = flat(member)

    async def compute(merger, job, *arguments):
        cheaters.append(merger._context.local)  # the first lead with a job cheats
        is_cheater = merger._context.local == cheaters[0]
        return await (cheat if is_cheater else COMPUTE)(merger, job, *arguments)

    monkeypatch.setattr(RoundMerger, "average", compute)
    federate = {"mode": "reduce", "total_round_num": 1}
    async with swarm(4, before_exchange=record_weights, federate=federate) as members:
        await all_done(members)
    weights = [member.num_samples for member in members]
    expected = np.average([trained[each.number] for each in members], axis=0, weights=weights)
    for member in members:
        np.testing.assert_allclose(flat(member), expected, rtol=2e-7, atol=1e-9)
        rejections = member.events_of(AverageRejected)
        assert {each.member for each in rejections} == {cheaters[0]}
        assert any(reason in each.reason for each in rejections)
