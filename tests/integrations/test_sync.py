"""``site.sync()`` ends the round, and returns when the model is the swarm's."""

import pytest
import torch

from p2pfl_torrent import ConfigError, P2PFLWarning, PeerStoppedError, attach
from p2pfl_torrent.integrations.site import SavedSite
from tests.integrations.entry_points import network
from tests.integrations.test_delivered_model import recorded_warnings
from tests.integrations.test_saved_files import NOISE, learn, save
from tests.integrations.test_site import Counter, alone, together


def steps(site, model, count, amount=1):
    for _ in range(count):
        model.learn(amount)
        site.step()


def over_epochs(lengths, estimate=4, **given):
    """Return a program whose epochs have these lengths at each site."""

    def program(number, model, options):
        own = lengths[number]
        plan = {"total_steps": estimate * len(own), "epochs": len(own), "sync": True}
        site = attach(model, num_samples=1, **plan, **given, **options)
        seen = []
        for length in own:
            steps(site, model, length, 1 + 2 * number)
            site.sync()
            seen.append((site.reports[-1].round, model.value))
        return seen, site.steps_done, site.is_finished

    return program


# --- once after each epoch -----------------------------------------------------------------------


@pytest.mark.parametrize(
    "options", [{}, pytest.param({"federate__overlap": True}, marks=pytest.mark.thorough)], ids=str
)
def test_all_sites_get_one_model_whatever_the_lengths_of_their_epochs(options):
    first, second = together(over_epochs([(4, 1, 9, 1), (7, 4, 0, 1)]), rounds=8, **options)
    assert first[0] == second[0]
    assert [round for round, _ in first[0]] == [2, 4, 6, 8]
    assert (first[1:], second[1:]) == ((15, True), (12, True))


@pytest.mark.thorough
def test_no_step_of_a_longer_epoch_is_lost():
    first, _ = together(over_epochs([(9, 9), (3, 3)]), rounds=2)
    assert first[0] == [(1, 9), (2, 18)]


def test_a_first_epoch_without_a_step_is_an_epoch():
    first, second = together(over_epochs([(4, 4), (0, 4)]), rounds=4)
    assert first[0] == second[0]
    assert (first[2], second[2]) == (True, True)


@pytest.mark.thorough
def test_a_site_without_data_follows_the_epochs():
    def program(number, model, options):
        site = attach(model, num_samples=1 - number, epochs=2, sync=True, **options)
        seen = []
        for _ in range(2):
            steps(site, model, 1 - number)
            site.sync()
            seen.append(model.value)
        site.sync()  # as before the final save
        return seen

    assert together(program) == [[1, 2]] * 2


@pytest.mark.thorough
@pytest.mark.parametrize("samples", [1, 0], ids=["with data", "without"])
def test_a_call_before_the_first_epoch_at_one_site_is_refused_at_the_next(samples):
    def program(number, model, options):
        site = attach(model, num_samples=[1, samples][number], epochs=3, sync=True, **options)
        steps(site, model, 1 - number)
        site.sync()
        if number:
            steps(site, model, samples)
            with pytest.raises(ConfigError, match=r"once too often.* before the first epoch"):
                site.sync()
        site.close()

    with recorded_warnings():
        together(program)


@pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")
def test_with_noise_a_call_before_the_first_epoch_is_refused_at_once():
    with (
        pytest.raises(ConfigError, match="before the first epoch"),
        alone(epochs=3, sync=True, **NOISE) as site,
    ):
        site.sync()


def test_without_an_estimate_no_line_counts_the_planned_steps(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("p2pfl_torrent.peer.progress_output.repeat_at_exit", lambda lines: None)
    plan = {"epochs": 3, "sync": True, "show_progress": True, "state_dir": tmp_path}
    site = alone(model := Counter(), **plan)
    steps(site, model, 7)
    site.sync()
    steps(site, model, 5)
    with pytest.warns(P2PFLWarning, match="after step 12, in epoch 2 of 3, in round 2 of 3"):
        site.close()
    assert "plan: 3 epochs in 3 rounds\n" in capsys.readouterr().err
    with pytest.raises(KeyboardInterrupt), alone(model, epochs_done=1, **plan):
        raise KeyboardInterrupt
    assert "plan: 3 epochs in 3 rounds\n  continues in round 2\n" in capsys.readouterr().err


def test_only_the_call_ends_an_epoch_and_the_run():
    site = alone(model := Counter(), total_steps=4, epochs=2, rounds=4, sync=True)
    for epoch in (1, 2):
        steps(site, model, 5)
        assert (len(site.reports), site.is_finished) == (2 * epoch - 1, False)
        site.sync()
    assert (len(site.reports), site.is_finished) == (4, True)
    site.sync()  # as before the final save
    site.step()
    with pytest.raises(ConfigError, match="once too often for epochs=2"):
        site.sync()


def test_without_an_estimate_an_epoch_has_any_length():
    site = alone(model := Counter(), epochs=2, sync=True)
    for _ in range(2):
        steps(site, model, 30)
        site.sync()
    assert (site.is_finished, site.steps_done, len(site.reports)) == (True, 60, 2)


def test_a_loop_without_steps_shares_each_epoch():
    site = alone(model := Counter(), epochs=2, sync=True)
    for epoch in (1, 2):
        model.learn()
        site.sync()
        assert [report.num_samples for report in site.reports] == [1] * epoch
    assert site.is_finished


def test_a_second_call_after_an_epoch_is_refused_at_once():
    with (
        pytest.raises(ConfigError, match="once too often"),
        alone(total_steps=9, epochs=3, sync=True) as site,
    ):
        site.step()
        site.sync()
        site.sync()
    assert len(site.reports) == 1


@pytest.mark.thorough
@pytest.mark.parametrize("lengths", [(1, 0), (0,)], ids=["second call", "before the first epoch"])
def test_a_call_is_refused_if_no_site_has_trained(lengths):
    def program(number, model, options):
        with attach(model, num_samples=1, epochs=3, sync=True, **options) as site:
            with pytest.raises(ConfigError, match="once too often"):
                for length in lengths:
                    steps(site, model, length)
                    site.sync()
            site.close()

    with recorded_warnings():
        together(program)


def test_a_loop_that_forgets_the_call_does_not_run_for_ever():
    with (
        pytest.raises(ConfigError, match=r"about 2 steps, but has had 21 without a call"),
        alone(total_steps=4, epochs=2, sync=True) as site,
    ):
        while not site.is_finished:
            site.step()


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")
@pytest.mark.parametrize(("pause", "noticed_at"), [("mean", 3), ("save", 7)])
def test_a_forgotten_call_is_noticed_by_what_the_loop_does_instead(pause, noticed_at):
    def program(number, _, options):
        model = network()
        count = 0
        with (
            pytest.raises(ConfigError, match=r"call site.sync\(\) once after each epoch"),
            attach(model, num_samples=1, total_steps=30, epochs=10, sync=True, **options) as site,
        ):
            for count in range(1, 31):
                learn(model, number, torch.ones(1, 2))
                site.step()
                if count % 3 == 0:
                    site.mean(1) if pause == "mean" else save(model)
        return count

    assert together(program, rounds=10) == [noticed_at] * 2


@pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")
@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"epochs": 2, "epochs_done": 3}, "epochs_done=3 needs sync=True, and as many epochs="),
        ({"epochs": 2, "steps_done": 0}, "pass epochs_done="),
        ({"total_steps": 9}, "sync=True needs epochs="),
        ({"epochs": 5, "rounds": 4}, "each of the 5 epochs needs a round.* pass rounds=5"),
        ({"epochs": 20, "total_steps": 400, **NOISE}, "only 10: pass rounds=20"),
    ],
    ids=str,
)
def test_a_plan_without_a_round_for_each_epoch_is_refused_before_the_training(options, error):
    with pytest.raises(ConfigError, match=error):
        alone(sync=True, **options)


@pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")
def test_with_noise_no_round_ends_without_training():
    with (
        pytest.raises(ConfigError, match=r"too few steps for round 2.* pass rounds=2"),
        alone(model := Counter(), total_steps=12, epochs=2, rounds=6, sync=True, **NOISE) as site,
    ):
        steps(site, model, 2)
        site.sync()
    assert len(site.reports) == 1


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("epochs_done", "steps_done", "begins_after", "last_rounds"),
    [
        (2, 8, 8, [6, 8]),
        (2, 11, 11, [6, 8]),
        (2, 13, 13, [6, 8]),
        (1, 4, 4, [4, 6, 8]),
        (0, 0, 8, [6, 8, 8, 8]),
    ],
    ids=["by epochs", "own count", "within the epoch", "an epoch behind", "no checkpoint"],
)
def test_a_restarted_loop_continues_with_the_swarms_epoch(
    epochs_done, steps_done, begins_after, last_rounds, tmp_path
):
    plan = {"total_steps": 16, "epochs": 4, "rounds": 8, "sync": True, "state_dir": tmp_path}
    with pytest.raises(KeyboardInterrupt), alone(model := Counter(), **plan) as site:
        for length in (2, 9):
            steps(site, model, length)
            site.sync()
        raise KeyboardInterrupt
    site = alone(model, epochs_done=epochs_done, steps_done=steps_done, **plan)
    assert site.steps_done == begins_after
    seen = []
    for _ in last_rounds:
        site.step()
        site.sync()
        seen.append(site.reports[-1].round if site.reports else 4)
    assert (seen, site.is_finished) == (last_rounds, True)


@pytest.mark.thorough
@pytest.mark.parametrize("repeats_call", [False, True])
def test_a_checkpoint_from_just_before_the_call_ends_its_epoch(repeats_call, tmp_path):
    plan = {"total_steps": 12, "epochs": 3, "rounds": 6, "sync": True, "state_dir": tmp_path}
    with pytest.raises(KeyboardInterrupt), alone(model := Counter(), **plan) as site:
        steps(site, model, 4)
        site.sync()
        steps(site, model, 4)
        raise KeyboardInterrupt
    site = alone(model, epochs_done=2 - repeats_call, steps_done=8, **plan)
    if repeats_call:
        site.sync()
    assert ([report.round for report in site.reports], model.value) == ([4], 8)
    steps(site, model, 4)
    site.sync()
    assert (site.is_finished, model.value) == (True, 12)


# --- after any step ------------------------------------------------------------------------------


def ends_with_calls(calls, **options):
    site = alone(**options)
    ends = []
    while not site.is_finished:
        if (step := site.step()) in calls:
            site.sync()
            assert site.is_between_rounds
        ends += [step] * (len(site.reports) - len(ends))
    return ends


@pytest.mark.parametrize(
    ("calls", "options", "ends"),
    [
        ([10, 50], {}, [10, 20, 30, 40, 50]),
        ([3], {}, [3, 25, 37, 49, 50]),
        ([3, 47], {}, [3, 25, 37, 47, 50]),
        ([23], {"steps_per_round": 10}, [10, 20, 23, 40, 50]),
        ([13], {"epochs": 2}, [10, 13, 25, 49, 50]),
    ],
    ids=["between", "within", "late too", "fixed length", "epochs stay"],
)
def test_a_call_takes_the_next_free_end_of_a_round(calls, options, ends):
    assert ends_with_calls(calls, total_steps=50, rounds=5, **options) == ends


def test_a_burst_of_early_calls_is_not_refused():
    calls = [1, 2, 3, 100, 200]
    assert {*calls, 300} < set(ends_with_calls(calls, total_steps=300, rounds=12))


def test_a_first_call_in_the_last_round_ends_the_run_with_a_warning():
    with pytest.warns(P2PFLWarning, match="ends 8 steps early. In the next run, pass rounds=10"):
        assert ends_with_calls([42], total_steps=50, rounds=5) == [10, 20, 30, 40, 42]


@pytest.mark.parametrize(
    ("calls", "rounds", "epochs", "refused_at"),
    [(range(3, 100, 3), 20, None, 9), ([55], 2, None, 55), ([12], 5, 5, 12)],
    ids=["regular", "no round left", "only epochs end rounds"],
)
def test_calls_that_would_use_up_the_rounds_are_refused_early(calls, rounds, epochs, refused_at):
    with (
        pytest.raises(ConfigError, match=r"use up the run's .* pass rounds=(\d+)") as raised,
        alone(total_steps=100, rounds=rounds, epochs=epochs) as site,
    ):
        while True:
            if site.step() in calls:
                site.sync()
    assert site.steps_done == refused_at
    advised = int(str(raised.value).partition("rounds=")[2].split()[0])
    assert ends_with_calls(calls, total_steps=100, rounds=advised, epochs=epochs)[-1] == 100


@pytest.mark.thorough
def test_a_call_before_the_step_returns_no_own_model():
    def program(number, _, options):
        model = network()
        site = attach(model, num_samples=1, total_steps=8, **options)
        learn(model, number, torch.ones(1, 2))
        site.sync()
        seen = save(model)
        site.close()
        return seen

    first, second = together(program, rounds=4)
    assert first == second


@pytest.mark.thorough
def test_sites_with_equal_calls_get_one_model_whatever_they_have_guessed():
    def program(number, _, options):
        model = network()
        site = attach(model, num_samples=[12, 1000][number], total_steps=36, **options)
        seen = []
        for step in range(1, 37):
            learn(model, number, torch.ones(1, 2))
            site.step()
            if step in (10, 11, 17, 33, 36):
                site.sync()
                seen.append(save(model))
        return seen

    first, second = together(program, rounds=8)
    assert first == second


@pytest.mark.thorough
def test_in_a_mode_without_a_common_model_the_call_says_so():
    with recorded_warnings() as messages:
        together(over_epochs([(1, 1), (1, 1)], 1), federate__mode="independent")
    assert len(messages) == 2
    assert all("returns this site's average" in each for each in messages)


def test_a_saved_site_cannot_get_the_swarms_model():
    with pytest.raises(PeerStoppedError, match="a saved copy"):
        SavedSite(0, is_finished=False).sync()


# --- loops without the call ----------------------------------------------------------------------


@pytest.mark.thorough
@pytest.mark.parametrize("epochs", [{}, {"epochs": 3}], ids=["found", "stated"])
@pytest.mark.parametrize("steps_done", [0, 8], ids=["no checkpoint", "checkpoint"])
def test_a_loop_that_begins_its_epoch_anew_meets_the_others_again(steps_done, epochs, tmp_path):
    def program(number, options, first, count):
        model = network()
        options = options | {"state_dir": tmp_path / str(number), "steps_done": first}
        seen = []
        with (
            pytest.raises(KeyboardInterrupt),
            attach(model, num_samples=8, total_steps=24, **epochs, **options) as site,
        ):
            for step in range(1, count + 1):
                learn(model, number, torch.ones(1, 2))
                site.step()
                if step % 8 == 0:
                    seen.append((site.reports[-1].round, save(model)))
            raise KeyboardInterrupt
        return seen

    together(lambda number, _, options: program(number, options, 0, 13))
    first, second = together(
        lambda number, _, options: program(number, options, [8, steps_done][number], 16)
    )
    assert first == second
    assert [round for round, _ in first] == [8, 12]


@pytest.mark.thorough
@pytest.mark.parametrize("sites", [2, 3])
def test_the_others_get_a_final_model_if_a_loop_skips_batches(sites):
    def program(number, model, options):
        with attach(model, num_samples=1, total_steps=40, **options) as site:
            steps(site, model, 40 if number else 38)
        return site.is_finished, site.reports[-1].solo

    with recorded_warnings() as messages:
        results = together(program, sites, rounds=20)
    assert results[1:] == [(True, False)] * (sites - 1)
    assert any("after step 38 of 40" in each and "site.sync()" in each for each in messages)


@pytest.mark.thorough
def test_sites_that_stop_together_between_rounds_are_not_warned():
    def program(number, model, options):
        site = attach(model, num_samples=1, total_steps=20, **options)
        steps(site, model, 5, 1 + 2 * number)
        site.sync()
        site.close()
        return model.value

    assert together(program) == [10, 10]


def test_a_site_that_is_closed_within_a_round_is_warned():
    site = alone(total_steps=20)
    steps(site, Counter(), 3)
    with pytest.warns(P2PFLWarning, match="not the swarm's final model"):
        site.close()
