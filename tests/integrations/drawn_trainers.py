"""Draws settings for Hugging Face's and Lightning's trainers, and runs them as a site's program."""

import math
import random
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import lightning.pytorch as lightning
import torch
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint
from safetensors.torch import load_file
from torch.utils.data import DataLoader

from p2pfl_torrent import HuggingFaceCallback, LightningCallback


class Module(lightning.LightningModule):
    """Each batch moves the site's own weight.

    Args:
        optimizers: 0 for automatic optimization.
        stride: the batches in one step of manual optimization.
    """

    def __init__(self, site: int, optimizers: int = 0, stride: int = 1) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(2))
        self.automatic_optimization = not optimizers
        self.site = site
        self.count = max(1, optimizers)
        self.stride = stride
        self.validated: list[list[float]] = []

    def forward(self, x: object = None, return_loss: bool = True) -> dict[str, torch.Tensor]:
        if not self.training:
            self.validated.append(self.weight.tolist())
        return {"loss": -self.weight[self.site]}

    def training_step(self, batch: object, index: int) -> Any:
        if self.automatic_optimization:
            return self()
        self.manual_backward(self()["loss"])
        if (index + 1) % self.stride == 0:
            for optimizer in self.trainer.strategy._lightning_optimizers:
                optimizer.step()
            self.zero_grad()
        return None

    def validation_step(self, batch: object) -> None:
        self.log("eval_loss", self()["loss"], batch_size=1)

    def configure_optimizers(self) -> Any:
        return [torch.optim.SGD(self.parameters(), lr=1.0) for _ in range(self.count)]


@dataclass
class Result:
    """The weights in a site's files by their names, and those of its validations."""

    files: dict[str, list[float]]
    validated: list[list[float]]


@dataclass
class Lightning:
    """Settings of Lightning, with the arguments of the ``Trainer``, savers and the ``Module``."""

    batches: int
    trainer: dict[str, Any]
    savers: list[dict[str, Any]]
    module: dict[str, Any] = field(default_factory=dict)

    @classmethod
    def drawn(cls, seed: int) -> Lightning:
        draw = random.Random(seed)
        batches = draw.randint(29, 47)
        epochs = draw.randint(2, 3)
        optimizers = draw.choice([0, 0, 0, 1, 2, 3])
        parts = draw.randint(1, 4)
        module = {"optimizers": optimizers, "stride": parts if optimizers else 1}
        trainer = {"accumulate_grad_batches": 1 if optimizers else parts, "max_epochs": epochs}
        steps = math.ceil(batches / parts) * epochs * max(1, optimizers)
        if not optimizers and draw.random() < 0.4:
            trainer |= {"max_epochs": -1, "max_steps": steps - draw.randint(0, 5)}
        trainer |= draw.choice([
            {"limit_val_batches": 0},
            {"check_val_every_n_epoch": draw.randint(1, 2)},
            {"val_check_interval": draw.choice([0.4, 0.5, 0.75])},
            {"val_check_interval": draw.randint(15, batches), "check_val_every_n_epoch": 2},
            {"val_check_interval": draw.randint(15, 50), "check_val_every_n_epoch": None},
        ])  # fmt: skip
        period = draw.randint(steps // 5, steps // 2)
        period -= period % max(1, optimizers)  # or the global step could jump over each multiple
        savers = [{"every_n_train_steps": period}]
        savers += draw.choice([
            [],
            [{"every_n_train_steps": draw.randint(steps // 3, steps - 1)}],
            [{"every_n_epochs": draw.randint(1, 2)}],
            [{"save_on_train_epoch_end": draw.random() < 0.5}],
        ])  # fmt: skip
        return cls(batches, trainer, savers, module)

    def run(
        self, site: int, folder: Path, options: dict[str, Any], *others: Any, resume: str = ""
    ) -> Result:
        savers = [
            ModelCheckpoint(folder, f"{number}-{{step}}", save_top_k=-1, **each)
            for number, each in enumerate(self.savers)
        ]
        module = Module(site, **self.module)
        callback = LightningCallback(**options)
        lightning.Trainer(
            callbacks=[*others, callback, *savers], accelerator="cpu", logger=False,
            enable_progress_bar=False, enable_model_summary=False, num_sanity_val_steps=0,
            enable_checkpointing=bool(savers), **self.trainer,
        ).fit(
            module, DataLoader(range(self.batches)), DataLoader([0]),
            ckpt_path=folder / resume if resume else None,
        )  # fmt: skip
        files = {
            path.name: torch.load(path)["state_dict"]["weight"].tolist()  # noqa: TID251
            for path in folder.glob("*.ckpt")
        }
        return Result(files, module.validated)


@dataclass
class HuggingFace:
    """Settings of Hugging Face, with the ``TrainingArguments``."""

    batches: int
    arguments: dict[str, Any]

    @classmethod
    def drawn(cls, seed: int) -> HuggingFace:
        draw = random.Random(seed)
        parts = draw.randint(1, 4)
        batches = draw.randint(29 * parts, 47 * parts)
        epochs = draw.randint(2, 3)
        steps = math.ceil(batches / parts) * epochs
        arguments = {"gradient_accumulation_steps": parts, "optim": draw.choice(["sgd", "adagrad"])}
        arguments |= draw.choice([{"num_train_epochs": epochs}, {"max_steps": steps - 4}])
        arguments |= draw.choice([
            {},
            {"eval_strategy": "epoch", "eval_delay": draw.randint(0, 2)},
            {"eval_strategy": "steps", "eval_steps": draw.randint(10, 50)},
            {"eval_strategy": "steps", "eval_steps": draw.choice([0.15, 0.3]), "eval_delay": 20},
        ])  # fmt: skip
        arguments |= draw.choice([
            {"save_strategy": "epoch"},
            {"save_steps": draw.randint(12, 40)},
            {"save_steps": steps - draw.randint(5, 7)},
            {"save_steps": draw.choice([0.2, 0.35])},
        ])  # fmt: skip
        return cls(batches, arguments)

    def run(
        self, site: int, folder: Path, options: dict[str, Any], *others: Any, resume: str = ""
    ) -> Result:
        arguments = transformers.TrainingArguments(
            str(folder), per_device_train_batch_size=1, learning_rate=1.0, max_grad_norm=0,
            lr_scheduler_type="constant", use_cpu=True, disable_tqdm=True, report_to=[],
            **{"optim": "sgd"} | self.arguments,
        )  # fmt: skip
        module = Module(site)
        callback = HuggingFaceCallback(**options)
        data = [{"x": 0}] * self.batches
        transformers.Trainer(
            module, arguments, train_dataset=data, eval_dataset=data[:1],
            callbacks=[*others, callback],
        ).train(str(folder / resume) if resume else None)  # fmt: skip
        files = {
            path.parent.name: load_file(path)["weight"].tolist()
            for path in folder.glob("*/model.safetensors")
        }
        return Result(files, module.validated)
