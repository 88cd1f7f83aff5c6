"""A lead cannot choose the weights that a round is merged from, however many chunks it leads."""

import torch
from torch import nn

from p2pfl_torrent.core.round.round_merger import RoundMerger
from tests.peer.sites import Sites, are_equal, mean

LAYERS = {"federate": {"mode": "auto"}, "chunk": {"progressive_share": 0.1}}


async def test_the_lead_of_all_chunks_cannot_name_other_start_weights(tmp_path, monkeypatch):
    sites = Sites(tmp_path, 4, LAYERS, {"federate": {"total_round_num": 3}})
    sign = RoundMerger.sign
    starts = {}
    falsified = set()

    async def sign_with_old_start(merger, job, averages, start_hash):
        starts.setdefault(job.round, start_hash)
        if merger._context.local == sites.ids[3] and job.round == 2:
            start_hash = starts[1]
            falsified.update(averages)
        return await sign(merger, job, averages, start_hash)

    def claim_uplink(number):
        return {"network": {"uplink": "1 Gbit" if number == 3 else "10 Mbit"}}

    monkeypatch.setattr(RoundMerger, "sign", sign_with_old_start)
    torch.manual_seed(0)
    everybody = await sites.run(nn.Linear(128, 128), changes=claim_uplink)

    first = everybody[0]
    assert len(falsified) == first.reports[2].owners[0].total
    assert all(are_equal(site.after[2], first.after[2]) for site in everybody[:3])
    expected = mean([site.trained[2] for site in everybody], [1] * 4)["weight"]
    undone = first.starts[2]["weight"] - first.starts[1]["weight"]
    assert (first.after[2]["weight"] - expected).norm() < undone.norm() / 2
