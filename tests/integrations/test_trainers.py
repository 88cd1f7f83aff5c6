"""The callbacks in the real trainers, with a peer that is alone in its swarm."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from p2pfl_torrent import ConfigError, Peer, PeerConfig


class Model(nn.Module):
    """Returns a constant loss, in the form of transformers' models."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(4))

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": (self.weight * x).sum() * 0 + 8.0}


@pytest.fixture
def peer() -> Iterator[Peer]:
    alone = {"federate": {"client_num": 1, "total_round_num": 1}, "bittorrent": {"enable": False}}
    with Peer(PeerConfig.from_mapping(alone), Model()) as peer:
        yield peer


@pytest.mark.slow
def test_load_best_model_at_end_is_refused(peer: Peer, tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    from p2pfl_torrent.integrations.huggingface import HuggingFaceCallback

    arguments = transformers.TrainingArguments(
        str(tmp_path),
        load_best_model_at_end=True,
        eval_strategy="epoch",
        save_strategy="epoch",
        use_cpu=True,
        report_to=[],
    )
    data = [{"x": torch.ones(4)}] * 4
    trainer = transformers.Trainer(
        peer.model,
        arguments,
        train_dataset=data,
        eval_dataset=data,
        callbacks=[HuggingFaceCallback(peer)],
    )
    with pytest.raises(ConfigError, match="load_best_model_at_end would replace the swarm's model"):
        trainer.train()


@pytest.mark.filterwarnings("ignore")  # Lightning's own warnings
@pytest.mark.parametrize("accumulated", [1, 4])
def test_lightning_reports_the_loss_of_the_training_step(peer: Peer, accumulated: int) -> None:
    lightning = pytest.importorskip("lightning.pytorch")
    from p2pfl_torrent.integrations.lightning import LightningCallback

    class Module(lightning.LightningModule):  # type: ignore[misc, name-defined]
        def __init__(self) -> None:
            super().__init__()
            self.inner = peer.model

        def training_step(self, batch: torch.Tensor) -> Any:
            return self.inner(batch)

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), lr=0.1)

    callback = LightningCallback(peer)
    lightning.Trainer(
        accelerator="cpu",
        max_epochs=1,
        accumulate_grad_batches=accumulated,
        callbacks=[callback],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(Module(), DataLoader(torch.ones(4, 4)))  # type: ignore[arg-type]
    assert [report.metrics for report in callback.reports] == [{"loss": 8.0}]
