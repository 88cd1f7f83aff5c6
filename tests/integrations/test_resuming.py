"""A trainer that loads a checkpoint, or writes the model otherwise, ends with the swarm's model.

The site is alone in its swarm, and each exchange is the peer's own.
"""

import contextlib
import warnings
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import p2pfl_torrent
from p2pfl_torrent import P2PFLWarning, Peer, PeerConfig
from tests.peer.sites import are_equal, weights

transformers = pytest.importorskip("transformers")
lightning = pytest.importorskip("lightning.pytorch")

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # the trainers' own

ROUNDS, STEPS = 4, 4
DATA = [{"x": torch.full((4,), 1.0 + k)} for k in range(6)]


class Preempted(Exception):
    pass


class Model(lightning.LightningModule):
    def __init__(self, run):
        super().__init__()
        self.run = lambda: run  # which weight averaging does not copy
        self.head = nn.Linear(4, 1)

    def forward(self, x, return_loss=True):
        return {"loss": (self.head(x) - 1).square().mean()}

    def training_step(self, batch):
        if self.global_step == self.run().save_at:
            self.trainer.save_checkpoint(self.run().folder / "last.ckpt")
        self.run().on_step(self.global_step, self.optimizers())
        return self(**batch)

    def validation_step(self, batch):
        self.log("eval_loss", self(**batch)["loss"])

    def test_step(self, batch):
        pass

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=self.run().lr)
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, ROUNDS * STEPS)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


@dataclass
class Run:
    """One start of a site's program. ``seen`` has the learning rate and weights of each step."""

    folder: Path
    trainer: str
    joins: bool
    save_at: int = -1
    kill_at: int = -1
    resumes: bool = False
    lr: float = 0.01
    federate: dict = field(default_factory=dict)
    options: dict = field(default_factory=dict)
    callbacks: tuple = ()
    seen: dict = field(default_factory=dict)

    def on_step(self, step, optimizer):
        self.seen[step] = optimizer.param_groups[0]["lr"], weights(self.model)
        if step == self.kill_at:
            raise Preempted

    def __post_init__(self):
        torch.manual_seed(0)
        self.model = Model(self)
        sections = {"federate": {"client_num": 1, "total_round_num": ROUNDS, **self.federate}}
        sections |= {"bittorrent": {"enable": False}, "storage": {"state_dir": str(self.folder)}}
        config = PeerConfig.from_mapping(sections)
        with (
            warnings.catch_warnings(record=True) as caught,
            contextlib.suppress(Preempted),
            contextlib.nullcontext(config) if self.joins else Peer(config, self.model) as peer,
        ):
            warnings.simplefilter("always")
            getattr(self, self.trainer)(peer)
        self.warnings = " ".join(str(w.message) for w in caught if w.category is P2PFLWarning)
        self.rounds = [report.round for report in self.callback.reports]
        self.final = weights(self.model)

    def huggingface(self, peer):
        run = self

        class Watch(transformers.TrainerCallback):
            def on_step_begin(self, args, state, control, optimizer, **_):
                run.on_step(state.global_step, optimizer)

            def on_step_end(self, args, state, control, **_):
                control.should_save = state.global_step == run.save_at

        arguments = transformers.TrainingArguments(
            str(self.folder / "out"), max_steps=ROUNDS * STEPS, learning_rate=self.lr, optim="sgd",
            per_device_train_batch_size=1, save_strategy="no", report_to=[], use_cpu=True,
            disable_tqdm=True, **self.options,
        )  # fmt: skip
        self.callback = p2pfl_torrent.HuggingFaceCallback(peer, steps_per_round=STEPS)
        callbacks = [self.callback, Watch(), *self.callbacks]
        trainer = transformers.Trainer(
            self.model, arguments, train_dataset=DATA, eval_dataset=DATA, callbacks=callbacks
        )
        try:
            trainer.train(resume_from_checkpoint=self.resumes or None)
        except Preempted:
            getattr(self.callback, "close", lambda: None)()
            raise

    def lightning(self, peer):
        self.callback = p2pfl_torrent.LightningCallback(peer, steps_per_round=STEPS)
        self.fitter = lightning.Trainer(
            accelerator="cpu", logger=False, enable_checkpointing=False, enable_progress_bar=False,
            enable_model_summary=False, callbacks=[self.callback, *self.callbacks],
            **{"max_steps": ROUNDS * STEPS, **self.options},
        )  # fmt: skip
        path = self.folder / "last.ckpt" if self.resumes else None
        self.fitter.fit(self.model, DataLoader(DATA), DataLoader(DATA), ckpt_path=path)


both_trainers = pytest.mark.parametrize("trainer", ["huggingface", "lightning"])
both_forms = pytest.mark.parametrize("joins", [False, True], ids=["peer", "configuration"])


@pytest.mark.first_level
@both_trainers
@both_forms
@pytest.mark.parametrize(("save_at", "first"), [(2, 8), (10, 10), (-1, 8)])
def test_a_restarted_site_has_the_swarms_weights_step_and_rate(
    trainer, joins, save_at, first, tmp_path
):
    killed = Run(tmp_path, trainer, joins, save_at=save_at, kill_at=11)
    back = Run(tmp_path, trainer, joins, resumes=save_at > 0)
    assert are_equal(back.seen[min(back.seen)][1], killed.seen[first][1])
    assert list(back.seen) == list(range(first, ROUNDS * STEPS))
    assert [lr for lr, _ in back.seen.values()] == pytest.approx(
        [0.01 * (1 - step / 16) for step in back.seen]
    )
    assert (back.rounds, back.warnings) == ([3, 4], "")


@pytest.mark.first_level
@both_trainers
@both_forms
@pytest.mark.parametrize("save_at", [-1, 6])
def test_a_start_after_the_last_round_gives_the_final_model(trainer, joins, save_at, tmp_path):
    finished = Run(tmp_path, trainer, joins, save_at=save_at)
    again = Run(tmp_path, trainer, joins, resumes=save_at > 0)
    assert are_equal(again.final, finished.final)
    assert "nothing to train" in again.warnings


@both_forms
def test_lightning_gets_the_final_model_if_its_checkpoint_has_no_step_left(joins, tmp_path):
    finished = Run(tmp_path, "lightning", joins)
    nn.init.zeros_(finished.model.head.weight)
    finished.fitter.save_checkpoint(tmp_path / "last.ckpt")
    assert are_equal(Run(tmp_path, "lightning", joins, resumes=True).final, finished.final)


@both_forms
def test_lightning_does_not_train_on_for_its_min_epochs(joins, tmp_path):
    run = Run(
        tmp_path, "lightning", joins, options={"max_steps": -1, "min_epochs": 9, "max_epochs": 9}
    )
    assert len(run.seen) == ROUNDS * STEPS


def test_lightning_warns_if_a_test_loads_a_checkpoint_over_the_final_model(tmp_path):
    run = Run(tmp_path, "lightning", joins=False, save_at=2)
    with pytest.warns(P2PFLWarning, match="may no longer be the swarm's final one"):
        run.fitter.test(
            run.model, DataLoader(DATA), ckpt_path=tmp_path / "last.ckpt", verbose=False
        )


@both_trainers
@both_forms
def test_a_trainer_that_stops_early_warns(trainer, joins, tmp_path):
    class Stop(transformers.TrainerCallback if trainer == "huggingface" else lightning.Callback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop = state.global_step == STEPS

        def on_train_batch_end(self, trainer, *_):
            trainer.should_stop = trainer.global_step == STEPS

    assert "stopped in round 2 of 4" in Run(tmp_path, trainer, joins, callbacks=[Stop()]).warnings


@both_trainers
def test_a_validation_that_does_not_improve_ends_the_run(trainer, tmp_path):
    federate = {"shared_metrics": ["eval_loss"], "best_metric": "eval_loss", "patience": 1}
    validation = {
        "huggingface": {"eval_strategy": "epoch"},
        "lightning": {"val_check_interval": STEPS, "check_val_every_n_epoch": None},
    }
    run = Run(tmp_path, trainer, True, lr=0.0, federate=federate, options=validation[trainer])
    assert [report.best_round for report in run.callback.reports] == [None, 1, 1]
    loss = run.model(torch.stack([row["x"] for row in DATA]))["loss"].item()
    assert run.callback.reports[-1].shared_metrics == {"eval_loss": pytest.approx(loss)}
    if trainer == "huggingface":  # an epoch lasts one and a half rounds
        assert run.warnings.startswith("The trainer validates every 1 to 2 rounds")
        assert run.warnings.endswith(" of 2 rounds.")
    else:
        assert run.warnings == ""


@both_forms
def test_weight_averaging_does_not_replace_the_swarms_model(joins, tmp_path):
    averaging = lightning.callbacks.StochasticWeightAveraging(0.01, 1, device=None)
    options = {"max_steps": -1, "max_epochs": 3}
    run = Run(tmp_path, "lightning", joins, options=options, callbacks=[averaging])
    assert "weight averaging" in run.warnings
    assert are_equal(run.final, Run(tmp_path, "lightning", joins).final)
