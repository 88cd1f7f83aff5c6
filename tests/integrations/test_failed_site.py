"""A small site is told if the swarm's model fails it, however its program drives the peer."""

import json

import pytest

from p2pfl_torrent import attach, join
from p2pfl_torrent.peer.member.loss_check import LossCheck
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.run_reader import load_run
from tests.integrations.test_delivered_model import recorded_warnings
from tests.integrations.test_site import ALONE, together

ROUNDS = 6
STEPS = 6
SAMPLES = (100, 1)
WARNING = "The swarm's model may fit this site's data badly"


def descend(model, goal, round):
    """Take a step on a squared error and return that. In the last rounds, the rate is 0."""
    error = goal - model.value
    model.learn(0.5 * error if round < ROUNDS - 1 else 0)
    return error**2


def with_attach(goals, *, last_round=ROUNDS, folder=None):
    def program(number, model, options):
        if folder is not None:
            options = options | {
                "storage__state_dir": str(folder / f"state-{number}"),
                "storage__run_dir": str(folder / "logs" / str(number)),
            }
        site = attach(model, num_samples=SAMPLES[number], steps_per_round=STEPS, **options)
        while site.steps_done < last_round * STEPS:
            site.step(descend(model, goals[number], site.steps_done // STEPS + 1))
        site.close()

    return program


def with_join(goals):
    def program(number, model, options):
        with join(model, **options) as peer:
            for round in peer.rounds():
                losses = [descend(model, goals[number], round) for _ in range(STEPS)]
                peer.exchange(SAMPLES[number], metrics={"loss": sum(losses) / STEPS})

    return program


def warnings_of(program, **keys):
    with recorded_warnings() as messages:
        together(program, **{"rounds": ROUNDS} | keys)
    return [message for message in messages if message.startswith(WARNING)]


@pytest.mark.parametrize(
    ("caller", "goals", "loss"),
    [
        (with_attach, [1, -9], "98 in the last round"),
        (with_join, [-1, -9], "62.7 in the last 2 rounds"),
    ],
)
def test_only_the_small_site_with_another_goal_is_warned(caller, goals, loss):
    (message,) = warnings_of(caller(goals))
    assert f"its training loss was {loss}" in message
    assert "standardise the inputs at each site or set federate.drift_correction: auto" in message
    assert warnings_of(caller([1, 1])) == []


def test_a_loss_that_has_never_fallen_gives_no_warning():
    def program(number, model, options):
        site = attach(model, num_samples=1, steps_per_round=STEPS, **options)
        while not site.is_finished:
            model.learn(1)
            site.step(0.01 * site.steps_done)  # as the penalty in reinforcement learning

    assert warnings_of(program) == []


def reporting(caller, losses):
    """Return a program that gives one loss for each round, such as that of its last batch."""

    def attached(number, model, options):
        site = attach(model, num_samples=1, steps_per_round=1, **options)
        for loss in losses:
            model.learn(1)
            site.step(loss)

    def joined(number, model, options):
        with join(model, **options) as peer:
            for round in peer.rounds():
                model.learn(1)
                peer.exchange(1, metrics={"loss": losses[round - 1]})

    return attached if caller is attach else joined


@pytest.mark.parametrize(("caller", "rounds"), [(attach, 6), (join, 6), (attach, 20)])
def test_one_unlucky_batch_gives_no_warning_but_a_lasting_rise_does(caller, rounds):
    falling = [0.8, *[0.05] * (rounds - 3)]
    assert warnings_of(reporting(caller, [*falling, 0.05, 0.5]), rounds=rounds) == []
    assert warnings_of(reporting(caller, [*falling, 0.5, 0.5]), rounds=rounds) != []


def test_the_correction_of_drift_is_not_advised_where_it_is_refused():
    (message,) = warnings_of(with_attach([1, -9]), federate__overlap=True)
    assert "drift" not in message


def test_a_loop_that_ends_early_is_warned():
    assert len(warnings_of(with_attach([1, -9], last_round=ROUNDS - 1))) == 1


def test_the_losses_outlast_a_restart_and_the_page_shows_the_warning(tmp_path):
    assert warnings_of(with_attach([1, -9], last_round=4, folder=tmp_path), rounds=4) == []
    (message,) = warnings_of(with_attach([1, -9], folder=tmp_path))
    assert f"1 warned: {message}" in Findings(load_run(tmp_path / "logs")).main


@pytest.mark.parametrize("stored", ["", json.dumps({"version": 2}), "[" * 5000])
def test_a_damaged_history_is_begun_anew(stored, tmp_path):
    warnings_of(with_attach([1, -9], last_round=4, folder=tmp_path), rounds=4)
    (tmp_path / "state-1" / "losses.json").write_text(stored)
    assert warnings_of(with_attach([1, -9], folder=tmp_path)) == []


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # the trainers' own
@pytest.mark.parametrize("kind", ["huggingface", "lightning"])
def test_a_callback_knows_the_loss_at_the_end_of_a_round(kind, tmp_path, monkeypatch):
    jobs = pytest.importorskip("tests.integrations.jobs")
    recorded = []
    monkeypatch.setattr(
        LossCheck, "record", lambda self, round, loss: recorded.append((loss, self.end_loss))
    )
    # A job's loss is 0 in its first step, and falls by 1 in each.
    job = jobs.Job(kind, tmp_path, {"num_samples": 1, **ALONE}, epochs=2, batches=12, saves=100)
    job.run()
    if kind == "huggingface" and not hasattr(job._trainer, "_tr_loss"):
        assert recorded == [(-5.5, None), (-17.5, None)]  # transformers 4 hides single steps
    else:
        assert recorded == [(-5.5, -10.5), (-17.5, -22.5)]
