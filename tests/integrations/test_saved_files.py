"""What a loop validates and saves during a run is the swarm's model, with nothing set."""

import copy
import io

import pytest
import torch
from torch import nn
from torch.optim import SGD
from torch.utils.data import DataLoader

from p2pfl_torrent import P2PFLWarning, attach
from p2pfl_torrent.integrations.sample_counts import SampleCount
from p2pfl_torrent.integrations.trainer_schedule import TrainerSchedule
from p2pfl_torrent.integrations.training import Training
from tests.integrations.entry_points import at_two_sites, network
from tests.integrations.test_delivered_model import recorded_warnings
from tests.integrations.test_site import ALONE, alone, round_ends

NOISE = {"privacy__noise_multiplier": 1, "privacy__clip_norm": 1}


def learn(model, number, *batches):
    optimizer = SGD(model.parameters(), lr=0.01)
    optimizer.zero_grad()
    for batch in batches:
        (model.train()(batch) - number).square().mean().mul(0.1).backward()
    optimizer.step()


@torch.no_grad()
def validate(model):
    return model.eval()(torch.ones(1, 2)).item()


def save(model):
    torch.save(model.state_dict(), io.BytesIO())
    return model[1].bias.item()


def pickled(model):
    torch.save(model, file := io.BytesIO())
    return file.getvalue()


def by_split(rows):
    return [[batch] for batch in rows.split(4)]


def by_accumulation(rows):
    return [batch.split(2) for batch in rows.split(4)]


def by_loader(rows):
    """The model sees other batches than the loader has, and the last one is dropped."""
    return ([batch[:1]] for batch in DataLoader(rows, 4, drop_last=True))


def over_epochs(samples, batches=by_split, epochs=3, pause=validate, **given):
    def program(number, options):
        model = network()
        rows = torch.ones(samples[number], 2)
        total = epochs * len(list(batches(rows)))
        site = attach(model, num_samples=len(rows), total_steps=total, **given, **options)
        seen = []
        for _ in range(epochs):
            for step in batches(rows):
                learn(model, number, *step)
                site.step()
            seen.append((len(site.reports), pause(model)))
        return seen

    return program


@pytest.mark.parametrize(
    ("samples", "batches", "options"),
    [
        ((18, 26), by_split, {}),
        *(
            pytest.param(*case, marks=pytest.mark.thorough)
            for case in [
                ((3, 26), by_split, {}),
                ((18, 26), by_accumulation, {}),
                ((22, 30), by_loader, {}),
                ((16, 48), by_split, {"rounds": 4}),
            ]
        ),
    ],
    ids=["unequal", "sits out", "accumulated", "loader", "even rounds"],
)
def test_each_epoch_ends_with_the_same_round_at_all_sites(samples, batches, options):
    first, second = at_two_sites(over_epochs(samples, batches, pause=save), **options)
    assert first == second


@pytest.mark.thorough
def test_an_epoch_of_tokens_is_found_if_the_epochs_are_a_multiple_of_the_batch_size():
    def program(number, options):
        model = nn.Sequential(nn.Embedding(1, 2), nn.Linear(2, 1))
        text = torch.zeros([15, 21][number], 2, dtype=torch.long)
        batches = text.split(3)
        site = attach(model, num_samples=text.numel(), total_steps=4 * len(batches), **options)
        seen = []
        for _ in range(4):
            for batch in batches:
                learn(model, number, batch)
                site.step()
            seen.append(save(model))
        return seen

    with recorded_warnings() as messages:
        first, second = at_two_sites(program)
    assert first == second
    assert messages == []


@pytest.mark.thorough
def test_a_loop_may_state_more_epochs_than_it_would_get_rounds():
    with pytest.warns(P2PFLWarning, match=r"Call site.sync\(\) before"):
        first, second = at_two_sites(over_epochs((4, 4), pause=save, epochs=4))
    assert first != second
    first, second = at_two_sites(over_epochs((4, 4), pause=save, epochs=4), epochs=4)
    assert first == second


def every(period, pause, *, first=None, total=23, **given):
    def program(number, options):
        model = network()
        site = attach(model, num_samples=1000, total_steps=total, **given, **options)
        seen = []
        for step in range(1, total + 1):
            learn(model, number, torch.ones(1, 2))
            site.step()
            if step >= (first or period) and (step - (first or period)) % period == 0:
                seen.append(pause(model))
        return seen

    return program


@pytest.mark.parametrize(
    ("pause", "start"),
    [
        (save, 5),
        *(pytest.param(*each, marks=pytest.mark.thorough) for each in [(validate, 5), (save, 7)]),
    ],
)
def test_other_periods_are_followed_from_their_second_time_on(pause, start):
    with recorded_warnings() as messages:
        first, second = at_two_sites(every(start - (start == 7), pause, first=start, rounds=7))
    assert first[0] != second[0]
    assert first[1:] == second[1:]
    assert len(messages) == (2 if pause is save else 0)
    assert all(
        "has this site's own training" in each and "site.sync()" in each for each in messages
    )


def keep_best(model):
    return validate(model), copy.deepcopy(model.state_dict())


def copy_to_target(model):
    network().load_state_dict(model.state_dict())
    validate(model)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("pause", "is_warned"),
    [(keep_best, True), (pickled, True), (copy_to_target, False), (copy.deepcopy, False)],
)
def test_only_a_model_that_is_kept_within_a_round_is_pointed_out(pause, is_warned):
    with recorded_warnings() as messages:
        at_two_sites(every(1, pause, total=4))
    assert len(messages) == 2 * is_warned


def follow(model, average):
    """Update a moving average as timm does."""
    for old, new in zip(average.state_dict().values(), model.state_dict().values(), strict=True):
        old.lerp_(new, 0.1)


def keep_average(model, average):
    return copy.deepcopy(average.state_dict())


def save_average(model, average):
    return save(average)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("use", "is_warned"), [(follow, False), (keep_average, True), (save_average, True)]
)
def test_updating_an_average_in_evaluation_mode_does_not_count_as_saving_it(use, is_warned):
    def program(number, options):
        model = network()
        average = copy.deepcopy(model).eval()
        site = attach(nn.ModuleList([model, average]), num_samples=1, total_steps=4, **options)
        for _ in range(4):
            learn(model, number, torch.ones(1, 2))
            use(model, average)
            site.step()

    with recorded_warnings() as messages:
        at_two_sites(program)
    assert len(messages) == 2 * is_warned


@pytest.mark.thorough
def test_the_watch_is_in_no_saved_model_and_leaves_nothing_behind():
    def program(number, options):
        model = network()
        site = attach(model, num_samples=1, total_steps=4, **options)
        file = pickled(model)
        round_ends(site)
        return b"p2pfl" in file, type(model[0]._state_dict_pre_hooks).__name__

    before = set(nn.modules.module._global_forward_pre_hooks)
    assert at_two_sites(program) == [(False, "OrderedDict")] * 2
    assert set(nn.modules.module._global_forward_pre_hooks) <= before


@pytest.mark.thorough
def test_a_restarted_loop_keeps_the_ends_that_it_has_found(tmp_path):
    def program(number, options, steps):
        model = network()
        options = options | {"state_dir": tmp_path / str(number), "steps_done": steps.start}
        seen = []
        with (
            pytest.raises(KeyboardInterrupt),
            attach(model, num_samples=5, total_steps=20, **options) as site,
        ):
            for _ in steps:
                learn(model, number, torch.ones(1, 2))
                seen.append((site.step(), len(site.reports)))
            raise KeyboardInterrupt
        return seen

    at_two_sites(lambda *given: program(*given, range(5)), rounds=6)
    first, _ = at_two_sites(lambda *given: program(*given, range(5, 20)), rounds=6)
    assert first[:5] == [(6, 0), (7, 1), (8, 1), (9, 1), (10, 2)]


# --- the number of rounds ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "rounds"),
    [
        ({"epochs": 3}, 3),
        ({"epochs": 8, "total_steps": 800}, 96),
        ({"epochs": 300, "total_steps": 900}, 300),
        ({"epochs": 300, "total_steps": 900, "rounds": 7}, 7),
        ({"epochs": 300, "total_steps": 900, **NOISE}, 10),
    ],
    ids=str,
)
@pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")
def test_epochs_get_a_round_or_more_unless_rounds_are_set_or_cost_privacy(options, rounds):
    site = alone(**options)
    assert site.peer.config.rounds == rounds
    site.close()


@pytest.mark.parametrize(
    ("epochs", "options", "rounds"),
    [
        (2, {}, 100),
        (2, {"rounds": 3}, 3),
        (2, NOISE, 2),
        (30, NOISE, 10),
        (2, {"federate__shared_metrics": ["eval_loss"]}, 2),
    ],
    ids=str,
)
@pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")
def test_a_callback_gives_each_epoch_several_rounds(epochs, options, rounds):
    schedule = TrainerSchedule(None, None, None, ALONE | options)
    samples = lambda: SampleCount(5, "")  # noqa: E731
    schedule.begin(Training(network(), samples, 501, 501 * epochs, counts_epochs=True))
    assert schedule.peer.config.rounds == rounds
    assert schedule._plan.ends_round(501) == (rounds >= epochs)
    schedule.close()
