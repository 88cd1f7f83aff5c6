"""A callback warns once if the swarm shares validations that its trainer would not make."""

import math
import re

import pytest

from p2pfl_torrent import PeerConfig
from p2pfl_torrent.core.program.step_plan import StepPlan
from p2pfl_torrent.integrations.validation_rates import describe_mismatch
from tests.integrations.test_delivered_model import recorded_warnings
from tests.integrations.test_site import ALONE

BEST = {"federate__shared_metrics": ["eval_loss"], "federate__best_metric": "eval_loss"}
TRAINERS = ["huggingface", "lightning"]


def advised_keys(message):
    found = re.findall(r"federate\.(\w+)\)?(?:, which counts rounds,)? to (\d+)", message)
    return {f"federate__{key}": int(value) for key, value in found}


def mismatch(plan, steps, **keys):
    federate = PeerConfig().with_values(**BEST | keys).federate
    return describe_mismatch(plan, steps, federate, adds_validations=True)


@pytest.mark.parametrize(
    ("total", "rounds", "steps", "keys", "advised"),
    [
        (300, 100, 30, {}, {"evaluate_every": 10}),
        (70, 30, 7, {}, {"evaluate_every": 3}),
        (300, 100, 30, {"federate__evaluate_every": 15}, {"evaluate_every": 10}),
        (300, 100, 30, {"federate__patience": 3}, {"evaluate_every": 10, "patience": 30}),
        (3000, 100, 100, {}, {"evaluate_every": 4, "total_round_num": 120}),
    ],
)
def test_the_advised_settings_end_the_warning(total, rounds, steps, keys, advised):
    followed = advised_keys(mismatch(StepPlan(total, rounds, None, 1), steps, **keys))
    assert followed == {f"federate__{key}": value for key, value in advised.items()}
    rounds = advised.get("total_round_num", rounds)
    assert mismatch(StepPlan(total, rounds, None, 1), steps, **keys | followed) is None


def test_rounds_of_a_fixed_length_need_other_steps_between_validations():
    plan = StepPlan(100, 10, 10, 1)
    assert mismatch(plan, 25).endswith("between two validations be those of 3 rounds.")
    assert mismatch(plan, 30, federate__evaluate_every=3) is None


@pytest.mark.parametrize(
    ("steps", "keys"),
    [
        (3, {}),
        (1, {}),
        (300, {}),
        (math.inf, {}),
        (30, {"federate__evaluate_every": 20}),
        (30, {"federate__shared_metrics": ["loss"], "federate__best_metric": "loss"}),
    ],
    ids=["each round", "within rounds", "at the end", "never", "every second", "training loss"],
)
def test_no_warning_if_no_validation_is_added_to_the_trainers_own(steps, keys):
    assert mismatch(StepPlan(300, 100, None, 1), steps, **keys) is None


def run_job(kind, folder, keys, **plan):
    jobs = pytest.importorskip("tests.integrations.jobs")
    folder.mkdir(exist_ok=True)
    options = {"federate__total_round_num": 9, "num_samples": 1, **BEST, **ALONE, **keys}
    with recorded_warnings() as messages:
        job = jobs.Job(kind, folder, options, batches=6, saves=100, **plan).run()
    return job, messages


@pytest.mark.slow
@pytest.mark.parametrize("validation_steps", [None, 6], ids=["by epoch", "by steps"])
@pytest.mark.parametrize("kind", TRAINERS)
def test_a_trainer_that_follows_the_warning_validates_once_in_an_epoch(
    kind, validation_steps, tmp_path
):
    plan = {"validates": True, "validation_steps": validation_steps}
    _, (message,) = run_job(kind, tmp_path / "first", {}, **plan)
    assert message.startswith("The trainer validates every 3 rounds")
    assert ("ReduceLROnPlateau" in message) == (kind == "huggingface")

    job, messages = run_job(kind, tmp_path / "second", advised_keys(message), **plan)
    assert messages == []
    assert [weight for weight in job.model.validated if weight] == [6, 12, 18]
    assert job.site.reports[-1].best_round == 6


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "advice"),
    [("huggingface", "Give the trainer an eval_strategy"), ("lightning", "in validation_step")],
)
def test_a_trainer_without_validations_is_told_how_to_share_a_score(kind, advice, tmp_path):
    _, (message,) = run_job(kind, tmp_path, {})
    assert advice in message
