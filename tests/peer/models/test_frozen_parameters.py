"""With ``chunk.frozen``, only what is trained travels, and peers compare the rest."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from p2pfl_torrent import GenesisMismatchError, P2PFLWarning, Peer, PeerConfig
from p2pfl_torrent.learning.adapter_settings import adapter_settings
from p2pfl_torrent.peer.model import unshared_part
from tests.peer.sites import Sites, are_equal, mean, nudge, stopping_in
from tests.peer.swarms import until

COMPARE = {"chunk": {"frozen": "compare"}}


def model(number, base_seed=0, alpha=8):
    """A frozen base with a head, named and configured as PEFT does it."""
    torch.manual_seed(base_seed)
    base = nn.Linear(256, 256).requires_grad_(False)
    torch.manual_seed(number)
    unused = nn.Linear(256, 2).requires_grad_(False)
    head = nn.ModuleDict({"original_module": unused, "trained": nn.Linear(256, 2)})
    whole = nn.ModuleDict({"base": base, "head": head})
    whole.peft_config = {"default": SimpleNamespace(lora_alpha=alpha, lora_dropout=0.1 * number)}
    return whole


@pytest.mark.thorough
async def test_frozen_parameters_are_neither_sent_nor_stored(tmp_path):
    run = Sites(tmp_path, 2, COMPARE)
    sites = await run.run(model)
    expected = mean([site.trained[2] for site in sites], [1, 1])["head.trained.weight"]
    for site in sites:
        torch.testing.assert_close(site.final["head.trained.weight"], expected.float())
        assert site.reports[2].bytes_payload < 3000
    assert max(path.stat().st_size for path in tmp_path.glob("*/checkpoints/*")) < 3000
    assert run.warnings == []


@pytest.mark.parametrize(
    ("make", "frozen", "reason"),
    [
        (
            lambda k: model(k, base_seed=k),
            ("compare", "compare"),
            "the frozen weights differ in 'base.bias'",
        ),
        (lambda k: model(k, alpha=8 + k), ("local", "local"), "lora_alpha .* is 9 here and 8"),
        (model, ("compare", "send"), r"compared only there \(chunk.frozen\)"),
    ],
)
async def test_another_base_or_adapter_is_named(make, frozen, reason, tmp_path):
    with pytest.raises(BaseException) as raised:  # noqa: PT011 - a group of the sites' errors
        await Sites(tmp_path, 2).run(make, changes=lambda k: {"chunk": {"frozen": frozen[k]}})
    assert raised.group_contains(GenesisMismatchError, match=reason)


@pytest.mark.parametrize(
    ("layer", "named"), [(0, r"'00\.weight' \("), (50, r"'46\.weight' or the next 4 by name")]
)
async def test_the_refusal_names_a_tensor_of_a_large_base(layer, named, tmp_path):
    def make(number):
        torch.manual_seed(0)
        base = nn.ModuleDict({f"{n:02}": nn.Linear(2, 2, bias=False) for n in range(100)})
        base.requires_grad_(False)[f"{layer:02}"].weight.add_(number)
        base["head"] = nn.Linear(2, 2)
        return base

    with pytest.raises(BaseException) as raised:  # noqa: PT011 - a group of the sites' errors
        await Sites(tmp_path, 2, COMPARE).run(make)
    assert raised.group_contains(GenesisMismatchError, match=f"frozen weights differ in {named}")


def with_private_adapter(alpha):
    whole = model(0)
    whole["lora"] = nn.ModuleDict({"default": nn.Linear(2, 2), "own": nn.Linear(2, 2)})
    whole.peft_config["own"] = SimpleNamespace(lora_alpha=alpha)
    return whole


@pytest.mark.parametrize("is_earlier_run", [False, True])
async def test_a_private_adapter_has_its_own_settings(is_earlier_run, tmp_path, monkeypatch):
    keys = {"chunk": {"exclude": ["*.own.*"]}, "federate": {"client_num": 2, "total_round_num": 3}}
    run = Sites(tmp_path, 3, COMPARE, keys)
    with monkeypatch.context() as patch:
        if is_earlier_run:  # its genesis has that adapter's setting, and no checksums of tensors
            patch.setattr(unshared_part, "frozen_hints", lambda _: {})
            patch.setattr(
                unshared_part, "adapter_settings", lambda m, _: adapter_settings(m, lambda _: False)
            )
        alphas = [4, 4] if is_earlier_run else [4, 5]
        await run.run(lambda k: with_private_adapter(alphas[k]), stopping_in(2), only=[0, 1])

    async def wait_for_newcomer(site, round):
        await until(lambda: len(site.peer.statistics().members) == 3)
        await nudge(site, round)

    sites = await run.run(lambda number: with_private_adapter(4 + number), wait_for_newcomer)

    assert min(sites[0].reports) == 2
    heads = [site.model.head.trained.state_dict() for site in sites]
    assert all(are_equal(head, heads[0]) for head in heads)


async def test_local_allows_other_bases(tmp_path):
    run = Sites(tmp_path, 2, {"chunk": {"frozen": "local"}})
    sites = await run.run(lambda number: model(number, base_seed=number))
    assert are_equal(*(site.model.head.trained.state_dict() for site in sites))
    assert run.warnings == []


@pytest.mark.filterwarnings("error")
def test_a_trained_parameter_that_include_leaves_out_warns():
    config = PeerConfig().with_values(chunk__include=["*trained.weight"])
    with pytest.warns(P2PFLWarning, match="leaves out head.trained.bias, which this site trains"):
        Peer(config, model(0))
    Peer(config.with_values(chunk__exclude=["*.bias"]), model(0))
