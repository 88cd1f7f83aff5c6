"""One training job, written as a loop with `attach`, for Hugging Face and for Lightning."""

import contextlib
import signal
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import lightning.pytorch as lightning
import torch
import transformers
from safetensors.torch import load_file, save_file
from torch.utils.data import DataLoader
from transformers.trainer_utils import get_last_checkpoint

from p2pfl_torrent import HuggingFaceCallback, LightningCallback, attach

KINDS = ["loop", "huggingface", "lightning"]


class Crash(Exception):
    pass


class Tally(lightning.LightningModule):
    """Has a weight for each of three sites. A job's step adds 1 to the first."""

    def __init__(self, on_step: Callable[[], object] = lambda: None) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(3))
        self.on_step = on_step
        self.decay_steps = 0
        self.validated: list[float] = []

    def forward(self, x: object = None, return_loss: bool = True) -> dict[str, torch.Tensor]:
        if self.training:
            self.on_step()
        else:
            self.validated.append(self.weight[0].item())
        return {"loss": -self.weight[0]}

    def training_step(self, batch: object) -> Any:
        self.log("train_loss", 1.0, batch_size=1)
        return self()

    def validation_step(self, batch: object) -> None:
        self.log("eval_loss", self()["loss"], batch_size=1)

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), lr=1.0)
        if not self.decay_steps:
            return optimizer
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, self.decay_steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


@dataclass
class Job:
    """One start of a site's program, which resumes from its last checkpoint.

    Attributes:
        options: for `attach` or the callback.
        saves: the steps between two checkpoints.
        validation_steps: between two validations; by default, each epoch ends with one.
        decays: whether a scheduler lowers the rate from 1 to 0 in a straight line.
        max_seconds: Lightning's time limit.
        during: by step, what happens to the job in it.
    """

    kind: str
    folder: Path
    options: dict[str, Any]
    epochs: int = 3
    batches: int = 4
    saves: int = 1
    validates: bool = False
    validation_steps: int | None = None
    decays: bool = False
    max_seconds: float = 86_400
    during: dict[int, Callable[[Job], object]] = field(default_factory=dict)

    def run(self) -> Job:
        self.model = Tally(self._on_step)
        self.model.decay_steps = self.decays * self.epochs * self.batches
        self._data = [{"x": 0}] * self.batches
        self._is_ending = False
        handler = signal.getsignal(signal.SIGTERM)
        try:
            with contextlib.suppress(Crash, SystemExit):
                getattr(self, f"_run_{self.kind}")()
        finally:
            signal.signal(signal.SIGTERM, handler)
        return self

    def _on_step(self) -> None:
        self.during.get(self._steps_done() + 1, id)(self)

    def crash(self) -> None:
        raise Crash

    def terminate(self) -> None:
        signal.raise_signal(signal.SIGTERM)
        for thread in threading.enumerate():
            if "transformers" in getattr(getattr(thread, "function", None), "__module__", ""):
                thread.join()  # the timer after which it requests its checkpoint

    def run_out_of_time(self) -> None:
        self._timer._duration = 0

    def end_early(self) -> None:
        self._is_ending = True
        if self.kind == "huggingface":
            self._trainer.control.should_training_stop = True
        elif self.kind == "lightning":
            self._trainer.should_stop = True

    def _run_loop(self) -> None:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        file = self.folder / "loop.safetensors"
        step = first_epoch = first_batch = 0
        rate = torch.tensor(1.0)
        if file.exists():
            saved = load_file(file)
            step, first_epoch, first_batch = saved.pop("place").tolist()
            rate = saved.pop("rate")
            self.model.load_state_dict(saved)
        self.site = attach(
            self.model, total_steps=self.epochs * self.batches, steps_done=step,
            **{"steps_per_round": self.batches} | self.options,
        )  # fmt: skip
        self._steps_done = lambda: self.site.steps_done
        with contextlib.closing(self.site):
            for done in range(first_epoch * self.batches + first_batch, self.epochs * self.batches):
                self._on_step()
                self.model.weight.data[0] += rate
                if self.decays:
                    rate -= 1 / self.model.decay_steps
                if (step := self.site.step()) % self.saves == 0:
                    place = torch.tensor([step, *divmod(done + 1, self.batches)])
                    save_file({**self.model.state_dict(), "place": place, "rate": rate}, file)
                if self.validates and step % (self.validation_steps or self.batches) == 0:
                    self.site.share_metrics({"eval_loss": self.model.eval()()["loss"].item()})
                    self.model.train()
                if self._is_ending or (self.validates and self.site.is_finished):
                    break

    def _run_huggingface(self) -> None:
        strategy = "steps" if self.validation_steps else "epoch"
        arguments = transformers.TrainingArguments(
            str(self.folder), num_train_epochs=self.epochs, per_device_train_batch_size=1,
            optim="sgd", learning_rate=1.0, max_grad_norm=0,
            lr_scheduler_type="linear" if self.decays else "constant",
            save_steps=self.saves, use_cpu=True, disable_tqdm=True, report_to=[],
            enable_jit_checkpoint=True, eval_strategy=strategy if self.validates else "no",
            eval_steps=self.validation_steps,
        )  # fmt: skip
        self.site = HuggingFaceCallback(**self.options)
        self._trainer = transformers.Trainer(
            self.model, arguments, train_dataset=self._data, eval_dataset=self._data,
            callbacks=[self.site],
        )  # fmt: skip
        signal.getsignal(signal.SIGTERM).__self__.kill_wait = 0
        self._steps_done = lambda: self._trainer.state.global_step
        with contextlib.closing(self.site):
            self._trainer.train(get_last_checkpoint(self.folder))

    def _run_lightning(self) -> None:
        self.site = LightningCallback(**self.options)
        self._timer = lightning.callbacks.Timer({"seconds": self.max_seconds})
        steps = None if self.saves == self.batches else self.saves
        saver = lightning.callbacks.ModelCheckpoint(self.folder, every_n_train_steps=steps)
        self._trainer = lightning.Trainer(
            max_epochs=self.epochs, callbacks=[self.site, self._timer, saver], accelerator="cpu",
            logger=False, enable_progress_bar=False, enable_model_summary=False,
            limit_val_batches=int(self.validates), val_check_interval=self.validation_steps,
            check_val_every_n_epoch=None if self.validation_steps else 1,
        )  # fmt: skip
        self._steps_done = lambda: self._trainer.global_step
        last = next(self.folder.glob("*.ckpt"), None)
        self._trainer.fit(self.model, DataLoader(self._data), DataLoader([0]), ckpt_path=last)
