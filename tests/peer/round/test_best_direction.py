"""Whether the best round has the highest or the lowest value of its metric."""

import pytest
from torch import nn

from p2pfl_torrent import AsyncPeer, ConfigError, PeerConfig
from p2pfl_torrent.config.metric_settings import usual_direction
from tests.peer.round.test_shared_metrics import passing
from tests.peer.sites import Sites, merged

VALUES = {1: 0.5, 2: 0.9, 3: 0.1, 4: 0.5}  # each scores the round before


@pytest.mark.parametrize(
    ("direction", "names"),
    [
        (True, "accuracy val_acc eval/f1 Top1Accuracy acc@5 mAP50 mIoU rougeL rouge2 val_roc_auc"),
        (False, "loss eval_loss dice_loss top1_error valLoss val_MAE wer"),
        (None, "score metric top1 neg_log_loss accuracy_gap -loss mse_per_dice accumulated"),
    ],
)
def test_well_known_names_have_their_direction(direction, names):
    assert [name for name in names.split() if usual_direction(name) is not direction] == []


def best_by(name, **keys):
    federate = {"shared_metrics": [name], "best_metric": name, "total_round_num": 4}
    return {"federate": federate | keys}


async def best_round(sites, name):
    first, _ = await sites.run(nn.Linear(2, 2), passing(lambda _, round: {name: VALUES[round]}))
    return first.reports[max(first.reports)].best_round


async def test_the_most_accurate_round_is_the_best(tmp_path):
    assert await best_round(Sites(tmp_path, 2, best_by("accuracy")), "accuracy") == 1


def test_the_direction_follows_another_name_unless_it_is_set():
    other = {"federate__shared_metrics": ["loss"], "federate__best_metric": "loss"}
    config = PeerConfig.from_mapping(best_by("accuracy"))
    assert not config.with_values(**other).federate.greater_is_better
    assert PeerConfig.from_mapping(config.to_mapping()).federate.greater_is_better
    chosen = PeerConfig.from_mapping(best_by("accuracy", greater_is_better=False))
    assert not chosen.with_values(federate__patience=1).federate.greater_is_better


@pytest.mark.parametrize(("is_greater", "best"), [(True, 1), (False, 2)])
async def test_a_new_run_asks_for_the_direction_of_another_name(is_greater, best, tmp_path):
    with pytest.raises(ConfigError, match=r"set federate\.greater_is_better to true or false"):
        await AsyncPeer(best_by("score"), nn.Linear(2, 2)).__aenter__()
    sites = Sites(tmp_path, 2, best_by("score", greater_is_better=is_greater))
    assert await best_round(sites, "score") == best


@pytest.mark.parametrize(("name", "warnings"), [("score", 0), ("accuracy", 2)])
async def test_a_stored_run_keeps_its_direction(name, warnings, tmp_path):
    sites = Sites(tmp_path, 2, best_by(name, greater_is_better=False, total_round_num=2))
    await best_round(sites, name)
    del sites.settings["federate"]["greater_is_better"]
    sites.settings = merged(sites.settings, best_by(name))
    assert await best_round(sites, name) == 2
    assert len(sites.warned("the one with the lowest accuracy")) == warnings
