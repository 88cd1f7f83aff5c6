"""The callbacks in their trainers, on a GPU."""

import os

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from p2pfl_torrent import DistributedPeer
from p2pfl_torrent.cli import main
from tests.gpu.processes import alone, gpu, in_process, in_ranks, is_pretended, needs_the_device

hf, lightning = pytest.importorskip("transformers"), pytest.importorskip("lightning.pytorch")
peft = pytest.importorskip("peft")
pytestmark = [needs_the_device, pytest.mark.slow]

AUTO = {"federate__mode": "auto"}


def huggingface(folder):
    from p2pfl_torrent import HuggingFaceCallback

    class OnTheDevice(hf.TrainingArguments):
        device = property(lambda self: self._setup_devices and gpu())

    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    base = hf.LlamaForCausalLM(hf.LlamaConfig(vocab_size=16, num_hidden_layers=1, **sizes))
    model, row = peft.get_peft_model(base, peft.LoraConfig()), torch.arange(8)
    arguments = OnTheDevice(
        folder, max_steps=6, learning_rate=0.01, optim="sgd", use_cpu=is_pretended(), report_to=[],
        save_strategy="no", disable_tqdm=True,
    )  # fmt: skip
    config = alone(storage__state_dir=f"{folder}/state", **AUTO)
    callback = HuggingFaceCallback(config, steps_per_round=3)
    data = [{"input_ids": row, "labels": row}] * 8
    trainer = hf.Trainer(model, arguments, train_dataset=data, callbacks=[callback])
    if is_pretended():
        type(trainer.accelerator).device = property(lambda self: gpu())
    trainer.train()
    assert {parameter.device for parameter in model.parameters()} == {gpu()}
    return [report.metrics["loss"] for report in callback.reports]


def test_hugging_face_with_lora(tmp_path):
    first, second = in_process(huggingface, str(tmp_path))
    assert second < first


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(2, 2)

    def training_step(self, x):
        rank = dist.get_rank() if dist.is_initialized() else 0
        return 0 * self.layer(x).sum() + 1 + 2 * rank

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def fit(strategy, **options):
    from p2pfl_torrent import LightningCallback

    callback, module = LightningCallback(alone(**AUTO)), Module()
    lightning.Trainer(
        strategy=strategy, max_epochs=-1, callbacks=[callback], logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
        **options,
    ).fit(module, DataLoader(torch.ones(8, 2), batch_size=2))  # fmt: skip
    return [report.metrics["loss"] for report in callback.reports]


def lightning_on_the_device():
    if not is_pretended():
        return fit("auto", accelerator="cuda", devices=1)

    class Accelerator(lightning.accelerators.CPUAccelerator):
        def setup_device(self, device):
            assert device == gpu()

    strategy = lightning.strategies.SingleDeviceStrategy(gpu(), accelerator=Accelerator())
    return fit(strategy)


def test_lightning():
    assert in_process(lightning_on_the_device) == [1, 1]


def in_a_notebook():
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    return fit("ddp_notebook", accelerator="cpu", devices=2)


def test_lightning_in_a_notebook_brings_back_the_reports_with_the_loss_of_all_ranks():
    assert in_process(in_a_notebook, pretended=True) == [2, 2]


def sharded_adapter(folder):
    def base():
        torch.manual_seed(0)
        sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
        return hf.LlamaForCausalLM(hf.LlamaConfig(vocab_size=16, num_hidden_layers=1, **sizes))

    model, tokens = peft.get_peft_model(base(), peft.LoraConfig()), torch.arange(8).view(1, 8)
    for name, parameter in model.named_parameters():
        parameter.requires_grad_("lora_B" in name)
    model.peft_config["default"].save_pretrained(folder)
    layers = model.get_decoder().layers
    layers[0] = checkpoint_wrapper(layers[0])
    fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    with DistributedPeer(alone(storage__state_dir=f"{folder}/state", **AUTO), model) as peer:
        for parameter in (each for each in model.parameters() if each.requires_grad):
            parameter.data.to_local().add_(dist.get_rank() + 1)
        peer.exchange(1)
    expected = model(tokens).logits
    if not dist.get_rank():
        assert main(["export", f"{folder}/state", f"{folder}/adapter_model.safetensors"]) == 0
        loaded = peft.PeftModel.from_pretrained(base(), folder, torch_device="cpu")
        torch.testing.assert_close(loaded(tokens).logits, expected)


def test_an_adapter_with_a_frozen_factor_is_exported_from_fsdp2(tmp_path):
    in_ranks(2, sharded_adapter, str(tmp_path), backend="gloo")
