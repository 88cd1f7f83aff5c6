"""Real peers aggregate with each rule: all get the same result, and the correct one."""

from pathlib import Path

import numpy as np
import pytest
import torch

from p2pfl_torrent import Aggregator, register_aggregator
from tests.peer.swarms import Member, all_done, swarm


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["fedprox", "fedmedian", "trimmed_mean", "krum", "multi_krum"])
async def test_all_peers_get_identical_models(name: str) -> None:
    no_liars = {"byzantine": 0} if name.endswith("krum") else {}
    async with swarm(4, federate={"aggregator": name, **no_liars}) as members:
        await all_done(members)
    for round in (0, 1):
        assert len({member.reports[round].model_hash for member in members}) == 1
        assert {member.reports[round].closed_by for member in members} == {"complete"}
        assert {member.reports[round].untouched for member in members} == {0}
    first = list(members[0].model.parameters())
    for member in members[1:]:
        for mine, others in zip(first, member.model.parameters(), strict=True):
            assert torch.equal(mine, others)


@pytest.mark.thorough
async def test_fedmedian_returns_the_median() -> None:
    trained: dict[int, np.ndarray[tuple[int, ...], np.dtype[np.float64]]] = {}

    async def record_weights(member: Member, round: int) -> None:
        weight = next(member.model.parameters())
        trained[member.number] = weight.detach().numpy().astype(np.float64)

    async with swarm(
        3,
        before_exchange=record_weights,
        federate={"aggregator": "fedmedian", "total_round_num": 1},
    ) as members:
        await all_done(members)
    merged = next(members[0].model.parameters()).detach().numpy()
    np.testing.assert_array_equal(merged, np.median(list(trained.values()), axis=0))


async def test_the_report_counts_chunks_without_merged_updates() -> None:
    select_none = Aggregator("test_nobody", is_weighted=False, choose=lambda distances: [])
    register_aggregator(select_none.name, lambda terms: select_none)
    values = {"aggregator": select_none.name, "total_round_num": 1}
    async with swarm(2, federate=values) as members:
        await all_done(members)
    for member in members:
        [report] = member.reports
        assert report.untouched == report.owners[0].total > 1


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["fedadam", "fedyogi", "fedadagrad", "nesterov"])
async def test_all_peers_have_the_same_optimizer_state(name: str, tmp_path: Path) -> None:
    async with swarm(3, state_dirs=tmp_path, federate={"aggregator": name}) as members:
        await all_done(members)
    for round in (0, 1):
        assert len({member.reports[round].model_hash for member in members}) == 1
        assert members[0].reports[round].agreement == 1.0
    files = [tmp_path / str(k) / "checkpoints" / "round-2.safetensors" for k in (1, 2, 3)]
    assert len({file.read_bytes() for file in files}) == 1
    weights = 4 * sum(weight.numel() for weight in members[0].model.parameters())
    assert files[0].stat().st_size > (2 if name == "nesterov" else 3) * weights
