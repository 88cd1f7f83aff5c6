"""What is left out as frozen or private is watched, under every wrapper and quantisation."""

import copy
import warnings

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import (
    checkpoint_wrapper,
    offload_wrapper,
)
from torch.nn.utils import parametrize

from p2pfl_torrent import P2PFLWarning, Peer, PeerConfig, UpdateError
from p2pfl_torrent.learning.state import describe
from tests.peer.sites import Sites, are_equal, mean, nudge, rounded

AUTO = {"federate": {"mode": "auto"}}


def alone(**values):
    usual = {"federate__client_num": 1, "federate__mode": "auto", "bittorrent__enable": False}
    return PeerConfig().with_values(**usual | values)


def with_teacher(dtype=torch.float32):
    torch.manual_seed(0)
    student = nn.Linear(100, 100, dtype=dtype)
    return nn.ModuleDict(
        {"student": student, "teacher": copy.deepcopy(student).requires_grad_(False)}
    )


def swap_two(layer):
    layer.weight.data[50, [2, 4]] = layer.weight.data[50, [4, 2]]


CHANGES = {
    "in place": lambda layer: layer.weight.mul_(0.99),
    "through data": lambda layer: layer.weight.data.neg_(),
    "one bit through numpy": lambda layer: layer.weight.numpy().view("u1")[7, 8:9].__ixor__(1),
    "the last value": lambda layer: layer.weight.data[-1, -1].zero_(),
    "two values swapped": swap_two,
    "rows swapped": lambda layer: setattr(layer.weight, "data", layer.weight.roll(1, 0)),
    "replaced": lambda layer: setattr(layer, "weight", nn.Parameter(layer.weight + 1, False)),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_frozen_tensor_that_changes_is_named_before_the_update_leaves(change):
    model = with_teacher()
    with Peer(alone(), model) as peer:
        model.teacher.weight.data = model.teacher.weight.t().contiguous().t()  # the same values
        peer.exchange(1)
        model.teacher.weight.data = model.teacher.weight.contiguous()
        CHANGES[change](model.teacher)
        for _ in range(2):  # a program may catch the error
            with pytest.raises(UpdateError, match=r"changed teacher\.weight, but.*frozen: send"):
                peer.exchange(1)
        assert peer.statistics().round == 2


def test_a_frozen_tensor_that_is_removed_is_named():
    model = with_teacher()
    with Peer(alone(), model) as peer:
        del model.teacher.weight
        with pytest.warns(P2PFLWarning, match=r"teacher\.weight were removed"):
            peer.exchange(1)


def test_a_frozen_tensor_may_need_gradients_or_be_cast_as_long_as_it_keeps_its_values():
    model = with_teacher()
    with Peer(alone(), model) as peer:
        model.teacher.requires_grad_()
        peer.exchange(1)
        model.teacher.requires_grad_(False).half().float()
        peer.exchange(1)
        model.teacher.bfloat16()
        peer.exchange(1)
        model.teacher.float().weight.mul_(2)
        with pytest.raises(UpdateError, match=r"changed teacher\.weight"):
            peer.exchange(1)


def test_a_frozen_embedding_may_shorten_its_rows():
    model = nn.Sequential(nn.Embedding(4, 50, max_norm=1).requires_grad_(False), nn.Linear(50, 1))
    with Peer(alone(), model) as peer:
        model(torch.arange(4))
        assert peer.exchange(1).round == 1


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_an_adapter_may_be_merged_and_unmerged_but_not_left_merged(dtype):
    model = with_teacher(dtype)
    model.teacher.merged = False
    weight = model.teacher.weight
    before = weight.clone()
    product = 0.02 * torch.randn_like(weight)
    with Peer(alone(), model) as peer:
        weight.add_(product).sub_(product)
        assert not torch.equal(weight, before)
        peer.exchange(1)
        weight.add_(product)
        with pytest.raises(UpdateError, match=r"changed teacher\.weight"):
            peer.exchange(1)


def test_an_excluded_tensor_may_change_and_a_new_one_is_named():
    model = with_teacher()
    with Peer(alone(chunk__exclude=["teacher.*"]), model) as peer:
        model.teacher.weight.add_(1)
        peer.exchange(1)
        model["head"] = nn.Linear(2, 2, bias=False)
        with pytest.warns(P2PFLWarning, match=r"does not exchange head\.weight, so"):
            peer.exchange(1)


@pytest.mark.thorough
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(
    "settings", [{"aggregator": "fedadam"}, {"aggregator": "nesterov", "mode": "auto"}]
)
async def test_a_moving_average_that_is_sent_gets_the_plain_mean(settings, dtype, tmp_path):
    async def train(site, round):
        await nudge(site, round)
        site.model.teacher.weight.lerp_(site.model.student.weight.detach(), 0.5)

    run = Sites(
        tmp_path, 2, {"federate": settings, "chunk": {"frozen": "send", "compression": "none"}}
    )
    sites = await run.run(with_teacher(dtype), train)
    means = mean([site.trained[2] for site in sites], [1, 1])
    assert are_equal(sites[0].final, sites[1].final)
    expected = {name: rounded(each, dtype, name, round=2) for name, each in means.items()}
    assert torch.equal(sites[0].final["teacher.weight"], expected["teacher.weight"])
    assert not torch.equal(sites[0].final["student.weight"], expected["student.weight"])


def test_a_copy_that_needs_gradients_and_has_no_optimizer_is_named():
    model = with_teacher().requires_grad_()
    optimizers = [torch.optim.SGD(part.parameters()) for part in model.values()]
    config = alone(federate__aggregator="nesterov")
    with pytest.warns(P2PFLWarning, match=r"does not train teacher\.weight.*moving average"):
        Peer(config, model, optimizer=optimizers[0])
    with pytest.warns(P2PFLWarning, match="reset does not apply there"):
        Peer(alone(federate__on_merge="reset"), model, optimizer=optimizers[0])
    Peer(config, model, optimizer=optimizers)


async def test_reset_reaches_several_and_inner_optimizers(tmp_path):
    class Outer:
        def __init__(self, inner):
            self.inner, self.param_groups, self.step = [inner], inner.param_groups, inner.step

    optimizers, moved = {}, []

    def options(site):
        student, teacher = (part.parameters() for part in site.model.values())
        inner = torch.optim.SGD(student, lr=0.1, momentum=0.9)
        optimizers[site.number] = [Outer(inner), torch.optim.Adagrad(teacher, lr=0.1)]
        return {"optimizer": optimizers[site.number]}

    async def train(site, round):
        for parameter in site.model.parameters():
            parameter.grad = torch.ones_like(parameter)
        for optimizer in optimizers[site.number]:
            optimizer.step()
        moved.extend((site.starts[round][n] - p).mean().item() for n, p in site.final.items())

    run = Sites(tmp_path, 2, {"federate": {"on_merge": "reset"}})
    await run.run(with_teacher().requires_grad_(), train, options=options)
    assert moved == pytest.approx([0.1] * 16, rel=1e-4)
    assert run.warnings == []


class Renaming(nn.Module):
    """Hides itself from the state_dict, as the wrappers of several libraries do."""

    def __init__(self, inner):
        super().__init__()
        self.inner = inner

    def state_dict(self, *args, **kwargs):
        return self.inner.state_dict(*args, **kwargs)


def parametrized(block):
    parametrize.register_parametrization(block[1], "weight", nn.Identity())
    return block


def with_activation(block):
    block[1].activation = nn.ReLU()  # as timm's norm layers have
    return block


@pytest.mark.parametrize(
    "wrap",
    [
        checkpoint_wrapper,
        offload_wrapper,
        lambda block: checkpoint_wrapper(nn.DataParallel(block)),
        lambda block: nn.DataParallel(checkpoint_wrapper(block)),
        Renaming,
        parametrized,
        with_activation,
    ],
)
def test_norm_layers_stay_local_under_every_wrapper(wrap):
    model = nn.Sequential(wrap(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))))
    assert [t.name for t in describe(model, norm_policy="local").tensors] == [
        "0.0.weight",
        "0.0.bias",
    ]
    assert not [
        t for t in describe(model, norm_policy="recalibrate").tensors if "running" in t.name
    ]


def test_a_local_policy_that_finds_no_norm_layer_warns():
    with pytest.warns(P2PFLWarning, match="no layer with tensors is known as a norm layer"):
        Peer(alone(chunk__norm_policy="local"), nn.Linear(2, 2))


@pytest.mark.thorough
async def test_a_site_with_checkpointing_cuts_the_model_as_the_others_do(tmp_path):
    def model(number):
        layers = [nn.TransformerEncoderLayer(16, 2, 16), nn.Embedding(8, 16), nn.Linear(16, 2)]
        return nn.Sequential(*map(checkpoint_wrapper if number else lambda layer: layer, layers))

    run = Sites(tmp_path, 2, {"chunk": {"architecture": "transformer"}})
    assert are_equal(*(site.final for site in await run.run(model)))
    assert run.warnings == []


def packed_model(number=0):
    """A layer as GPTQ and AWQ keep it, and one with an entry that only the state_dict has."""
    packed = nn.Module()
    packed.register_buffer("qweight", torch.ones(64, 64, dtype=torch.int32))
    packed.register_buffer("scales", torch.ones(1, 64, dtype=torch.float16))
    eight_bits = nn.Module()
    eight_bits.weight = nn.Parameter(torch.ones(64, 64, dtype=torch.int8), requires_grad=False)
    eight_bits.register_state_dict_post_hook(
        lambda _, state, prefix, __: state.update({f"{prefix}SCB": torch.ones(64)})
    )
    return nn.ModuleDict({"packed": packed, "bits": eight_bits, "adapter": nn.Linear(4, 4)})


@pytest.mark.thorough
async def test_a_quantised_base_is_compared_and_does_not_travel(tmp_path):
    sites = await Sites(tmp_path / "a", 2, AUTO).run(packed_model)
    assert are_equal(*(site.final for site in sites))
    assert max(path.stat().st_size for path in tmp_path.glob("a/*/checkpoints/*")) < 500

    def other_scales(number):
        (model := packed_model()).packed.scales.add_(number)
        return model

    with pytest.raises(BaseException) as raised:  # noqa: PT011 - a group of the sites' errors
        await Sites(tmp_path / "b", 2, AUTO).run(other_scales)
    assert raised.group_contains(Exception, match="the frozen weights differ")


@pytest.mark.thorough
def test_a_run_of_an_earlier_version_keeps_its_tensors(tmp_path, monkeypatch):
    def start():
        model = packed_model()
        del model["bits"]
        model["norm"] = checkpoint_wrapper(nn.LayerNorm(4))
        config = alone(storage__state_dir=str(tmp_path), chunk__norm_policy="local")
        with Peer(config, model) as peer:
            return peer.exchange(1).round

    with monkeypatch.context() as earlier, warnings.catch_warnings():
        warnings.simplefilter("ignore")
        earlier.setattr("p2pfl_torrent.learning.frozen_parameters._packed_layers", lambda _: set())
        earlier.setattr("p2pfl_torrent.learning.state.local_names", lambda *_: set())
        start()
    (tmp_path / "unshared.json").unlink()
    for round in (2, 3):
        with pytest.warns(P2PFLWarning, match=r"has exchanged norm\.weight and norm\.bias from"):
            assert start() == round
