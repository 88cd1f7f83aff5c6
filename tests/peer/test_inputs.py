"""Numbers that a training loop passes to its peer: any type is accepted, wrong ones are errors."""

import logging
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl_torrent import Peer, PeerConfig, UpdateError
from p2pfl_torrent.core.user_events import RoundFinished, TrainingProgress
from p2pfl_torrent.runlog import read_events
from tests.peer.swarms import Member, all_done, swarm


def alone(rounds: int = 1, **sections: dict[str, Any]) -> PeerConfig:
    return PeerConfig.from_mapping(
        {"federate": {"total_round_num": rounds}, "bittorrent": {"enable": False}, **sections}
    )


@pytest.mark.thorough
async def test_num_samples_may_have_any_number_type() -> None:
    counts = (torch.tensor(10), 20.0, np.int64(30))

    async def set_num_samples(member: Member, round: int) -> None:
        member.num_samples = counts[member.number - 1]  # type: ignore[assignment]

    async with swarm(
        3, before_exchange=set_num_samples, federate={"total_round_num": 1}
    ) as members:
        await all_done(members)
    for member in members:
        [report] = member.reports
        assert report.closed_by == "complete"
        assert sorted(owner.num_samples for owner in report.owners) == [10, 20, 30]


@pytest.mark.parametrize("wrong", [50.5, "50", None, math.nan, np.array([1, 2]), True], ids=repr)
def test_num_samples_that_is_no_whole_number_is_an_error(wrong: Any) -> None:
    with Peer(alone(), nn.Linear(2, 2)) as peer:
        with pytest.raises(UpdateError, match=r"^num_samples is .*: it must be a whole number"):
            peer.exchange(num_samples=wrong)
        assert peer.exchange(num_samples=1).round == 1  # nothing was shared


def test_metrics_that_are_no_numbers_are_left_out(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    metrics: list[dict[str, Any]] = [
        {"loss": torch.tensor(0.5, requires_grad=True), "accuracy": np.mean([1.0, 0.0])},
        {"loss": math.nan, "optimizer": "adam", "val_loss": None},
        {"loss": 0.25},
    ]
    with Peer(alone(3, storage={"run_dir": str(tmp_path)}), nn.Linear(2, 2)) as peer:
        for round in peer.rounds():
            peer.progress(np.int64(3), 3.0, torch.tensor(0.5))  # type: ignore[arg-type]
            peer.exchange(num_samples=10, metrics=metrics[round - 1])
    events = [logged.event for logged in read_events(tmp_path)]
    reports = [event.report for event in events if isinstance(event, RoundFinished)]
    assert reports[0].metrics == {"loss": 0.5, "accuracy": 0.5}
    assert list(reports[1].metrics) == ["loss"]
    assert math.isnan(reports[1].metrics["loss"])
    assert reports[2].metrics == {"loss": 0.25}
    assert [event for event in events if isinstance(event, TrainingProgress)] == [
        TrainingProgress(round, 3, 3, 0.5) for round in (1, 2, 3)
    ]
    assert [record.args for record in caplog.records if record.levelno == logging.WARNING] == [
        ("optimizer",), ("val_loss",)
    ]  # fmt: skip


@pytest.mark.thorough
def test_evaluate_may_return_any_number_type() -> None:
    def evaluate(model: nn.Module) -> Any:
        return {"loss": torch.tensor(0.5), "accuracy": np.float32(0.25)}

    with Peer(alone(), nn.Linear(2, 2), evaluate=evaluate) as peer:
        report = peer.exchange(num_samples=1)
    assert (report.loss_before, report.accuracy_before) == (0.5, 0.25)
    assert type(report.loss_before) is float

    def evaluate_wrongly(model: nn.Module) -> Any:
        return 0.9

    with Peer(alone(), nn.Linear(2, 2), evaluate=evaluate_wrongly) as peer:
        with pytest.raises(UpdateError, match=r"^evaluate returned 0\.9: it must return names"):
            peer.exchange(num_samples=1)
