"""A codec with ``keeps_rounding`` keeps the common model in float32."""

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.model.codecs.codec import largest_finite, narrow, widen
from p2pfl_torrent.core.model.codecs.floats import Plain
from p2pfl_torrent.core.model.rounding_errors import round_with_error
from p2pfl_torrent.peer.export.model_export import export_model
from tests.peer.sites import REDUCE, Sites

ROUNDS = {"federate": {"total_round_num": 3}}
NESTEROV = {"federate": {"aggregator": "nesterov", "server_lr": 0.5, "server_beta1": 0.25}}


class Keeping(Plain):
    keeps_rounding = True


async def changes_in_steps(tmp_path, dtype, *settings):
    """Run three rounds whose mean change is a third of a step, and return each round's total."""
    model, step = nn.Linear(64, 64).to(dtype), torch.finfo(dtype).eps
    nn.init.ones_(model.weight)

    async def train(site, round):
        with torch.no_grad():
            site.model.weight[site.number :: 3] += step

    sites = await Sites(tmp_path, 3, ROUNDS, *settings).run(model, train, samples=10)

    assert len({site.reports[3].model_hash for site in sites}) == 1
    assert torch.equal(sites[0].model.bias, model.bias)
    return [float((sites[0].after[k]["weight"].unique() - 1) / step) for k in (1, 2, 3)]


@pytest.mark.thorough
async def test_other_codecs_round_small_changes_away(tmp_path):
    assert await changes_in_steps(tmp_path, torch.bfloat16) == [0, 0, 0]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("dtype", "settings", "expected"),
    [
        (torch.bfloat16, [], [0, 1, 1]),  # 0.33, 0.67, 1
        (torch.float16, [REDUCE], [0, 1, 1]),
        (torch.bfloat16, [REDUCE, NESTEROV], [0, 0, 1]),  # 0.21, 0.43, 0.65
    ],
    ids=["swarm", "reduce", "nesterov"],
)
async def test_small_changes_add_up(tmp_path, monkeypatch, dtype, settings, expected):
    monkeypatch.setitem(CODECS, "none", Keeping())

    assert await changes_in_steps(tmp_path, dtype, *settings) == expected

    state_dir = next(tmp_path.glob("**/checkpoints")).parent
    export_model(state_dir, tmp_path / "model.safetensors")
    assert set(load_file(tmp_path / "model.safetensors")) == {"weight", "bias"}


@pytest.mark.parametrize("dtype", ["BF16", "F16"])
def test_weights_and_error_are_the_exact_result_and_stay_without_a_change(dtype):
    result = np.random.default_rng(0).standard_normal(100_000).astype(np.float32)
    result[:2] = -0.0, 1 + (2.0**-8 if dtype == "BF16" else 2.0**-11)  # a sign and a tie

    weights, error = round_with_error(dtype, result, np.zeros_like(result))
    again = round_with_error(dtype, widen(dtype, weights), error)

    assert weights.tobytes() == narrow(dtype, result).tobytes()
    assert np.array_equal(widen(dtype, weights) + error, result)
    assert [each.tobytes() for each in again] == [weights.tobytes(), error.tobytes()]


@pytest.mark.parametrize("dtype", ["BF16", "F16"])
def test_a_rounding_error_neither_causes_nor_removes_infinity(dtype):
    largest = largest_finite(dtype)
    result = np.array([largest, -np.inf], np.float32)

    weights, error = round_with_error(dtype, result, np.full(2, largest / 300, np.float32))

    assert widen(dtype, weights).tolist() == [largest, -np.inf]
    assert not error.any()
