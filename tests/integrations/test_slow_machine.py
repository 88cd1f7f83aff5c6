"""After a short round, a loop or a trainer goes on at the step at which the other sites are."""

import pytest
import torch

import p2pfl_torrent
from p2pfl_torrent import ConfigError, P2PFLWarning, attach
from p2pfl_torrent.core.round.short_rounds import SwarmProgress
from p2pfl_torrent.peer.local import round_work
from tests.integrations.test_site import Counter, alone, together

EPOCH = 12
ROUNDS = 6
KEYS = {"federate.min_work": 0.3}


@pytest.fixture(autouse=True)
def _the_others_have_finished(monkeypatch):
    """Make every round due at once, so that the steps do not depend on the threads' speed."""
    check = round_work.RoundWork.check

    def check_late(work, now):
        work._swarm = SwarmProgress(work._round, latest_end=0.0)
        return check(work, now)

    async def watch_nothing(work, exchange):
        pass

    monkeypatch.setattr(round_work.RoundWork, "check", check_late)
    monkeypatch.setattr(round_work.RoundWork, "watch", watch_nothing)


def beside_a_fast_site(program):
    """Run ``program(options)`` at a slow site, and return the other site's final weight."""

    def run(number, model, options):
        if number:
            return program(options | {"config": KEYS})
        site = attach(model, num_samples=100, **options)
        with site:
            while not (site.is_finished or any(report.solo for report in site.reports)):
                site.step()
        return model.value

    return together(run, rounds=ROUNDS, federate__wait_timeout=5)[0]


def counting_scheduler(model):
    """Return a scheduler whose rate is the number of its steps."""
    return torch.optim.lr_scheduler.LambdaLR(
        torch.optim.SGD(model.parameters(), 1.0), lambda step: step
    )


def test_a_loop_and_its_scheduler_skip_the_other_steps():
    model = Counter()
    rates = []

    def program(options):
        scheduler = counting_scheduler(model)
        site = attach(model, num_samples=10, steps_per_round=EPOCH, scheduler=scheduler, **options)
        while not site.is_finished:
            rates.extend(scheduler.get_last_lr())
            model.learn()
            scheduler.optimizer.step()
            scheduler.step()
            site.step()
        assert {(each.steps_done, each.steps_planned) for each in site.reports} == {(4, EPOCH)}

    assert beside_a_fast_site(program) == model.value == pytest.approx(ROUNDS * 4 * 17 / 117)
    assert rates == [step for step in range(ROUNDS * EPOCH) if step % EPOCH < 4]


def test_a_scheduler_that_counts_epochs_is_left_alone():
    model = Counter()
    scheduler = counting_scheduler(model)

    def program(options):
        site = attach(model, num_samples=10, steps_per_round=EPOCH, scheduler=scheduler, **options)
        while not site.is_finished:
            site.step()

    with pytest.warns(P2PFLWarning, match="stepped its scheduler 0 times in 4 calls"):
        beside_a_fast_site(program)
    assert scheduler.last_epoch == 0
    with pytest.raises(ConfigError, match="pass a learning rate scheduler"):
        alone(scheduler=scheduler.optimizer)


@pytest.mark.filterwarnings("ignore:The swarm's last round is over")
def test_a_loop_of_fixed_length_does_not_overrun_one_cycle():
    model = Counter()

    def program(options):
        optimizer = torch.optim.SGD(model.parameters())
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1.0, ROUNDS * EPOCH)
        site = attach(model, num_samples=10, steps_per_round=EPOCH, scheduler=scheduler, **options)
        for _ in range(ROUNDS * EPOCH):
            model.learn()
            optimizer.step()
            scheduler.step()
            site.step()

    assert beside_a_fast_site(program) == model.value


def taken_steps(length, taken):
    return [step for step in range(ROUNDS * length) if step % length < taken]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # the trainer's own
@pytest.mark.parametrize(
    ("length", "taken", "interval", "arguments"),
    [
        (12, 4, "epoch", {"max_epochs": 6}),
        (12, 6, "step", {"max_epochs": 6, "accumulate_grad_batches": 3}),
        (24, 8, "epoch", {"max_epochs": 12, "check_val_every_n_epoch": 2}),
        (6, 2, "epoch", {"max_epochs": 3, "val_check_interval": 0.5}),
        (
            10,
            3,
            "step",
            {"max_steps": 60, "val_check_interval": 10, "check_val_every_n_epoch": None},
        ),
        (
            10,
            3,
            "epoch",
            {"max_steps": 60, "val_check_interval": 10, "check_val_every_n_epoch": None},
        ),
    ],
)
def test_lightning(tmp_path, length, taken, interval, arguments):
    lightning = pytest.importorskip("lightning.pytorch")
    rows = []
    rates = []
    validated = []

    class Module(lightning.LightningModule, Counter):
        def training_step(self, batch):
            rows.append(batch.item())
            rates.append(self.optimizers().param_groups[0]["lr"])
            return self.weight.sum()

        def validation_step(self, batch):
            validated.append(self.global_step)

        def configure_optimizers(self):
            scheduler = counting_scheduler(self)
            return [scheduler.optimizer], [{"scheduler": scheduler, "interval": interval}]

    def program(options):
        saving = lightning.callbacks.ModelCheckpoint(tmp_path, "{step}", save_top_k=-1)
        lightning.Trainer(
            accelerator="cpu", callbacks=[p2pfl_torrent.LightningCallback(**options), saving],
            logger=False, enable_progress_bar=False, enable_model_summary=False,
            num_sanity_val_steps=0, limit_train_batches=EPOCH, **arguments,
        ).fit(Module(), *map(torch.utils.data.DataLoader, (range(EPOCH + 3), [0])))  # fmt: skip

    final = beside_a_fast_site(program)

    parts = arguments.get("accumulate_grad_batches", 1)
    unit = EPOCH if interval == "epoch" else parts
    assert rates == [step // unit for step in taken_steps(length, taken)]
    assert rows == [step % EPOCH for step in range(ROUNDS * taken)]
    assert validated == [round * length // parts for round in range(1, ROUNDS + 1)]
    assert {path.stem for path in tmp_path.iterdir()} == {f"step={step}" for step in validated}
    assert Module.load_from_checkpoint(tmp_path / f"step={validated[-1]}.ckpt").value == final


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("length", "taken", "strategy", "arguments"),
    [
        (12, 4, "epoch", {"num_train_epochs": 6}),
        (24, 8, "epoch", {"num_train_epochs": 12}),
        (10, 3, "steps", {"max_steps": 60, "eval_steps": 10, "save_steps": 10}),
    ],
)
def test_hugging_face(tmp_path, length, taken, strategy, arguments):
    hf = pytest.importorskip("transformers")
    rows = []
    rates = []
    history = []

    class Model(Counter):
        def forward(self, labels):
            if self.training:
                rows.append(labels.item())
                rates.extend(scheduler.get_last_lr())
            return {"loss": 1 + self.weight.sum() - self.value}

    model = Model()
    scheduler = counting_scheduler(model)

    def program(options):
        settings = hf.TrainingArguments(
            str(tmp_path), per_device_train_batch_size=1, eval_strategy=strategy, use_cpu=True,
            save_strategy=strategy, report_to=[], disable_tqdm=True, **arguments,
        )  # fmt: skip
        data = [{"labels": row} for row in range(EPOCH)]
        trainer = hf.Trainer(
            model, settings, train_dataset=data, eval_dataset=data[:1],
            optimizers=(scheduler.optimizer, scheduler),
            callbacks=[p2pfl_torrent.HuggingFaceCallback(**options)],
        )  # fmt: skip
        assert trainer.train().training_loss == pytest.approx(1, abs=1e-3)
        history.extend(trainer.state.log_history)

    assert beside_a_fast_site(program) == model.value

    ends = [round * length for round in range(1, ROUNDS + 1)]
    assert rates == taken_steps(length, taken)
    assert sorted(rows[:EPOCH]) == list(range(EPOCH))
    assert [entry["step"] for entry in history if "eval_loss" in entry] == ends
    assert {path.name for path in tmp_path.iterdir()} == {f"checkpoint-{step}" for step in ends}
