"""Advice fits the way in which a program drives its peer, and helps if the user follows it."""

import re
import threading
from dataclasses import astuple

import pytest

from p2pfl_torrent import PeerConfig, attach, join
from p2pfl_torrent.config import config_warnings
from p2pfl_torrent.core.lifecycle.own_activity import OwnActivity
from p2pfl_torrent.core.program.advice import FOR_ROUNDS
from p2pfl_torrent.core.program.step_plan import StepPlan
from p2pfl_torrent.integrations.caller_advice import FOR_FLOWER, advice_for_loop, advice_for_trainer
from tests.integrations.test_delivered_model import recorded_warnings
from tests.integrations.test_site import ALONE, Counter, alone, together
from tests.peer.swarms import TEST_TIMEOUT

BEST = {"federate__shared_metrics": ["error"], "federate__best_metric": "error"}


def score(model):
    return {"error": abs(model.value - 2)}


def train(site, model, after_step=lambda: None):
    """Run a loop to its end, and return the number of steps that it has trained."""
    steps = 0
    while not site.is_finished:
        model.learn()
        site.step()
        after_step()
        steps += 1
    return steps


def test_a_loop_with_attach_is_told_how_to_share_a_score():
    model = Counter()
    with recorded_warnings() as messages:
        train(alone(model, rounds=4, evaluate=score, **BEST), model)
    (message,) = messages
    assert "site.share_metrics right after a round" in message
    assert "exchange" not in message

    model = Counter()
    site = alone(model, rounds=4, **BEST)
    train(site, model, lambda: site.share_metrics(score(model)))
    assert site.reports[-1].best_round == 2


def test_a_loop_with_join_is_told_how_to_share_a_score():
    def best_round(*, shares):
        model = Counter()
        with join(model, rounds=4, evaluate=score, **BEST, **ALONE) as peer:
            for _ in peer.rounds():
                metrics = score(model) if shares else {}
                model.learn()
                report = peer.exchange(1, metrics=metrics)
        return report.best_round

    with recorded_warnings() as messages:
        assert best_round(shares=False) is None
    (message,) = messages
    assert "Pass it to exchange, as metrics=." in message
    assert best_round(shares=True) == 2


def test_a_finished_loop_is_told_how_to_train_on(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("p2pfl_torrent.peer.progress_output.repeat_at_exit", lambda lines: None)
    model = Counter()

    def start(rounds, total_steps, steps_done):
        options = {"storage__state_dir": str(tmp_path), "show_progress": rounds == 3}
        site = alone(
            model, rounds=rounds, total_steps=total_steps, steps_done=steps_done, **options
        )
        return train(site, model)

    start(2, 4, 0)
    with recorded_warnings() as messages:
        assert start(2, 4, 4) == 0
    assert "raise rounds= at every peer, along with total_steps." in messages[0]
    assert start(3, 4, 4) == 0
    assert "has trained nothing after round 2. To train on" in capsys.readouterr().err
    assert start(4, 8, 4) == 4


def test_a_loop_that_is_left_early_is_told_where_to_leave():
    def leave_after(steps):
        def program(number, model, options):
            site = attach(model, num_samples=1, rounds=3, total_steps=6, **options)
            for _ in range(steps):
                model.learn()
                site.step()
            is_between_rounds = site.is_between_rounds
            site.close()
            return is_between_rounds

        with recorded_warnings() as messages:
            is_between_rounds, _ = together(program)
        return is_between_rounds, [each for each in messages if "model was changed" in each]

    is_between_rounds, messages = leave_after(3)
    assert not is_between_rounds
    assert messages[0].endswith(
        "leave the loop only if site.is_between_rounds, and train further after site.close()."
    )
    assert leave_after(2) == (True, [])


@pytest.mark.slow
def test_a_site_that_has_missed_the_last_round_counts_in_the_added_one(tmp_path, monkeypatch):
    # Otherwise a site announces how long it trains only if its trainings outlast the deadline.
    always = property(lambda self: True, lambda self, value: None)
    monkeypatch.setattr(OwnActivity, "_is_prompt", always, raising=False)
    has_ended = threading.Event()
    keys = {"num_samples": 1, "steps_done": 0, "bittorrent__linger": 5}

    def first_run(number, model, options):
        def note_end(model):
            if model.value == 4 and number == 0:
                calls.append(model.value)
            if len(calls) == 2:  # before the last merge, and after it
                has_ended.set()
            return {}

        def dawdle():
            if number == 2 and site.steps_done == 3:
                assert has_ended.wait(TEST_TIMEOUT)

        calls = []
        state_dir = str(tmp_path / str(number))
        site = attach(model, storage__state_dir=state_dir, evaluate=note_end, **options)
        train(site, model, dawdle)

    with recorded_warnings() as messages:
        together(first_run, 3, rounds=2, total_steps=4, bittorrent__timeout=5, **keys)
    advice = next(each for each in messages if "the run ended before" in each)
    total_steps = int(re.search(r"one more round, with total_steps .* \(to (\d+) at", advice)[1])

    def second_run(number, model, options):
        model.learn(4)  # as from the checkpoint
        site = attach(model, storage__state_dir=str(tmp_path / str(number)), **options)
        return train(site, model), len(site.reports[-1].counted)

    keys |= {"rounds": 3, "total_steps": total_steps, "steps_done": 4}
    assert together(second_run, 3, **keys) == [(2, 3)] * 3


@pytest.mark.parametrize(
    "advice",
    [
        advice_for_loop(StepPlan(30, 10, None, 1), has_total=True, joins=True),
        advice_for_trainer("Validate", joins=True),
    ],
    ids=["attach", "callback"],
)
def test_no_phrase_for_a_loop_over_rounds_reaches_another_caller(advice):
    reworded = [advice.in_text(phrase) for phrase in astuple(FOR_ROUNDS)]
    assert reworded == list(astuple(advice))
    assert not set(reworded) & set(astuple(FOR_ROUNDS))


def test_an_app_of_flower_is_not_told_to_call_the_peer():
    assert "exchange" not in FOR_FLOWER.share_metric
    assert "peer" not in FOR_FLOWER.report_work


@pytest.mark.parametrize(
    ("plan", "total"),
    [(StepPlan(300, 10, None, 1), 330), (StepPlan(11, 3, None, 1), 15), (StepPlan(7, 3, 3, 1), 12)],
)
def test_an_added_round_takes_no_steps_from_the_earlier_ones(plan, total):
    longer = plan.with_added_round()
    assert (longer.total, longer.rounds) == (total, plan.rounds + 1)
    assert longer.end_of(plan.rounds) >= plan.total


def test_a_patience_below_the_rounds_between_validations_is_warned_of():
    def warnings_with(patience):
        keys = {"federate__evaluate_every": 10, "federate__patience": patience, **BEST}
        return list(config_warnings(PeerConfig().with_values(**keys)))

    (message,) = warnings_with(3)
    assert message.endswith("To wait for 3 validations, set federate.patience to 30 at every site.")
    assert warnings_with(30) == warnings_with(0) == []
