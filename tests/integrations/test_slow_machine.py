"""After a short round, a loop or a trainer goes on at the step at which the other sites are."""

from functools import partial

import pytest
import torch
from torch.optim import lr_scheduler as lr

import p2pfl_torrent
from p2pfl_torrent import ConfigError, P2PFLWarning, attach
from p2pfl_torrent.core.exchange.short_rounds import SwarmProgress
from p2pfl_torrent.core.program.step_plan import StepPlan
from p2pfl_torrent.integrations.loop_schedulers import LoopScheduler
from p2pfl_torrent.peer.member import round_work
from tests.integrations.test_site import Counter, alone, together

EPOCH = 12
ROUNDS = 6
TOTAL = ROUNDS * EPOCH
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


def test_a_scheduler_that_is_never_stepped_is_left_alone():
    model = Counter()
    scheduler = counting_scheduler(model)

    def program(options):
        site = attach(model, num_samples=10, steps_per_round=EPOCH, scheduler=scheduler, **options)
        while not site.is_finished:
            site.step()

    with pytest.warns(P2PFLWarning, match="cannot predict when the loop steps its scheduler"):
        beside_a_fast_site(program)
    assert scheduler.last_epoch == 0
    with pytest.raises(ConfigError, match="pass a learning rate scheduler"):
        alone(scheduler=scheduler.optimizer)


@pytest.mark.filterwarnings("ignore:The swarm's last round is over")
@pytest.mark.parametrize(
    "make",
    [
        lambda optimizer: lr.OneCycleLR(optimizer, 1.0, TOTAL),
        lambda optimizer: lr.ChainedScheduler([lr.OneCycleLR(optimizer, 1.0, TOTAL)]),
        lambda optimizer: lr.SequentialLR(
            optimizer, [lr.LinearLR(optimizer), lr.OneCycleLR(optimizer, 1.0, TOTAL - 30)], [30]
        ),
    ],
    ids=["bare", "chained", "sequential"],
)
def test_a_loop_of_fixed_length_does_not_overrun_one_cycle(make):
    model = Counter()

    def program(options):
        optimizer = torch.optim.SGD(model.parameters())
        scheduler = make(optimizer)
        site = attach(model, num_samples=10, steps_per_round=EPOCH, scheduler=scheduler, **options)
        for _ in range(ROUNDS * EPOCH):
            model.learn()
            optimizer.step()
            scheduler.step()
            site.step()

    assert beside_a_fast_site(program) == model.value


class Scored(Counter):
    def forward(self):
        return self.weight.sum()


@pytest.mark.parametrize("question", ["is_between_rounds", "is_finished", "reports"])
@pytest.mark.filterwarnings("ignore:The swarm's last round is over")
def test_a_loop_over_epochs_is_warned_unless_it_ends_them_with_the_rounds(question, recwarn):
    validated = []

    def program(options):
        site = attach(model := Scored(), num_samples=10, steps_per_round=EPOCH + 1, **options)
        for _ in range(ROUNDS):
            for _ in range(EPOCH + 1):
                model.train()()
                done = site.step()
                if getattr(site, question) is True:
                    break
            model.eval()()
            validated.append(done)

    beside_a_fast_site(program)

    is_right = question == "is_between_rounds"
    assert (validated == [round * (EPOCH + 1) for round in range(1, ROUNDS + 1)]) == is_right
    assert sum("validates within a round" in str(each.message) for each in recwarn) == (
        not is_right
    )


def test_a_loop_that_goes_by_the_result_of_step_is_not_warned():
    validated = []

    def program(options):
        site = attach(model := Scored(), num_samples=10, steps_per_round=EPOCH, **options)
        done = 0
        while done < TOTAL:
            model.train()()
            done = site.step()
            if done % EPOCH == 0:
                model.eval()()
                validated.append(done)

    beside_a_fast_site(program)
    assert validated == list(range(EPOCH, TOTAL + 1, EPOCH))


class Noam:
    """A scheduler that has nothing of torch's."""

    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.count = 0

    def step(self):
        self.count += 1
        self.optimizer.param_groups[0]["lr"] = self.count**-0.5


class ByCount(Noam):
    """Takes the count, as the schedulers of timm do."""

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass

    def step(self, count):
        self.optimizer.param_groups[0]["lr"] = count**-0.5


def two_schedulers(optimizer):
    return [lr.LinearLR(optimizer, total_iters=3), lr.ExponentialLR(optimizer, 0.9)]


SCHEDULERS = [
    partial(lr.StepLR, step_size=2, gamma=0.9),
    partial(lr.ConstantLR, total_iters=5),
    partial(lr.CosineAnnealingLR, T_max=TOTAL),
    partial(lr.CosineAnnealingWarmRestarts, T_0=5, T_mult=2),
    partial(lr.CyclicLR, base_lr=0.1, max_lr=1, step_size_up=7),
    partial(lr.ExponentialLR, gamma=0.9),
    partial(lr.LambdaLR, lr_lambda=lambda step: step),
    partial(lr.LinearLR, total_iters=TOTAL),
    partial(lr.MultiplicativeLR, lr_lambda=lambda step: 0.9),
    partial(lr.MultiStepLR, milestones=[2, 30]),
    partial(lr.OneCycleLR, max_lr=1, total_steps=TOTAL),
    partial(lr.PolynomialLR, total_iters=TOTAL),
    partial(torch.optim.swa_utils.SWALR, swa_lr=0.1, anneal_epochs=TOTAL),
    lambda optimizer: lr.ChainedScheduler(two_schedulers(optimizer)),
    lambda optimizer: lr.SequentialLR(optimizer, two_schedulers(optimizer), [3]),
    Noam,
]
PLATEAU = partial(lr.ReduceLROnPlateau, factor=0.9, patience=0)


class Rates:
    """Schedulers with an optimizer each, which a loop steps together."""

    def __init__(self, makers, *, is_prepared=False):
        self.optimizers = [torch.optim.SGD(Counter().parameters(), 1.0) for _ in makers]
        self.bare = [make(each) for make, each in zip(makers, self.optimizers, strict=True)]
        self.schedulers = self.bare
        if is_prepared:
            accelerator = pytest.importorskip("accelerate").Accelerator(cpu=True)
            self.optimizers = list(map(accelerator.prepare_optimizer, self.optimizers))
            self.schedulers = list(map(accelerator.prepare_scheduler, self.bare))

    def step(self, count):
        for optimizer, scheduler, bare in zip(
            self.optimizers, self.schedulers, self.bare, strict=True
        ):
            optimizer.step()
            scheduler.step(*[count] * isinstance(bare, (ByCount, lr.ReduceLROnPlateau)))

    def read(self):
        return [each.param_groups[0]["lr"] for each in self.optimizers]


def planned_rates(makers, period):
    """Return the rates after each number of steps, at a site that skips nothing."""
    rates = Rates(makers)
    planned = [rates.read()]
    for count in range(1, TOTAL + 1):
        if count % period == 0:
            rates.step(count)
        planned.append(rates.read())
    return planned


def run_schedulers(makers, period, counter, *, is_prepared=False):
    """Return whether a slow site has had the planned rate in each step, and its short rounds.

    Args:
        counter: by whose count the loop steps its schedulers: the "site"'s, its "own", or its own
            "before" ``site.step``.
    """
    rates = Rates(makers, is_prepared=is_prepared)
    planned = planned_rates(makers, period)
    are_right = []
    reports = []

    def program(options):
        site = attach(
            Counter(), num_samples=10, total_steps=TOTAL, scheduler=rates.schedulers, **options
        )
        while not site.is_finished:
            are_right.append(rates.read() == planned[site.steps_done])
            own = len(are_right)
            if counter == "before" and own % period == 0:
                rates.step(own)
            done = site.step()
            count = done if counter == "site" else own
            if counter != "before" and count % period == 0:
                rates.step(count)
        reports.extend(site.reports)

    beside_a_fast_site(program)
    return all(are_right), sum(bool(each.steps_done) for each in reports)


@pytest.mark.slow
@pytest.mark.parametrize("is_prepared", [False, True])
@pytest.mark.parametrize(
    ("period", "counter", "short_rounds"),
    [
        (1, "before", ROUNDS),
        (1, "site", ROUNDS),
        (2, "before", ROUNDS),
        (3, "own", ROUNDS),
        (EPOCH // 2, "site", ROUNDS - 1),
        (EPOCH, "site", ROUNDS),
        (3 * EPOCH, "site", ROUNDS),
    ],
)
def test_all_schedulers_keep_the_planned_rates(period, counter, short_rounds, is_prepared):
    makers = [*SCHEDULERS, PLATEAU] if period >= EPOCH else SCHEDULERS
    assert run_schedulers(makers, period, counter, is_prepared=is_prepared) == (True, short_rounds)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "period", "counter", "reason", "outcome"),
    [
        (ByCount, 1, "own", "needs an argument", (True, 0)),
        (PLATEAU, EPOCH // 2, "site", "follows a metric", (True, 0)),
        (SCHEDULERS[5], 18, "site", "cannot predict", (True, 1)),
        (SCHEDULERS[5], EPOCH, "own", "cannot predict.*may lag", (False, 1)),
        (SCHEDULERS[5], 23, "site", "cannot predict.*may lag", (False, 3)),
    ],
)
def test_a_site_says_once_why_its_scheduler_needs_whole_rounds(
    make, period, counter, reason, outcome
):
    with pytest.warns(P2PFLWarning, match=f"cannot end a round early.*{reason}") as warned:
        assert run_schedulers([make], period, counter) == outcome
    assert len(warned) == 1


@pytest.mark.parametrize(("period", "right_from"), [(1, 0), (2, 5), (EPOCH, 2 * EPOCH + 1)])
def test_schedulers_catch_up_after_a_late_start(period, right_from):
    rates = Rates(SCHEDULERS)
    planned = planned_rates(SCHEDULERS, period)
    schedulers = [
        LoopScheduler(each, StepPlan(TOTAL, ROUNDS, None, 10)) for each in rates.schedulers
    ]
    for scheduler in schedulers:
        scheduler.miss(2 * EPOCH)
    for taken, done in enumerate(range(2 * EPOCH, TOTAL)):
        if taken >= right_from:
            assert rates.read() == planned[done]
        elif taken >= 3:
            assert rates.read() == planned[taken]
        for scheduler in schedulers:
            scheduler.record_step(begins_round=done % EPOCH == 0)
            assert scheduler.lags == (EPOCH <= taken < right_from - 1)
        if (done + 1) % period == 0:
            rates.step(done + 1)


def test_overflows_after_a_late_start_cost_only_their_own_steps():
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=1.0)
    scheduler = lr.ExponentialLR(optimizer, 0.9)
    optimizer.step()
    watched = LoopScheduler(scheduler, StepPlan(TOTAL, ROUNDS, None, 10))
    watched.miss(2 * EPOCH)
    overflows = {0, 1, 3}  # the first two moves then suggest a period of two steps
    for step in range(2 * EPOCH):
        if step not in overflows:
            scheduler.step()
        watched.record_step(begins_round=step % EPOCH == 0)
    assert scheduler.last_epoch == 4 * EPOCH - len(overflows)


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
        (12, 4, "epoch", {"max_epochs": 6, "val_check_interval": 5}),
        (
            12,
            4,
            "step",
            {"max_steps": 72, "val_check_interval": 11, "check_val_every_n_epoch": None},
        ),
    ],
)
def test_lightning(tmp_path, tmp_path_factory, length, taken, interval, arguments):
    lightning = pytest.importorskip("lightning.pytorch")
    parts = arguments.get("accumulate_grad_batches", 1)
    step_folder = tmp_path_factory.mktemp("by-steps")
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
        if arguments.get("val_check_interval") == 11:  # or the rounds would end with validations
            options = options | {"steps_per_round": length}
        saving = lightning.callbacks.ModelCheckpoint(tmp_path, "{step}", save_top_k=-1)
        by_steps = lightning.callbacks.ModelCheckpoint(
            step_folder, "{step}", save_top_k=-1, every_n_train_steps=length // parts - 1
        )
        lightning.Trainer(
            accelerator="cpu",
            callbacks=[p2pfl_torrent.LightningCallback(**options), saving, by_steps],
            logger=False, enable_progress_bar=False, enable_model_summary=False,
            num_sanity_val_steps=0, limit_train_batches=EPOCH, **arguments,
        ).fit(Module(), *map(torch.utils.data.DataLoader, (range(EPOCH + 3), [0])))  # fmt: skip

    final = beside_a_fast_site(program)

    unit = EPOCH if interval == "epoch" else parts
    assert rates == [step // unit for step in taken_steps(length, taken)]
    assert rows == [step % EPOCH for step in range(ROUNDS * taken)]
    assert validated == [round * length // parts for round in range(1, ROUNDS + 1)]
    assert {path.stem for path in tmp_path.iterdir()} == {f"step={step}" for step in validated}
    first = [each / f"step={validated[0]}.ckpt" for each in (tmp_path, step_folder)]
    assert len({Module.load_from_checkpoint(each).value for each in first}) == 1
    assert Module.load_from_checkpoint(tmp_path / f"step={validated[-1]}.ckpt").value == final


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(range(EPOCH))


def lightning_rates(make, keys, arguments, options=None):
    """Return the rate at each global step of a trainer, which has a callback if it has options."""
    lightning = pytest.importorskip("lightning.pytorch")
    rates = {}

    class Module(lightning.LightningModule, Counter):
        def training_step(self, batch):
            step = self.global_step
            if not self.automatic_optimization:
                self.lr_schedulers().step(step + 1)
                self.optimizers().step()
            rates[step] = self.optimizers().param_groups[0]["lr"]
            return self.weight.sum()

        def validation_step(self, batch):
            self.log("score", 1.0)

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 1.0)
            return [optimizer], [{"scheduler": make(optimizer), "monitor": "score", **keys}]

    module = Module()
    module.automatic_optimization = make is not ByCount
    data = Stream() if "max_steps" in arguments else range(EPOCH)
    lightning.Trainer(
        accelerator="cpu",
        callbacks=[p2pfl_torrent.LightningCallback(num_samples=10, **options)] if options else [],
        logger=False, enable_progress_bar=False, enable_model_summary=False,
        enable_checkpointing=False, num_sanity_val_steps=0, **arguments,
    ).fit(module, *map(torch.utils.data.DataLoader, (data, [0])))  # fmt: skip
    return rates


FALLING = partial(lr.ExponentialLR, gamma=0.9)
EPOCHS = {"max_epochs": ROUNDS}


def every(batches):
    return {"interval": "step", "frequency": batches}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore", "always::p2pfl_torrent.P2PFLWarning")
@pytest.mark.parametrize(
    ("make", "keys", "arguments", "is_short", "warning"),
    [
        (FALLING, every(4), EPOCHS | {"accumulate_grad_batches": 2}, True, ""),
        (FALLING, every(3), EPOCHS | {"accumulate_grad_batches": 5}, True, ""),
        (FALLING, {}, {"max_steps": TOTAL}, False, "a loader without a length"),
        (FALLING, every(1), {"max_steps": TOTAL}, True, ""),
        (ByCount, every(1), EPOCHS, True, "steps its schedulers itself"),
        (PLATEAU, {}, EPOCHS | {"val_check_interval": 5}, True, ""),
        (PLATEAU, {}, {"max_epochs": 2 * ROUNDS}, False, "follows a metric"),
        (PLATEAU, {"frequency": 2}, {"max_epochs": 2 * ROUNDS}, True, "skipped whole epochs"),
        (PLATEAU, every(EPOCH), EPOCHS, True, ""),
        (PLATEAU, every(7), EPOCHS | {"val_check_interval": 7}, False, "follows a metric"),
    ],
)
def test_lightning_keeps_the_planned_rates(make, keys, arguments, is_short, warning, recwarn):
    planned = lightning_rates(make, keys, arguments)
    rates = {}
    beside_a_fast_site(
        lambda options: rates.update(lightning_rates(make, keys, arguments, options))
    )

    assert rates.items() <= planned.items()
    assert (len(rates) < len(planned)) == is_short
    warned = [str(each.message) for each in recwarn if each.category is P2PFLWarning]
    assert [warning in each for each in warned] == [True] * bool(warning)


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


@pytest.mark.slow
@pytest.mark.parametrize(("eval_steps", "is_short"), [(6, False), (EPOCH, True), (18, True)])
def test_hugging_face_steps_a_scheduler_with_a_metric_as_often_as_planned(
    tmp_path, eval_steps, is_short, recwarn
):
    hf = pytest.importorskip("transformers")

    class Model(Counter):
        def forward(self, labels):
            return {"loss": 1 + self.weight.sum() - self.value}

    model = Model()
    scheduler = PLATEAU(torch.optim.SGD(model.parameters(), 1.0))
    reports = []

    def program(options):
        settings = hf.TrainingArguments(
            str(tmp_path), per_device_train_batch_size=1, max_steps=TOTAL, use_cpu=True,
            eval_strategy="steps", eval_steps=eval_steps, metric_for_best_model="loss",
            save_strategy="no", report_to=[], disable_tqdm=True,
        )  # fmt: skip
        data = [{"labels": row} for row in range(EPOCH)]
        callback = p2pfl_torrent.HuggingFaceCallback(**options)
        hf.Trainer(
            model, settings, train_dataset=data, eval_dataset=data[:1],
            optimizers=(scheduler.optimizer, scheduler), callbacks=[callback],
        ).train()  # fmt: skip
        reports.extend(callback.reports)

    beside_a_fast_site(program)

    assert scheduler.last_epoch == TOTAL // eval_steps
    assert {bool(each.steps_done) for each in reports} == {is_short}
    assert sum("follows a metric" in str(each.message) for each in recwarn) == (not is_short)
