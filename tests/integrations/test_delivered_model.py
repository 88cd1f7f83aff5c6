"""A program gets a warning if it validates or saves a model that is not the swarm's."""

import contextlib
import warnings

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import p2pfl_torrent
from p2pfl_torrent import P2PFLWarning, attach, join
from p2pfl_torrent.integrations.loop_checks import BEFORE_STEP, WITHIN_ROUND, ValidationCheck
from p2pfl_torrent.learning.forward_sensor import ForwardSensor
from tests.integrations.test_site import Counter, alone, round_ends, together

X = torch.ones(2, 3)


@contextlib.contextmanager
def recorded_warnings():
    messages = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield messages
    messages += [str(each.message) for each in caught if each.category is P2PFLWarning]


def train(model):
    model.train()(X).sum().backward()


def train_without_dropout(model):
    model.eval()(X).sum().backward()


@torch.no_grad()
def validate(model):
    model.eval()(X)


@torch.no_grad()
def predict(model):
    model(X)


@pytest.mark.parametrize(
    ("starts_training", "calls", "ends_round", "expected"),
    [
        (True, [train, validate], False, WITHIN_ROUND),
        (True, [train, validate], True, BEFORE_STEP),
        (True, [validate, train], True, None),
        (True, [train], False, None),
        (True, [train, predict], False, None),  # pseudo-labels
        (False, [train_without_dropout], False, None),
        (False, [train_without_dropout], True, None),
    ],
)
def test_a_validation_is_told_from_training(starts_training, calls, ends_round, expected):
    model = nn.Linear(3, 3).train(starts_training)
    check = ValidationCheck(model, checks_within_rounds=True)
    for call in calls:
        call(model)
    assert check.check_step(ends_round=ends_round) == expected


@pytest.mark.parametrize(("part", "expected"), [(0, BEFORE_STEP), (1, None)])
def test_only_the_mode_of_trained_layers_shows_a_validation(part, expected):
    model = nn.ModuleList([nn.Linear(3, 1), nn.Linear(3, 1).requires_grad_(False)])
    check = ValidationCheck(model, checks_within_rounds=False)
    model[part].eval()
    assert check.check_step(ends_round=True) == expected


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of torch's own imports
def test_no_sensor_keeps_a_step_with_checkpoints_from_being_compiled():
    model, work = nn.Linear(3, 1), ForwardSensor()
    work.has_noticed_work()

    @torch.compile(fullgraph=True, backend="eager")
    def step():
        return checkpoint(model, X, use_reentrant=False)

    try:
        assert step().equal(model(X))
    finally:
        work.stop()


@pytest.mark.thorough
def test_only_a_loop_that_is_unaware_of_its_rounds_is_warned_of_its_validation():
    def program(number, _, options):
        model, said = nn.Linear(3, 1), {"steps_per_round": 2} if number == 1 else {}
        site = attach(model, num_samples=1, total_steps=2, **said, **options)
        if number == 2:
            assert site.is_between_rounds
        train(model)
        validate(model)
        site.step()
        train(model)
        site.step()

    with recorded_warnings() as messages:
        together(program, 3, config={"federate.total_round_num": 1})
    assert messages == [WITHIN_ROUND]


@pytest.mark.parametrize(("overlap", "steps"), [(False, [2, 4]), (True, [4])])
def test_between_rounds_all_sites_have_one_model(overlap, steps):
    def program(number, model, options):
        site, saved = attach(model, num_samples=1, total_steps=4, **options), {}
        for step in range(1, 5):
            model.learn(2 * number)
            site.step()
            if site.is_between_rounds:
                saved[step] = model.value
        return saved

    assert together(program, rounds=2, federate__overlap=overlap) == [{n: n for n in steps}] * 2


@pytest.mark.parametrize(
    ("first", "second", "ends"),
    [
        ({"rounds": 3}, {"rounds": 5}, [16, 20]),
        ({"steps_per_round": 10}, {"steps_per_round": 10}, [20]),
    ],
)
def test_a_finished_loop_that_is_made_longer_skips_no_step(tmp_path, first, second, ends):
    state = {"model": Counter(), "storage__state_dir": str(tmp_path)}
    round_ends(alone(total_steps=3, **first, **state))
    site = alone(total_steps=20, steps_done=3, **second, **state)
    assert (site.steps_done, round_ends(site)) == (3, ends)


def test_the_plan_names_the_steps_that_an_older_checkpoint_skips(tmp_path, capsys):
    options = {"steps_per_round": 2, "storage__state_dir": str(tmp_path)}
    (model := Counter()).learn()
    round_ends(alone(model, total_steps=4, **options))
    round_ends(alone(total_steps=7, steps_done=1, show_progress=True, **options))
    assert (
        "plan: 7 steps in 4 rounds of up to 2 steps\n"
        "  continues with steps 5 to 6 in round 3, and skips 3 steps\n"
    ) in capsys.readouterr().err


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.thorough
def test_the_last_site_waits_only_once_when_the_others_have_stopped(overlap):
    def program(number, model, options):
        site = attach(model, num_samples=1, total_steps=9, steps_per_round=1, **options)
        for _ in range(1 if number else 9):
            model.learn(1 + 2 * number)
            site.step()
        site.close()
        return model.value, site

    with recorded_warnings() as messages:
        (value, site), _ = together(program, federate__wait_timeout=0.1, federate__overlap=overlap)
    [solo] = [report for report in site.reports if report.solo]
    assert site.is_finished
    assert site.is_between_rounds
    assert value == solo.round  # 2 from round 1, and 1 from a round in which the other has left
    assert sum("Other sites have ended" in each for each in messages) == 1
    # The site that has stopped is warned only if it lacks the swarm's model.
    assert sum("total_steps" in each for each in messages) == overlap


@pytest.mark.first_level
@pytest.mark.slow
@pytest.mark.parametrize("trainer", ["huggingface", "lightning"])
@pytest.mark.parametrize(("interval", "keeps_best"), [(1, True), (2, True), (1, False)])
def test_a_trainer_is_warned_if_it_chooses_a_checkpoint_within_a_round(
    trainer, interval, keeps_best, tmp_path
):
    hf, lightning = map(pytest.importorskip, ["transformers", "lightning.pytorch"])
    rows = [{"x": torch.ones(1)}] * 4

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = nn.Parameter(torch.zeros(1))

        def forward(self, x, return_loss=True):
            return {"loss": (self.weight * x).sum()}

        def training_step(self, batch):
            return self(**batch)

        def validation_step(self, batch):
            self.log("loss", self(**batch)["loss"])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    def with_huggingface(peer):
        arguments = hf.TrainingArguments(
            str(tmp_path), max_steps=4, eval_strategy="steps", eval_steps=interval, use_cpu=True,
            metric_for_best_model="loss" if keeps_best else None, report_to=[], disable_tqdm=True,
        )  # fmt: skip
        callbacks = [p2pfl_torrent.HuggingFaceCallback(peer, steps_per_round=2)]
        hf.Trainer(peer.model, arguments, None, rows, rows, callbacks=callbacks).train()

    def with_lightning(peer):
        save = lightning.callbacks.ModelCheckpoint(tmp_path, monitor="loss" if keeps_best else None)
        lightning.Trainer(
            accelerator="cpu", logger=False, enable_progress_bar=False, val_check_interval=interval,
            callbacks=[p2pfl_torrent.LightningCallback(peer, steps_per_round=2), save],
        ).fit(peer.model, *[torch.utils.data.DataLoader(rows)] * 2)  # fmt: skip

    def program(number, _, options):
        with join(Model(), **options) as peer:
            if number:
                round_ends(attach(peer, num_samples=1))
            else:
                (with_lightning if trainer == "lightning" else with_huggingface)(peer)

    with recorded_warnings() as messages:
        together(program, rounds=2)
    assert sum("its best checkpoint" in each for each in messages) == (keeps_best and interval == 1)


def test_the_mode_of_a_mere_container_of_parameters_shows_no_validation():
    model = nn.ModuleList([nn.ParameterDict({"kernel": torch.ones(1)})])  # as in Keras
    check = ValidationCheck(model, checks_within_rounds=True)
    model.eval()
    assert check.check_step(ends_round=True) is None
