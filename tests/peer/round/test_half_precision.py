"""Changes below half a step of a 16-bit weight add up, whatever way the averages take."""

from functools import partial

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from p2pfl_torrent.core.model.chunking import slice_of
from p2pfl_torrent.core.model.thresholds import make_thresholds, round_by_thresholds
from p2pfl_torrent.core.round.patches import apply_patch
from p2pfl_torrent.core.terms.run_rules import RunRules
from p2pfl_torrent.peer import peer_runner
from p2pfl_torrent.peer.export.model_export import export_model
from p2pfl_torrent.peer.joining.swarm_setup import make_setup
from p2pfl_torrent.peer.weights.weight_sharing import WeightSharing
from p2pfl_torrent.store.store_errors import StoreError
from tests.peer.sites import OVERLAP, REDUCE, SECURE, Sites, are_equal

ROUNDS = {"federate": {"total_round_num": 3}, "swarm": {"seed": 5}}
AUTO = {"federate": {"mode": "auto"}}
LAYERS = {"chunk": {"compression": "progressive", "progressive_share": 0.1}}
GROUPS = {"federate": {"mode": "reduce"}, "topology": {"type": "groups", "group_size": 4}}
NESTEROV = {"federate": {"aggregator": "nesterov", "server_lr": 0.5, "server_beta1": 0.25}}
BF16 = torch.bfloat16
F16 = torch.float16


def codec(name):
    return {"chunk": {"compression": name}}


def make_model(dtype):
    model = nn.Linear(192, 192)
    model.register_buffer("measured", torch.ones(192))
    nn.init.ones_(model.weight)
    nn.init.constant_(model.bias, 0.3)
    return model.to(dtype)


async def run(sites, model):
    """Run rounds in which one of the sites moves each weight by a step; return the first site."""

    async def train(site, round):
        for tensor in (site.model.weight.data, site.model.measured):
            tensor[site.number :: sites.count] += torch.finfo(tensor.dtype).eps

    first, *others = await sites.run(model, train)

    assert all(are_equal(first.final, each.final) for each in others)
    assert torch.equal(first.final["bias"].view(torch.int16), model.bias.data.view(torch.int16))
    return first


def steps(weight):
    return (weight.float() - 1) / torch.finfo(weight.dtype).eps


EXACT = {
    "auto": (BF16, 3, [AUTO]),
    "swarm": (F16, 3, []),
    "reduce": (F16, 3, [REDUCE, {"chunk": {"num_chunks": 7}}]),
    "a codec of 16 bits": (BF16, 3, [REDUCE, codec("bf16")]),
    "groups": (BF16, 8, [GROUPS]),
    "groups that offer layers": (BF16, 8, [GROUPS, codec("progressive")]),
}


@pytest.mark.parametrize(("dtype", "count", "settings"), EXACT.values(), ids=EXACT)
async def test_an_exact_mean_is_rounded_once(tmp_path, dtype, count, settings):
    model = make_model(dtype)
    model.bias.data[0] = -0.0
    sites = Sites(tmp_path, count, ROUNDS, *settings)

    site = await run(sites, model)

    for round, start in site.starts.items():
        mean = (start["weight"].double() + torch.finfo(dtype).eps / count).float().numpy()
        thresholds = make_thresholds(5, round, "weight", 0)
        expected = round_by_thresholds("BF16" if dtype == BF16 else "F16", mean, thresholds)
        assert site.after[round]["weight"].view(torch.int16).numpy().tobytes() == expected.tobytes()
    assert torch.equal(site.final["measured"], model.measured)
    stored = load_file(sites.state_dir(0) / "checkpoints" / "round-3.safetensors")
    assert stored.keys() == model.state_dict().keys()


OTHERS = {
    "secure sums": (BF16, 3, [SECURE], 1.0),
    "secure sums in float16": (F16, 3, [SECURE], 1.0),
    "layers": (BF16, 3, [REDUCE, LAYERS], 1.0),
    "layers in the mode swarm": (F16, 3, [LAYERS], 1.0),
    "layers in groups": (BF16, 8, [GROUPS, LAYERS], 3 / 8),
    "int8": (BF16, 3, [REDUCE, codec("int8"), {"chunk": {"delta": True}}], 1.0),
    "topk": (F16, 3, [REDUCE, codec("topk"), {"chunk": {"topk_share": 0.4}}], 1.0),
    "overlap": (BF16, 3, [AUTO, OVERLAP], 1.0),
    "clipping": (BF16, 3, [REDUCE, {"federate": {"clip_norm": 3}}], 1.0),
    "nesterov": (BF16, 3, [AUTO, NESTEROV], 0.65),
}


@pytest.mark.parametrize(("dtype", "count", "settings", "moved"), OTHERS.values(), ids=OTHERS)
async def test_small_changes_add_up(tmp_path, dtype, count, settings, moved):
    site = await run(Sites(tmp_path, count, ROUNDS, *settings), make_model(dtype))

    assert float(steps(site.final["weight"]).mean()) == pytest.approx(moved, rel=0.1)


async def test_a_patch_is_rounded_by_the_thresholds_of_its_round(tmp_path, monkeypatch):
    store_patch = WeightSharing._store_patch
    are_right = {}

    async def store_and_apply(sharing, context, close, merged):
        await store_patch(sharing, context, close, merged)
        state_dir = sharing._checkpoints.directory.parent
        start, result = map(context.storage.checkpoint, (close.round - 1, close.round))

        def compare(part, rows):
            expected = slice_of(result[context.plan.state.tensors[part.tensor].name], part)
            are_right.setdefault(close.round, set()).add(rows.tobytes() == expected.tobytes())

        for file in state_dir.glob(f"patches/*{close.round}*"):
            apply_patch(context.plan, file.read_bytes(), start, compare)

    monkeypatch.setattr(WeightSharing, "_store_patch", store_and_apply)
    await run(Sites(tmp_path, 3, ROUNDS, REDUCE, LAYERS), make_model(BF16))

    assert are_right == {1: {True}, 2: {True}}


OLDER = {
    "rounding errors": (F16, [AUTO], [0, 1, 1]),  # 0.33, 0.67, 1
    "nesterov": (BF16, [AUTO, NESTEROV], [0, 0, 1]),  # 0.21, 0.43, 0.65
    "nearest": (BF16, [], [0, 0, 0]),
}


@pytest.mark.parametrize(("dtype", "settings", "expected"), OLDER.values(), ids=OLDER)
async def test_sites_round_as_an_older_founder_does(
    tmp_path, monkeypatch, dtype, settings, expected
):
    makers = iter(
        [partial(make_setup, rules=RunRules(has_thresholds=False)), make_setup, make_setup]
    )
    monkeypatch.setattr(peer_runner, "make_setup", lambda *arguments: next(makers)(*arguments))
    sites = Sites(tmp_path, 3, ROUNDS, *settings)

    site = await run(sites, make_model(dtype))

    assert [float(steps(each["weight"]).unique()) for each in site.after.values()] == expected
    export_model(sites.state_dir(1), tmp_path / "model.safetensors")
    assert load_file(tmp_path / "model.safetensors").keys() == site.final.keys()


async def test_an_older_run_names_the_key_that_has_changed(tmp_path, monkeypatch):
    sites = Sites(tmp_path, 2, ROUNDS)
    with monkeypatch.context() as patch:
        patch.setattr(
            peer_runner, "make_setup", partial(make_setup, rules=RunRules(has_thresholds=False))
        )
        await run(sites, make_model(BF16))

    sites.settings["chunk"] = {"block_size": 1 << 15}
    refusal = pytest.RaisesExc(StoreError, match=r"chunk\.block_size differs")
    with pytest.RaisesGroup(refusal, flatten_subgroups=True):
        await sites.run(make_model(BF16), only=[0])
