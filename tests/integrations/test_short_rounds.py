"""With several rounds in an epoch, sites validate the swarm's model only once in each."""

from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from p2pfl_torrent import attach
from tests.integrations.test_delivered_model import recorded_warnings
from tests.integrations.test_site import QUIET, round_ends, together
from tests.peer.swarms import TEST_TIMEOUT

jobs = pytest.importorskip("tests.integrations.jobs")

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # the trainers' own

EPOCHS = 3
OTHER_EPOCH = 5  # steps, which like a job's seven do not divide evenly into three rounds
BEST = {"federate__shared_metrics": ["eval_loss"], "federate__best_metric": "eval_loss"}
SWARM = {
    "peers": 2, "rounds": 3 * EPOCHS, "federate__evaluate_every": 3, "num_samples": 1,
    "federate__absence_timeout": 3600, "federate__join_timeout": TEST_TIMEOUT, **BEST, **QUIET,
}  # fmt: skip


@contextmanager
def other_site():
    """Yield the options with which to join a loop, and a list of the weights that it validates."""
    address = Future()
    model = jobs.Tally().eval()

    def run():
        options = SWARM | {"on_address": address.set_result}
        site = attach(model, total_steps=EPOCHS * OTHER_EPOCH, **options)
        while not site.is_finished:
            model.weight.data[1] += 1
            if site.step() % OTHER_EPOCH == 0:
                site.share_metrics({"eval_loss": model()["loss"].item()})

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(run)
        yield SWARM | {"address": address.result(TEST_TIMEOUT)}, model.validated
        running.result(TEST_TIMEOUT)


def validated(job):
    return [weight for weight in job.model.validated if weight]  # not Lightning's sanity check


@pytest.mark.parametrize("kind", jobs.KINDS)
def test_sites_with_unequal_epochs_validate_the_same_models(kind, tmp_path):
    with recorded_warnings() as messages, other_site() as (swarm, expected):
        options = swarm | {"steps_per_round": None}
        job = jobs.Job(kind, tmp_path, options, batches=7, saves=7, validates=True).run()
    assert validated(job) == expected == [3.5, 7, 10.5]
    shared = {each.round: each.shared_metrics for each in job.site.reports if each.shared_metrics}
    assert shared == {4: {"eval_loss": -3.5}, 7: {"eval_loss": -7}}
    assert job.site.reports[-1].best_round == 6
    assert messages == []


@pytest.mark.parametrize("kind", jobs.KINDS)
def test_validations_by_steps_stay_in_place_after_a_crash_within_an_epoch(kind, tmp_path):
    plan = {"batches": 7, "saves": 7, "validates": True, "validation_steps": 7}
    with other_site() as (swarm, expected):
        options = swarm | {"steps_per_round": None, "storage__state_dir": str(tmp_path / "state")}
        jobs.Job(kind, tmp_path, options, during={11: jobs.Job.crash}, **plan).run()
        job = jobs.Job(kind, tmp_path, options, **plan).run()
    assert expected == [3.5, 7, 10.5]
    assert validated(job) == [7, 10.5]


@pytest.mark.parametrize("overlap", [False, True])
def test_evaluate_scores_only_the_rounds_that_are_due_and_the_last(overlap):
    def program(number, model, options):
        site = attach(model, num_samples=1, evaluate=lambda model: {"auc": 1}, **options)
        round_ends(site)
        return [each.round for each in site.reports if each.scores_before or each.scores_after]

    keys = {"federate__evaluate_every": 3, "federate__overlap": overlap}
    assert together(program, rounds=5, **keys) == [[3, 5]] * 2


def test_a_run_stops_early_only_after_a_due_validation_and_scores_its_final_model():
    def program(number, model, options):
        site = attach(model, num_samples=1, evaluate=lambda model: {"auc": 1}, **options)
        while not site.is_finished:
            site.share_metrics({"eval_loss": site.step()})
        last = site.reports[-1]
        return last.round, last.best_round, last.scores_after

    keys = {"federate__evaluate_every": 2, "federate__patience": 1, **BEST}
    assert together(program, rounds=9, **keys) == [(5, 2, {"auc": 1})] * 2


def test_a_site_warns_if_no_validation_can_choose_a_best_round():
    def program(number, model, options):
        round_ends(attach(model, num_samples=1, **options))

    with recorded_warnings() as messages:
        together(program, rounds=2, federate__evaluate_every=2, **BEST)
    assert any("no best round can be found" in message for message in messages)
