"""A round ends where a trainer validates or saves, so all sites have the same scores and files.

``TRAINER_SEEDS=30`` draws more settings.
"""

import os
from datetime import timedelta
from itertools import pairwise

import pytest

from p2pfl_torrent import Peer
from p2pfl_torrent.integrations.trainer_schedule import SAVES_WITHIN_ROUNDS
from p2pfl_torrent.peer.output_link import OutputLink
from tests.integrations import test_slow_machine
from tests.integrations.entry_points import at_two_sites
from tests.integrations.test_site import ALONE

drawn = pytest.importorskip("tests.integrations.drawn_trainers")
transformers = drawn.transformers
lightning = drawn.lightning

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # the trainers' own

SEEDS = range(int(os.environ.get("TRAINER_SEEDS", "3")))
KINDS = ["HuggingFace", "Lightning"]
NOISE = {"privacy__noise_multiplier": 0.001, "privacy__clip_norm": 10}
the_others_have_finished = test_slow_machine._the_others_have_finished.__wrapped__


@pytest.fixture
def printed(monkeypatch):
    lines = []
    monkeypatch.setattr(OutputLink, "print", lambda link, text: lines.append(text))
    return lines


@pytest.fixture
def exchanged(monkeypatch):
    """The first weight of a site that is alone, as each round ends. A step adds 1 to it."""
    weights = []
    exchange = Peer.exchange

    def record(peer, *arguments):
        weights.append(round(peer.model.weight[0].item(), 2))
        return exchange(peer, *arguments)

    monkeypatch.setattr(Peer, "exchange", record)
    return weights


def by_steps(kind, total, saves, validates=None):
    """Return the settings of a trainer that has a limit on its steps, and no end of an epoch."""
    if kind == "HuggingFace":
        validation = {"eval_strategy": "steps", "eval_steps": validates} if validates else {}
        return drawn.HuggingFace(1000, {"max_steps": total, "save_steps": saves, **validation})
    validation = {"val_check_interval": validates} if validates else {"limit_val_batches": 0}
    trainer = {"max_steps": total, "check_val_every_n_epoch": None, **validation}
    return drawn.Lightning(1000, trainer, [{"every_n_train_steps": saves}])


def at_both(settings, folder, **options):
    def program(number, options):
        return settings.run(number, folder / str(number), options)

    return at_two_sites(program, **options)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("kind", KINDS)
def test_drawn_settings_give_equal_files_and_validations(kind, seed, tmp_path, printed):
    settings = getattr(drawn, kind).drawn(seed)
    first, second = at_both(settings, tmp_path, rounds=24)
    assert first.files, settings
    assert first == second, settings
    assert SAVES_WITHIN_ROUNDS not in printed


def test_an_epoch_whose_last_step_has_fewer_batches_shifts_no_checkpoint(tmp_path):
    trainer = {"max_epochs": 3, "accumulate_grad_batches": 4, "limit_val_batches": 0}
    first, second = at_both(drawn.Lightning(21, trainer, [{"every_n_train_steps": 8}]), tmp_path)
    assert len(first.files) == 2
    assert first == second


def by_epochs(kind, batches, saves):
    """Return the settings of a trainer that validates after each of two epochs."""
    if kind == "HuggingFace":
        arguments = {"num_train_epochs": 2, "eval_strategy": "epoch", "save_steps": saves}
        return drawn.HuggingFace(batches, arguments)
    return drawn.Lightning(batches, {"max_epochs": 2}, [{"every_n_train_steps": saves}])


@pytest.mark.parametrize("kind", KINDS)
def test_a_checkpoint_in_an_epochs_last_round_does_not_move_its_end(kind, tmp_path, printed):
    def program(number, options):
        return by_epochs(kind, [20, 28][number], 18).run(number, tmp_path / str(number), options)

    first, second = at_two_sites(program, rounds=8)
    assert len(first.validated) == 2
    assert first.validated == second.validated
    assert SAVES_WITHIN_ROUNDS not in printed


def test_a_module_that_steps_in_some_batches_has_a_round_for_its_checkpoint(tmp_path, exchanged):
    module = {"optimizers": 1, "stride": 3}
    settings = drawn.Lightning(20, {"max_epochs": 2}, [{"every_n_train_steps": 6}], module)
    settings.run(0, tmp_path, ALONE | {"rounds": 6})
    assert exchanged[1:3] + exchanged[4:] == [18, 18, 36, 36]  # an epoch trains 18 batches


@pytest.mark.parametrize("kind", KINDS)
def test_a_site_that_is_not_drawn_skips_to_the_checkpoint(kind, tmp_path, monkeypatch, exchanged):
    monkeypatch.setattr(Peer, "is_drawn", property(lambda peer: len(exchanged) != 2))
    by_epochs(kind, 20, 18).run(0, tmp_path, ALONE | {"rounds": 8})
    assert exchanged[:4] == [5, 10, 10, 12]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("saves", "validates", "ends"),
    [
        pytest.param(20, None, [10, 20, 30, 40], id="checkpoints at planned ends"),
        pytest.param(37, None, [10, 20, 37, 40], id="the first checkpoint in the last round"),
        pytest.param(1, 1, [10, 20, 30, 40], id="after each step"),
        pytest.param(40, 3, [9, 18, 30, 40], id="frequent validations"),
        pytest.param(19, 3, [9, 19, 38, 40], id="frequent validations and rare checkpoints"),
    ],
)
def test_where_the_rounds_end(kind, saves, validates, ends, tmp_path, exchanged):
    by_steps(kind, 40, saves, validates).run(0, tmp_path, ALONE | {"rounds": 4})
    assert exchanged == ends


@pytest.mark.parametrize("kind", KINDS)
def test_two_schedules_that_each_could_have_the_rounds_do_not_use_them_up(
    kind, tmp_path, exchanged
):
    by_steps(kind, 200, 11, 10).run(0, tmp_path, ALONE | {"rounds": 20})
    assert len(exchanged) == 20
    assert max(end - start for start, end in pairwise(exchanged)) <= 30


@pytest.mark.parametrize("kind", KINDS)
def test_more_checkpoints_than_rounds_are_pointed_out_once(kind, tmp_path, printed):
    first, second = at_both(by_steps(kind, 12, 2), tmp_path, rounds=2)
    assert sum(first.files[name] == second.files[name] for name in first.files) == 2
    assert printed.count(SAVES_WITHIN_ROUNDS) == 2  # at each site


def test_a_save_that_another_callback_requests_ends_no_round(tmp_path, exchanged):
    class Save(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_save |= state.global_step == 3

    result = by_steps("HuggingFace", 20, 10).run(0, tmp_path, ALONE | {"rounds": 4}, Save())
    assert "checkpoint-3" in result.files
    assert exchanged == [5, 10, 15, 20]


def test_saves_and_validations_by_time_end_no_round(tmp_path, exchanged):
    always = timedelta(microseconds=1)
    trainer = {"max_steps": 20, "val_check_interval": always, "check_val_every_n_epoch": None}
    settings = drawn.Lightning(100, trainer, [{"train_time_interval": always}])
    result = settings.run(0, tmp_path, ALONE | {"rounds": 4})
    assert min(len(result.files), len(result.validated)) > 4
    assert exchanged == [5, 10, 15, 20]


@pytest.mark.parametrize(
    ("trainer", "module"),
    [({"accumulate_grad_batches": 4}, {}), ({}, {"optimizers": 1, "stride": 4})],
    ids=["automatic", "manual"],
)
def test_with_noise_no_round_is_without_training(trainer, module, tmp_path, exchanged):
    validation = {"val_check_interval": 23, "check_val_every_n_epoch": None}
    settings = drawn.Lightning(22, {"max_epochs": 2, **validation, **trainer}, [], module)
    settings.run(0, tmp_path, ALONE | NOISE | {"rounds": 8})
    assert len(exchanged) == 8
    assert all(end - start > 0.2 for start, end in pairwise([0, *exchanged]))


class Crash(Exception):
    pass


def crashing(kind, step):
    """Return a callback that fails before the optimizer's step after this one."""

    def check(done):
        if done == step:
            raise Crash

    if kind == "Lightning":
        return lightning.callbacks.LambdaCallback(
            on_before_optimizer_step=lambda trainer, *_: check(trainer.global_step)
        )
    callback = transformers.TrainerCallback()
    callback.on_step_begin = lambda args, state, *_, **__: check(state.global_step)
    return callback


@pytest.fixture
def with_restart(tmp_path, monkeypatch):
    """Runs two sites, of which the second crashes, and resumes from the checkpoint of step 7."""
    # A new trainer would reset the state that the other site's, in this process, is using.
    monkeypatch.setattr("accelerate.state.AcceleratorState._reset_state", lambda *_, **__: None)

    def run(kind, batches, parts, crash):
        if kind == "Lightning":
            trainer = {"max_epochs": 3, "accumulate_grad_batches": parts, "limit_val_batches": 0}
            settings = drawn.Lightning(batches, trainer, [{"every_n_train_steps": 7}])
        else:
            arguments = {"num_train_epochs": 3, "gradient_accumulation_steps": parts}
            settings = drawn.HuggingFace(batches, arguments | {"save_steps": 7})

        def program(number, options):
            folder = tmp_path / str(number)
            options = options | {"state_dir": folder / "state", "federate__absence_timeout": 3600}
            if not number:
                return settings.run(number, folder, options).files
            with pytest.raises(Crash):
                settings.run(number, folder, options, crashing(kind, crash))
            checkpoint = "0-step=7.ckpt" if kind == "Lightning" else "checkpoint-7"
            return settings.run(number, folder, options, resume=checkpoint).files

        return at_two_sites(program, rounds=12)

    return run


@pytest.mark.parametrize(
    ("batches", "parts", "crash"), [(23, 2, 8), (12, 1, 13)], ids=["accumulates", "misses a round"]
)
@pytest.mark.parametrize("kind", KINDS)
def test_a_resumed_site_has_the_same_files(kind, batches, parts, crash, with_restart):
    first, second = with_restart(kind, batches, parts, crash)
    assert len(first) >= 5
    assert first == {name: second.get(name) for name in first}


def test_a_site_whose_optimizer_steps_at_other_batches_saves_a_common_model(with_restart, printed):
    """A missed round shifts Lightning's loader, and with it the batches that it accumulates."""
    first, second = with_restart("Lightning", 23, 2, 13)
    assert first.keys() == second.keys()
    assert SAVES_WITHIN_ROUNDS not in printed


@pytest.mark.parametrize("kind", KINDS)
def test_a_short_round_ends_at_the_checkpoint_that_it_would_skip(kind, tmp_path, monkeypatch):
    the_others_have_finished(monkeypatch)
    settings = by_steps(kind, 72, 20)

    def program(number, options):
        slow = {"config": test_slow_machine.KEYS} if number else {}
        return settings.run(number, tmp_path / str(number), options | slow)

    first, second = at_two_sites(program, rounds=6)
    assert len(first.files) >= 3
    assert first == second
    assert all(slow < fast for fast, slow in first.files.values())
