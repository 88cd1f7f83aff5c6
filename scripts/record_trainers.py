"""Records a swarm of Hugging Face's and Lightning's trainers that is killed within a round.

python -m scripts.record_trainers FOLDER    # writes trainers-killed.tar.xz

The archive is as those of ``record_loops``, with each trainer's own checkpoints.
"""

import os
import signal
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import lightning.pytorch as lightning
import torch
import transformers
from torch.utils.data import DataLoader

from p2pfl_torrent import HuggingFaceCallback, LightningCallback, PeerConfig
from scripts.record_loops import RECORDED_STEPS, ROUNDS, TOTAL_STEPS, record
from scripts.record_swarms import PATIENCE

DATA: Any = [{"x": 0}] * (TOTAL_STEPS // ROUNDS)


class Model(lightning.LightningModule):
    """The model of site n, whose weights fall by n + s in step s."""

    def __init__(self, number: int, before_step: Callable[[int], object]) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(4))
        self.number = number
        self.before_step = before_step
        self.steps_done: Callable[[], int] = lambda: self.global_step

    def forward(self, x: object) -> dict[str, torch.Tensor]:
        step = self.steps_done() + 1
        self.before_step(step)
        return {"loss": (self.number + step) * self.weight.sum()}

    def training_step(self, batch: object) -> Any:
        return self(batch)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=1.0)


def _config(site: str, bootstrap: list[str]) -> PeerConfig:
    return PeerConfig.load("swarm.yaml", f"site-{site}.yaml").with_values(
        network__listen=["/ip4/127.0.0.1/tcp/0"], network__announce=[], network__bootstrap=bootstrap
    )


def _run_huggingface(model: Model, on_address: Callable[[str], object]) -> None:
    resumes = Path("out-a").exists()
    arguments = transformers.TrainingArguments(
        "out-a", num_train_epochs=ROUNDS, per_device_train_batch_size=1, optim="sgd",
        learning_rate=1.0, lr_scheduler_type="constant", max_grad_norm=0, use_cpu=True,
        save_steps=RECORDED_STEPS, disable_tqdm=True, report_to=[],
    )  # fmt: skip
    callback = HuggingFaceCallback(_config("a", []), num_samples=1, on_address=on_address)
    trainer = transformers.Trainer(model, arguments, train_dataset=DATA, callbacks=[callback])
    model.steps_done = lambda: trainer.state.global_step
    trainer.train(resume_from_checkpoint=resumes)


def _run_lightning(model: Model, address: str) -> None:
    callbacks = [
        LightningCallback(_config("b", [address]), num_samples=2),
        lightning.callbacks.ModelCheckpoint("out-b", every_n_train_steps=RECORDED_STEPS),
    ]
    trainer = lightning.Trainer(
        max_epochs=-1, callbacks=callbacks, accelerator="cpu", logger=False,
        enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(model, DataLoader(DATA), ckpt_path=max(Path().glob("out-b/*"), default=None))


def run_trainers(before_step: Callable[[int], object] = lambda step: None) -> list[Model]:
    """Run both sites of the working directory from their checkpoints, and return their models."""
    models = [Model(number, before_step) for number in (1, 2)]
    address: Future[str] = Future()
    with ThreadPoolExecutor() as pool:
        first = pool.submit(_run_huggingface, models[0], address.set_result)
        _run_lightning(models[1], address.result(PATIENCE))
        first.result()
    return models


def run_until_killed() -> None:
    """Kill this process when both trainers have saved a checkpoint in the middle of round 2."""
    halfway = threading.Barrier(2, lambda: os.kill(os.getpid(), signal.SIGKILL))
    run_trainers(lambda step: step > RECORDED_STEPS and halfway.wait(PATIENCE))


if __name__ == "__main__":
    record(run_until_killed, Path(sys.argv[1], "trainers-killed.tar.xz").resolve(), sites="ab")
