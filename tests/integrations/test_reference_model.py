"""A trainer whose reference model is a copy from before the joining is refused."""

from contextlib import nullcontext

import pytest
import torch
from torch import nn

from p2pfl_torrent import ConfigError, Peer, PeerConfig
from tests.integrations.test_trainers import Model
from tests.peer.sites import Sites

pytestmark = pytest.mark.slow


def configured(folder, **keys):
    return PeerConfig().with_values(
        federate__client_num=1,
        federate__total_round_num=1,
        bittorrent__enable=False,
        storage__state_dir=str(folder),
        **keys,
    )


def tuned():
    model = Model()
    model.weight.data += 1
    return model


@pytest.mark.parametrize(
    ("model", "reference", "is_refused"),
    [(Model, Model, True), (tuned, tuned, False), (Model, tuned, False), (Model, None, False)],
    ids=["a stale copy", "loaded by the program", "a reference of its own", "no reference"],
)
def test_the_next_run(model, reference, is_refused, tmp_path):
    hf = pytest.importorskip("transformers")
    from p2pfl_torrent import HuggingFaceCallback

    with Peer(configured(tmp_path / "1"), tuned()) as peer:
        peer.exchange(1)
    config = configured(tmp_path / "2", storage__previous_dir=str(tmp_path / "1"))
    arguments = hf.TrainingArguments(
        str(tmp_path), max_steps=1, save_strategy="no", use_cpu=True, report_to=[]
    )
    trainer = hf.Trainer(model(), arguments, train_dataset=[{"x": torch.ones(4)}])
    trainer.ref_model = reference and reference()
    trainer.add_callback(HuggingFaceCallback(config))

    with pytest.raises(ConfigError, match="reference model") if is_refused else nullcontext():
        trainer.train()


@pytest.mark.parametrize(
    ("second_factor", "has_adapter", "expected"),
    [(0, False, True), (0, True, False), (1, True, True)],
    ids=["other weights", "a new adapter", "a trained adapter"],
)
async def test_whose_start_differs(second_factor, has_adapter, expected, tmp_path):
    def make(number):
        layer = nn.ModuleDict({"lora_A": nn.Linear(2, 2), "lora_B": nn.Linear(2, 2, bias=False)})
        nn.init.constant_(layer.lora_B.weight, 0 if number else second_factor)
        model = nn.Sequential(layer)
        if has_adapter:
            model.peft_config = {"default": None}
        return model

    sites = await Sites(tmp_path, 2).run(make)

    assert [site.peer._runner.has_other_start for site in sites] == [False, expected]
