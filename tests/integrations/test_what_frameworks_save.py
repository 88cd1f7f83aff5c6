"""Frameworks number the classes, save their callbacks, and load their best weights."""

import copy
import gc
import weakref
from multiprocessing.reduction import ForkingPickler

import pytest
import torch
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset

import p2pfl_torrent
from p2pfl_torrent import ConfigError, PeerStoppedError, attach
from p2pfl_torrent.integrations.trainer_schedule import TrainerSchedule
from p2pfl_torrent.integrations.training import Training
from p2pfl_torrent.learning.class_labels import classes_of_data
from p2pfl_torrent.learning.weight_sample import WeightSample
from tests.integrations.test_site import ALONE, alone, round_ends, together

PEER_ID = b"12D3Koo"
LISTEN = "/ip4/127.0.0.42/tcp/0"


def saved(value):
    return bytes(ForkingPickler.dumps(value))


def reloaded(value):
    return ForkingPickler.loads(saved(value))


def train(schedule, model, **facts):
    schedule.begin(Training(model, lambda: None, epoch=1, total=4, **facts))
    while not schedule.step(lambda: None):
        pass
    schedule.end()


def test_a_saved_site_has_no_swarm():
    site = alone(rounds=2)
    with pytest.raises(PeerStoppedError, match="call attach again"):
        reloaded(site).step()
    assert round_ends(copy.deepcopy(site)) == [1, 2]
    assert PEER_ID not in saved(site)
    assert reloaded(site).step() == 3


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["LightningCallback", "HuggingFaceCallback"])
@pytest.mark.parametrize("duplicate", [copy.deepcopy, reloaded])
def test_a_callback_is_saved_without_its_settings_once_it_has_trained(kind, duplicate):
    pytest.importorskip("lightning" if kind == "LightningCallback" else "transformers")
    callback = duplicate(getattr(p2pfl_torrent, kind)(num_samples=1, listen=LISTEN, **ALONE))
    spare = copy.deepcopy(callback)
    train(callback._schedule, nn.Linear(1, 1))

    assert len(callback.reports) == 2
    assert LISTEN.encode() not in saved([callback, spare])
    assert PEER_ID not in saved(callback)
    with pytest.raises(ConfigError, match="replace it by a new one"):
        train(reloaded(callback)._schedule, nn.Linear(1, 1))


def test_a_move_or_a_cast_is_no_change():
    model = nn.Sequential(nn.Conv2d(8, 8, 3), nn.Linear(3, 3))
    sample = WeightSample(model, {"0.weight"})
    model.to(memory_format=torch.channels_last).bfloat16().float()[1].reset_parameters()
    assert not sample.is_changed()
    model[0].weight.data *= 1.001
    assert sample.is_changed()

    alive = weakref.ref(model)
    del model
    gc.collect()
    assert alive() is None
    assert not sample.is_changed()


@pytest.mark.thorough
@pytest.mark.parametrize("closes_first", [False, True])
def test_the_last_line_says_that_the_final_weights_were_replaced(closes_first):
    def program(number, model, options):
        site = attach(model, num_samples=1, **options | {"show_progress": not number})
        model.learn()
        site.step()
        return site, model

    site, model = together(program, rounds=1)[0]
    last_line = site._schedule._result_warnings
    if closes_first:
        site.close()
    model.learn()
    site._schedule.allow_tuning()  # as the exit handler does
    assert ("no longer the swarm's" in "".join(last_line)) != closes_first
    last_line.clear()


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("other", "keys"),
    [
        ({"dog": 1, "cat": 0}, {}),
        (None, {}),
        ({"ant": 0, "bee": 1}, {"chunk__exclude": ["1.*"]}),
        ({"ant": 0, "bee": 1}, {"same": {"class_to_idx": None}}),
    ],
)
def test_classes_that_need_not_be_equal(other, keys):
    def program(number, _, options):
        data = TensorDataset(torch.zeros(2))
        data.class_to_idx = other if number else {"cat": 0, "dog": 1}
        classes = classes_of_data(DataLoader(ConcatDataset([Subset(data, [0])])))
        model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 2))
        schedule = TrainerSchedule(None, None, 1, options | keys)
        train(schedule, model, classes=classes)
        return len(schedule.reports[-1].counted)

    assert together(program) == [2, 2]
