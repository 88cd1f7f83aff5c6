"""The next run is refused if the previous weights belong to another base or adapter setting."""

import json
import warnings
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from p2pfl_torrent import ConfigError, Peer, PeerConfig


def adapted(alpha=8, **settings):
    """A frozen base with an adapter and a switched-off copy of it, named as PEFT does it."""
    torch.manual_seed(0)
    adapters = nn.ModuleDict({"default": nn.Linear(4, 4), "ref": nn.Linear(4, 4)})
    model = nn.ModuleDict({"base": nn.Linear(4, 4), "head": nn.Linear(4, 4), "lora": adapters})
    model.base.requires_grad_(False)
    adapters.ref.requires_grad_(False)
    model.peft_config = dict.fromkeys(adapters, SimpleNamespace(lora_alpha=8))
    model.peft_config["default"] = SimpleNamespace(lora_alpha=alpha, **settings)
    model.active_adapter = "default"
    return model


def changed(part, *, is_trained=None):
    model = adapted()
    layer = model.get_submodule(part)
    layer.weight.data += 1
    if is_trained is not None:
        layer.requires_grad_(is_trained)
    return model


def run(model, folder, frozen="compare", previous="", **keys):
    """Return the warnings of a changed model that precede the first round."""
    config = PeerConfig().with_values(
        federate__client_num=1,
        federate__total_round_num=1,
        bittorrent__enable=False,
        chunk__frozen=frozen,
        storage__state_dir=str(folder),
        storage__previous_dir=str(previous),
        **keys,
    )
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        with Peer(config, model) as peer:
            messages = [str(each.message) for each in caught]
            for _ in peer.rounds():
                peer.exchange(1)
    return [each for each in messages if each.startswith("The model differs")]


@pytest.mark.parametrize(
    ("first", "second"), [("compare", "compare"), ("local", "send"), ("send", "compare")]
)
def test_a_merged_base_is_named_with_the_steps_for_another_model(first, second, tmp_path):
    run(adapted(), tmp_path / "1", first)
    with pytest.raises(ConfigError, match=r"base\.weight have other values.*next --fresh"):
        run(changed("base"), tmp_path / "2", second, tmp_path / "1")
    assert not run(changed("base"), tmp_path / "2", second, tmp_path / "1", storage__fresh=True)


def test_another_base_may_be_allowed(tmp_path):
    run(first := adapted(), tmp_path / "1")
    model = changed("base")
    model.head.weight.data.zero_()
    [warning] = run(model, tmp_path / "2", "local", tmp_path / "1")
    assert "the frozen tensors base.weight have other values" in warning
    assert torch.equal(model.head.weight, first.head.weight)
    assert not run(model, tmp_path / "2", "local", tmp_path / "1")  # a restart


@pytest.mark.parametrize("frozen", ["compare", "send"])
@pytest.mark.parametrize(
    ("settings", "named"),
    [({"alpha": 16}, "'default' is 16, and was 8"), ({"use_rslora": True}, "True, and was unset")],
)
def test_a_setting_of_the_adapter_is_named(settings, named, frozen, tmp_path):
    run(adapted(), tmp_path / "1", frozen)
    with pytest.raises(ConfigError, match=named):
        run(adapted(**settings), tmp_path / "2", frozen, tmp_path / "1")


@pytest.mark.parametrize(
    "make",
    [
        adapted,
        lambda: changed("base", is_trained=True),
        lambda: changed("head", is_trained=False),
        lambda: changed("lora.ref"),
    ],
    ids=["the same", "unfrozen", "frozen", "another reference"],
)
def test_other_changes_are_no_reason_to_warn(make, tmp_path):
    run(adapted(), tmp_path / "1")
    assert not run(make(), tmp_path / "2", previous=tmp_path / "1")


def test_a_run_that_was_stored_without_the_settings(tmp_path):
    run(adapted(), tmp_path / "1")
    file = tmp_path / "1" / "unshared.json"
    facts = json.loads(file.read_text())
    del facts["adapter_settings"]
    file.write_text(json.dumps(facts))
    assert not run(adapted(alpha=16), tmp_path / "2", previous=tmp_path / "1")
