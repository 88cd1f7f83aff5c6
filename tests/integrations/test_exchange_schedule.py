"""A trainer's steps are divided into rounds. The peer is real, and alone in its swarm."""

import math
from collections.abc import Iterator

import pytest
from torch import nn

from p2pfl_torrent import ConfigError, Peer, PeerConfig
from p2pfl_torrent.integrations.sample_counts import SampleCount
from p2pfl_torrent.integrations.trainer_schedule import TrainerSchedule
from p2pfl_torrent.integrations.training import Training

ROUNDS = 2


def seven() -> SampleCount:
    return SampleCount(7)


@pytest.fixture(scope="module")
def model() -> nn.Module:
    return nn.Linear(4, 4)


@pytest.fixture
def peer(model: nn.Module) -> Iterator[Peer]:
    federate = {"client_num": 1, "total_round_num": ROUNDS}
    alone = {"federate": federate, "bittorrent": {"enable": False}}
    with Peer(PeerConfig.from_mapping(alone), model) as peer:
        yield peer


def test_model_is_exchanged_after_each_round_and_training_ends_with_the_last(peer: Peer) -> None:
    schedule = TrainerSchedule(peer, None, None)
    schedule.begin(Training(nn.Sequential(peer.model), seven, epoch=3, total=6))
    num_reports: list[int] = []

    def loss() -> float:
        num_reports.append(len(schedule.reports))
        return 0.5

    assert [schedule.step(loss) for _ in range(7)] == [False] * 5 + [True] * 2
    assert num_reports == [0, 1]  # called only at the end of a round
    assert [report.round for report in schedule.reports] == [1, 2]
    for report in schedule.reports:
        assert report.metrics == {"loss": 0.5}
    (again := TrainerSchedule(peer, 1, 1)).begin(Training(peer.model, seven, epoch=1, total=9))
    assert again.is_over


def test_deepspeed_is_refused(model: nn.Module) -> None:
    training = Training(model, seven, epoch=1, total=99, uses_deepspeed=True)
    with pytest.raises(ConfigError, match="DeepSpeed keeps copies"):
        TrainerSchedule(PeerConfig(), None, None).begin(training)


def test_settings_that_do_not_fit_the_swarm_are_refused_before_training(peer: Peer) -> None:
    def refusal(
        model: nn.Module = peer.model,
        data: object = seven,
        steps: int | None = None,
        epoch: float = 3,
        total: float = 6,
        processes: int = 1,
        step: int = 0,
    ) -> str:
        with pytest.raises(ConfigError) as raised:
            training = Training(model, data, epoch, total, processes, step)
            TrainerSchedule(peer, steps, None).begin(training)
        return str(raised.value)

    assert "give the callback the configuration" in refusal(processes=2)
    assert "another model than the peer" in refusal(nn.Linear(4, 4))
    assert "pass steps_per_round" in refusal(epoch=math.inf, total=math.inf)
    assert "pass steps_per_round" in refusal(steps=0)
    assert "pass num_samples" in refusal(data=lambda: None)
    assert "would end in round 1 of the swarm's 2: let it train longer" in refusal(total=1)
    assert "round 1 of the swarm's 2: let it train longer, lower steps_per" in refusal(steps=6)
    assert "checkpoint is from step 6 of 6" in refusal(step=6)


def test_a_model_that_got_an_adapter_after_joining_is_refused_before_training(peer, monkeypatch):
    monkeypatch.setattr(peer.model, "weight", nn.Parameter(peer.model.weight[:2]))
    with pytest.raises(ConfigError, match="rebuilt after the peer was created"):
        TrainerSchedule(peer, 1, 1).begin(Training(peer.model, seven, epoch=1, total=9))


def test_wrong_arguments_are_refused(peer):
    with pytest.raises(ConfigError, match="give it a PeerConfig or a Peer"):
        TrainerSchedule(42, 1, 1)
    with pytest.raises(ConfigError, match="takes no on_address"):
        TrainerSchedule(peer, 1, 1, {"on_address": print})


@pytest.mark.parametrize(
    ("rounds", "ends"),
    [([1, 1, 2, 3], [4, 8, 9, 12]), ([1, 3], [4, 12])],
    ids=["repeated", "missed"],
)
def test_the_last_round_ends_with_the_trainers_last_step(rounds, ends, peer, monkeypatch):
    schedule, found = TrainerSchedule(peer, 4, 1), []
    schedule.config = peer.config.with_values(federate__total_round_num=3)
    monkeypatch.setattr(peer, "rounds", lambda: iter(rounds))
    monkeypatch.setattr(peer, "exchange", lambda *_: found.append(schedule.step_count))
    schedule.begin(Training(peer.model, seven, epoch=4, total=12))
    while not schedule.step(lambda: None):
        pass
    assert found == ends


@pytest.mark.parametrize("drawn", [[1, 4], [2, 3], []])
def test_a_site_trains_only_in_the_rounds_for_which_it_is_drawn(drawn, peer, monkeypatch):
    schedule, samples, trained, skipped = TrainerSchedule(peer, 2, 7), [], [], []
    schedule.config = peer.config.with_values(federate__total_round_num=4)
    monkeypatch.setattr(peer, "rounds", lambda: iter(range(1, 5)))
    monkeypatch.setattr(peer, "exchange", lambda count, *_: samples.append(count))
    monkeypatch.setattr(Peer, "is_drawn", property(lambda _: len(samples) + 1 in drawn))
    schedule.begin(Training(peer.model, seven, epoch=2, total=8, skip=skipped.append))
    while not schedule.is_over:
        trained.append(len(trained) + sum(skipped) + 1)
        schedule.step(lambda: None)
    assert samples == [7 * (round in drawn) for round in range(1, 5)]
    assert trained == [step for round in drawn for step in (2 * round - 1, 2 * round)]


def ends_for(peer, monkeypatch, *, epoch, epochs, rounds, periods):
    """Return the last step of each round, if a trainer saves at these periods."""
    schedule = TrainerSchedule(peer, None, 1)
    schedule.config = peer.config.with_values(federate__total_round_num=rounds)
    ends = []
    monkeypatch.setattr(peer, "rounds", lambda: iter(range(1, rounds + 1)))
    monkeypatch.setattr(peer, "exchange", lambda *_: ends.append(schedule.step_count))

    def interval_at(done, ahead):
        return max((each for each in periods if (done + ahead) % each == 0), default=0)

    total = epochs * epoch
    schedule.begin(
        Training(peer.model, seven, epoch, total, counts_epochs=True, interval_at=interval_at)
    )
    while not schedule.is_over:
        schedule.end_round_if_due()
        schedule.step(lambda: None)
    return ends


@pytest.mark.parametrize(
    ("epoch", "in_epoch", "periods"),
    [(20, 4, [18]), (20, 4, [17, 19]), (20, 2, [17, 19]), (20, 1, [23]), (44, 12, [4, 22])],
    ids=["in the last round", "two there", "too many", "no round to spare", "in every round"],
)
def test_checkpoints_get_rounds_and_move_no_end_of_an_epoch(
    epoch, in_epoch, periods, peer, monkeypatch
):
    ends = ends_for(peer, monkeypatch, epoch=epoch, epochs=2, rounds=2 * in_epoch, periods=periods)
    assert ends[in_epoch - 1 :: in_epoch] == [epoch, 2 * epoch]
    saves = {step for each in periods for step in range(each, 2 * epoch, each)} - {epoch}
    assert len(saves & set(ends)) == min(len(saves), 2 * (in_epoch - 1))


def test_with_more_epochs_than_rounds_a_rare_checkpoint_takes_an_epochs_round(peer, monkeypatch):
    ends = ends_for(peer, monkeypatch, epoch=5, epochs=12, rounds=4, periods=[5, 28])
    assert ends == [15, 28, 56, 60]
