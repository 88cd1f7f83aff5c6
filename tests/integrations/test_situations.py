"""Each way to stop, resume, resize and end gives the same model in a loop and in both trainers.

A job has three epochs of four steps, and each epoch is a round.
"""

import json
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial

import pytest

from p2pfl_torrent import ConfigError, PeerConfig, PeerStoppedError, join
from p2pfl_torrent.core.exchange import waiting
from p2pfl_torrent.peer.model import network_thread
from p2pfl_torrent.peer.outputs import error_output
from tests.integrations.test_delivered_model import recorded_warnings
from tests.integrations.test_site import ALONE, QUIET
from tests.integrations.test_too_few import strand_at_once, wait_for_leaver
from tests.peer.consortium import config_of, init
from tests.peer.swarms import TEST_TIMEOUT

jobs = pytest.importorskip("tests.integrations.jobs")
Job = jobs.Job

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # the trainers' own
all_kinds = pytest.mark.parametrize("kind", jobs.KINDS)
both_trainers = pytest.mark.parametrize("kind", jobs.KINDS[1:])

SWARM = {
    "peers": 3, "federate__absence_timeout": 3600, "federate__join_timeout": TEST_TIMEOUT,
    "federate__mode": "swarm", "chunk__frozen": "compare", **QUIET,
}  # fmt: skip


@pytest.fixture
def own(tmp_path):
    return {"num_samples": 1, "storage__state_dir": str(tmp_path / "state")}


@contextmanager
def two_other_sites(before_exchange=lambda round: None):
    """Yield the options with which to join them, and a list that gets their final weights."""
    address = Future()
    weights = []

    def run(number, options):
        model = jobs.Tally()
        with join(model, rounds=3, **SWARM | options) as peer:
            for round in peer.rounds():
                model.weight.data[number] += 3
                before_exchange(round)
                peer.exchange(1)
        weights.append(model.weight.tolist())

    def start(number, **options):
        thread = threading.Thread(target=run, args=(number, options), daemon=True)
        thread.start()
        return thread

    threads = (
        start(1, on_address=address.set_result),
        start(2, address=address.result(TEST_TIMEOUT)),
    )
    yield SWARM | {"address": address.result()}, weights
    for thread in threads:
        thread.join(TEST_TIMEOUT)


@pytest.mark.first_level
@pytest.mark.parametrize(
    ("kind", "stop"),
    [
        *((kind, stop) for kind in jobs.KINDS for stop in ("crash", "terminate")),
        ("lightning", "run_out_of_time"),
    ],
)
def test_a_job_that_is_stopped_in_every_round_loses_no_training(kind, stop, own, tmp_path):
    with two_other_sites() as (swarm, others):
        for step in (2, 7, 10):
            Job(kind, tmp_path, swarm | own, during={step: getattr(Job, stop)}).run()
            assert "the others wait up to" in error_output._farewell[0]
        job = Job(kind, tmp_path, swarm | own).run()
    assert others == [job.model.weight.tolist()] * 2
    assert others[0] == pytest.approx([4, 3, 3])
    assert not error_output._farewell


@pytest.mark.first_level
@pytest.mark.parametrize(
    ("kind", "stop"),
    [("huggingface", "terminate"), ("lightning", "terminate"), ("lightning", "run_out_of_time")],
)
def test_a_stop_ends_the_wait_for_slower_sites(kind, stop, own, tmp_path, monkeypatch):
    monkeypatch.setattr(network_thread, "GRACE", 0)
    may_exchange = {round: threading.Event() for round in (1, 2, 3)}
    with two_other_sites(lambda round: may_exchange[round].wait(TEST_TIMEOUT)) as (swarm, others):
        options = swarm | own
        for round, event in may_exchange.items():
            job = Job(
                kind, tmp_path, options, saves=4, during={4 * round: getattr(Job, stop)}
            ).run()
            assert round not in [report.round for report in job.site.reports]
            options = options | {"evaluate": lambda model, event=event: event.set() or {}}
        job = Job(kind, tmp_path, options).run()
    assert others == [job.model.weight.tolist()] * 2
    assert others[0] == pytest.approx([4, 3, 3])


@both_trainers
def test_a_stop_ends_the_wait_for_the_first_round(kind, own, tmp_path, monkeypatch):
    monkeypatch.setattr(network_thread, "GRACE", 0)
    job = Job(kind, tmp_path, SWARM | own | {"on_address": lambda _: job.terminate()})
    assert not job.run().model.weight.any()


@pytest.mark.first_level
@all_kinds
@pytest.mark.parametrize("rounds", [0, 1, 2])
def test_the_others_go_on_without_a_job_that_ends_early(kind, rounds, own, tmp_path):
    has_left = threading.Event()
    have_begun = threading.Barrier(3, timeout=TEST_TIMEOUT)
    during = {1: lambda job: have_begun.wait(), 4 * rounds + 2: Job.end_early}

    def before_exchange(round):
        if round == 1:
            have_begun.wait()
        elif round == 3:
            has_left.wait(TEST_TIMEOUT)

    with two_other_sites(before_exchange) as (swarm, others):
        Job(kind, tmp_path, swarm | own, during=during).run()
        assert "left for good" in error_output._farewell[0]
        has_left.set()
    rest = rounds + 1.5 * (3 - rounds)
    assert others[0] == others[1] == pytest.approx([4 * rounds / 3, rest, rest])


def trained(job):
    """Return the rounds that a job has exchanged, and the steps that its model contains."""
    return [report.round for report in job.run().site.reports], job.model.weight[0].item()


@pytest.mark.first_level
@all_kinds
@pytest.mark.parametrize("round", [1, 2, 3])
@pytest.mark.parametrize("batches", [4, 7], ids=["same data", "more data"])
def test_a_job_resumes_after_its_last_whole_epoch(kind, round, batches, own, tmp_path):
    own = own | {"rounds": 3}
    Job(kind, tmp_path, ALONE | own, saves=4, during={4 * round - 1: Job.crash}).run()
    rounds = list(range(round, 4))
    steps = 4 * (round - 1) + batches * len(rounds)
    assert trained(Job(kind, tmp_path, ALONE | own, batches=batches)) == (rounds, steps)


@all_kinds
def test_a_job_with_less_data_resumes_or_is_refused_before_it_trains(kind, own, tmp_path):
    own = own | {"rounds": 3}
    Job(kind, tmp_path, ALONE | own, saves=4, during={10: Job.crash}).run()
    job = Job(kind, tmp_path, ALONE | own, batches=2)
    if kind == "huggingface":  # it counts its epochs from the checkpoint's step
        with pytest.raises(ConfigError, match="start without the checkpoint"):
            job.run()
        job.folder = tmp_path / "new"
    assert trained(job) == ([3], 10)


@pytest.mark.parametrize("saves", [4, 99])
def test_the_plan_points_out_a_restart_without_a_checkpoint(saves, own, tmp_path, capsys):
    Job("loop", tmp_path, ALONE | own, saves=saves, during={6: Job.crash}).run()
    Job("loop", tmp_path, ALONE | own | {"show_progress": True}).run()
    assert ("the optimizer starts anew" in capsys.readouterr().err) == (saves == 99)


@all_kinds
def test_a_finished_job_trains_further_epochs(kind, own, tmp_path):
    first, further = ([1, 2, 3], [4]) if kind == "loop" else ([1, 2, 3, 4, 5, 6], [7, 8])
    assert trained(Job(kind, tmp_path, ALONE | own, saves=4)) == (first, 12)
    assert trained(Job(kind, tmp_path, ALONE | own, saves=4)) == ([], 12)
    assert trained(Job(kind, tmp_path, ALONE | own, epochs=4)) == (further, 16)


@both_trainers
def test_a_job_that_resumes_within_an_epoch_still_validates_between_rounds(kind, own, tmp_path):
    job = partial(Job, kind, tmp_path, ALONE | own, batches=7, saves=7, validates=True)
    job(during={11: Job.crash}).run()  # in the second of the epoch's three rounds
    resumed = job().run()
    scored = [-each.scores_after["eval_loss"] for each in resumed.site.reports if each.scores_after]
    assert scored == [17, 21]


@both_trainers
def test_the_rounds_of_a_swarms_file_divide_the_trainers_steps(kind, tmp_path):
    (file := tmp_path / "swarm.yaml").write_text("federate: {total_round_num: 5}")
    assert trained(Job(kind, tmp_path, ALONE | {"peer": [file, {}]})) == ([1, 2, 3, 4, 5], 12)


@pytest.mark.first_level
@both_trainers
@pytest.mark.parametrize(
    ("first", "rounds"), [(None, 11), ({}, 11), (PeerConfig(), 11), ({"rounds": 10}, 10)]
)
def test_no_default_cuts_the_training_short(kind, first, rounds, tmp_path):
    job = Job(kind, tmp_path, ALONE | {"peer": first}, epochs=11, batches=1, saves=99)
    with recorded_warnings() as messages:
        assert trained(job) == (list(range(1, rounds + 1)), 11)
    assert not messages


@both_trainers
def test_a_trainers_validation_is_the_rounds_score(kind, tmp_path):
    options = ALONE | {"storage__run_dir": str(tmp_path / "run")}
    job = Job(kind, tmp_path, options, validates=True).run()
    expected = [{} if steps % 4 else {"eval_loss": -steps} for steps in range(2, 13, 2)]
    assert [report.scores_after for report in job.site.reports] == expected
    events = map(json.loads, (tmp_path / "run" / "events.jsonl").read_text().splitlines())
    logged = [each["report"] for each in events if each["event"] == "RoundFinished"]
    assert [report["scores_after"] for report in logged] == expected
    assert [steps for steps in job.model.validated if steps] == [4, 8, 12]


def test_hugging_face_keeps_its_scores_after_a_stop_in_the_last_step_of_a_round(own, tmp_path):
    own = own | {"rounds": 3}
    Job("huggingface", tmp_path, ALONE | own, saves=99, during={4: Job.terminate}).run()
    job = Job("huggingface", tmp_path, ALONE | own, validates=True).run()
    assert [each.scores_after for each in job.site.reports] == [
        {"eval_loss": -8},
        {"eval_loss": -12},
    ]


def run_with_partners(job, others, keys, round=None, step=None, *, is_for_good=False):
    """Run the job of site a, whose partners leave in a round while it takes a step of that."""
    in_round = threading.Barrier(1 + len(others), timeout=TEST_TIMEOUT)

    def partner(name):
        config = config_of(name, keys)
        with suppress(jobs.Crash), join(jobs.Tally(), config=config, **QUIET) as peer:
            for current in peer.rounds():
                if current == round:
                    in_round.wait()
                    if is_for_good:
                        break
                    raise jobs.Crash
                peer.exchange(1)

    def let_partners_leave(job):
        events = job.site.peer.events()
        in_round.wait()
        wait_for_leaver(events)

    job.options |= {"config": config_of("a", keys), "num_samples": 1, **QUIET}
    job.during = {step: let_partners_leave}
    with ThreadPoolExecutor() as pool:
        partners = [pool.submit(partner, name) for name in others]
        job.run()
    assert not any(each.exception() for each in partners)


@pytest.mark.first_level
@pytest.mark.parametrize(
    ("kind", "last", "options"),
    [("loop", 3, ""), ("huggingface", 2, ""), ("lightning", 2, "--secure-sums")],
)
def test_a_job_that_is_left_alone_loses_no_training(kind, last, options, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(waiting, "DESERTED_SECONDS", 0)
    others = ["b", "c"] if options else ["b"]
    init("a", *others, options=options)
    keys = {"federate.total_round_num": 3, "federate.drift_correction": "off"}
    job = Job(kind, tmp_path, {}, saves=4)
    sites = 1 + len(others)
    run_with_partners(job, others, keys, last, 4 * last, is_for_good=True)
    assert sites * job.model.weight[0].item() == pytest.approx(4 * (last - 1), abs=0.01)
    assert list(tmp_path.glob("state-a/open-round/*/*"))
    run_with_partners(job, others, keys)
    assert sites * job.model.weight[0].item() == pytest.approx(12, abs=0.01)
    assert not list(tmp_path.glob("state-a/open-round/*/*"))


@pytest.mark.first_level
@all_kinds
def test_a_job_that_is_stranded_again_and_again_loses_no_training(kind, tmp_path, monkeypatch):
    """Round 1 ends within an epoch, round 4 with an epoch, and round 6 is the last."""
    monkeypatch.chdir(tmp_path)
    strand_at_once(monkeypatch)
    init("a", "b")
    keys = {"federate.total_round_num": 6, "federate.drift_correction": "off"}
    job = Job(kind, tmp_path, {"steps_per_round": 2}, saves=4, decays=True)

    def undisturbed(rounds):
        return pytest.approx(sum(1 - step / 12 for step in range(2 * rounds)) / 2, abs=1e-5)

    for round in (1, 4, 6):
        with pytest.raises(PeerStoppedError, match="To resume"):
            run_with_partners(job, ["b"], keys, round, 2 * round)
        assert job.model.weight[0].item() == undisturbed(round - 1)
    run_with_partners(job, ["b"], keys)
    assert job.model.weight[0].item() == undisturbed(6)


@pytest.mark.parametrize("validates", [False, True])
def test_lightning_says_that_its_time_is_used_up_and_resumes_with_more(validates, own, tmp_path):
    job = partial(Job, "lightning", tmp_path, ALONE | own, saves=4, validates=validates)
    with recorded_warnings() as messages:
        job(during={6: Job.run_out_of_time}).run()
    assert any("Raise max_time" in each for each in messages)
    with pytest.raises(ConfigError, match=r"can take no step.* Raise max_time"):
        job(max_seconds=1e-6).run()
    assert trained(job()) == ([4, 5, 6], 12)
