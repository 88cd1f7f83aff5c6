"""A trainer that sits out rounds, or is interrupted, has the right losses and learning rates."""

import pytest
import torch
from torch import nn

import p2pfl_torrent
from p2pfl_torrent import Peer
from p2pfl_torrent.integrations.trainer_schedule import TrainerSchedule
from p2pfl_torrent.integrations.training import Training
from tests.integrations.test_trainer_numbers import alone

pytestmark = pytest.mark.filterwarnings("ignore")  # the trainers' own

DRAWN, ROUNDS = (2, 3, 6, 7, 8, 11, 14), 15


@pytest.fixture
def sampling(monkeypatch):
    monkeypatch.setattr(Peer, "is_drawn", property(lambda peer: peer._runner.member.round in DRAWN))


@pytest.mark.thorough
@pytest.mark.parametrize(("epoch", "frequency"), [(4, 1), (3, 2), (1, 2)])
def test_lightning_has_the_rate_of_the_swarms_epoch(sampling, epoch, frequency):
    lightning = pytest.importorskip("lightning.pytorch")
    rates = []

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = nn.Parameter(torch.zeros(1))

        def training_step(self, batch):
            rates.append(self.optimizers().param_groups[0]["lr"])
            return self.weight.sum()

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 1.0)
            halving = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
            return [optimizer], [{"scheduler": halving, "frequency": frequency}]

    callback = p2pfl_torrent.LightningCallback(alone(ROUNDS), steps_per_round=1)
    lightning.Trainer(
        accelerator="cpu", max_epochs=-1, callbacks=[callback], logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
    ).fit(Module(), torch.utils.data.DataLoader(torch.ones(epoch)))  # fmt: skip
    assert rates == [0.5 ** ((round - 1) // epoch // frequency) for round in DRAWN]


@pytest.mark.slow
def test_hugging_face_logs_the_loss_of_the_steps_that_were_trained(sampling, tmp_path):
    hf = pytest.importorskip("transformers")
    logged = []

    class Constant(nn.Linear):
        def forward(self, x):
            return {"loss": 1 + 0 * self.weight.sum()}

    class Logger(hf.TrainerCallback):
        def on_log(self, *_, logs, **__):
            logged.append(logs.get("loss", logs.get("train_loss")))

    arguments = hf.TrainingArguments(
        str(tmp_path), max_steps=2 * ROUNDS, save_strategy="no", use_cpu=True, report_to=[],
        disable_tqdm=True,
    )  # fmt: skip
    callbacks = [Logger(), p2pfl_torrent.HuggingFaceCallback(alone(ROUNDS), steps_per_round=2)]
    rows = [{"x": 1.0}] * 16
    hf.Trainer(Constant(1, 1), arguments, train_dataset=rows, callbacks=callbacks).train()
    assert logged == pytest.approx([1] * (len(DRAWN) + 1))


def test_a_new_callback_takes_over_from_one_whose_trainer_has_failed(tmp_path):
    config, same = alone(storage__state_dir=str(tmp_path)), {"same": {"classes": ["a", "b"]}}
    for round in (1, 2):  # the first schedule is never ended
        schedule = TrainerSchedule(config, 1, 10, same)
        schedule.begin(Training(nn.Linear(1, 1), lambda: None, epoch=1, total=2))
        schedule.step(lambda: None)
        assert [report.round for report in schedule.reports] == [round]
    schedule.end()
