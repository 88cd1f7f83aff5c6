"""The samples, steps and losses that the callbacks read from a trainer are the true ones."""

import pytest
import torch
from torch import nn
from torch.utils import data

from p2pfl_torrent import ConfigError, P2PFLWarning, Peer, PeerConfig
from p2pfl_torrent.integrations.sample_counts import count_samples

ROWS = data.TensorDataset(torch.ones(100, 1))


def alone(rounds=2, **values):
    usual = {"federate__client_num": 1, "federate__mode": "auto", "bittorrent__enable": False}
    return PeerConfig().with_values(federate__total_round_num=rounds, **usual | values)


class Odd(data.Sampler):
    def __iter__(self):
        return iter(range(1, 100, 2))

    def __len__(self):
        return 50


def loader(**options):
    return data.DataLoader(
        ROWS, **{"batch_size": 1 if "batch_sampler" in options else 10} | options
    )


@pytest.mark.parametrize(
    ("made", "count", "doubt"),
    [
        (loader(shuffle=True), 100, ""),
        (loader(sampler=data.SubsetRandomSampler(torch.arange(30))), 30, ""),
        (loader(sampler=range(30)), 30, ""),
        (loader(batch_sampler=data.BatchSampler(range(30), 4, False)), 30, ""),
        (loader(sampler=data.WeightedRandomSampler([1] * 40 + [0] * 60, 5000)), 40, ""),
        (loader(sampler=data.RandomSampler(ROWS, num_samples=20)), 20, "draws only some"),
        (loader(sampler=data.DistributedSampler(ROWS, num_replicas=4, rank=1)), 25, ""),
        (loader(sampler=Odd()), 50, "Odd chooses"),
        (loader(batch_sampler=[[0, 1], [2]]), 100, "usual way"),
        (loader(batch_size=None), 100, "usual way"),
    ],
)
def test_a_loaders_samples_are_counted_or_doubted(made, count, doubt):
    found = count_samples(made)
    assert (found.count, bool(found.doubt)) == (count, bool(doubt))
    assert doubt in found.doubt


def test_a_limit_of_batches_counts_if_they_are_always_the_same():
    assert count_samples(loader(), batches=3).count == 30
    assert count_samples(loader(shuffle=True), batches=3).count == 100
    assert "a loader of its own" in count_samples(loader(), ranks=2).doubt


@pytest.fixture
def weights(monkeypatch):
    """The ``num_samples`` of each exchange."""
    passed, exchange = [], Peer.exchange
    monkeypatch.setattr(Peer, "exchange", lambda p, n, m: (passed.append(n), exchange(p, n, m))[1])
    return passed


def fit(callback, loaders, *, optimizers=1, **options):
    """The loss of the k-th batch is k."""
    lightning = pytest.importorskip("lightning.pytorch")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = nn.ModuleList(nn.Linear(1, 1) for _ in range(optimizers))
            self.automatic_optimization, self.batches = optimizers == 1, 0

        def training_step(self, batch):
            self.batches += 1
            for optimizer in self.optimizers() if optimizers > 1 else ():
                optimizer.step()
            return 0 * self.layers[0](batch[0]).sum() + self.batches

        def configure_optimizers(self):
            return [torch.optim.SGD(layer.parameters()) for layer in self.layers]

        def train_dataloader(self):
            return loaders[self.current_epoch % len(loaders)]

    trainer = lightning.Trainer(
        accelerator="cpu", callbacks=[callback], logger=False, enable_checkpointing=False,
        enable_progress_bar=False, enable_model_summary=False, **{"max_epochs": -1} | options,
    )  # fmt: skip
    trainer.fit(Module())
    return trainer


def lightning_callback(config, **options):
    return pytest.importorskip("p2pfl_torrent.integrations.lightning").LightningCallback(
        config, **options
    )


@pytest.mark.filterwarnings("ignore")
def test_lightning_weighs_by_each_rounds_sampler_and_shares_its_mean_loss(weights):
    callback = lightning_callback(alone())
    loaders = [loader(sampler=data.SubsetRandomSampler(range(count))) for count in (30, 25)]
    fit(callback, loaders, reload_dataloaders_every_n_epochs=1)
    assert weights == [30, 25]
    assert [report.metrics["loss"] for report in callback.reports] == [2, 5]


@pytest.mark.filterwarnings("ignore")
def test_lightning_asks_for_the_samples_if_it_cannot_know_them(weights):
    with pytest.raises(ConfigError, match=r"a Odd chooses the samples.* pass num_samples"):
        fit(
            lightning_callback(alone().with_values(bittorrent__enable=True)),
            [loader(sampler=Odd())],
        )
    fit(lightning_callback(alone(), num_samples=70), [loader(sampler=Odd())])
    assert weights == [70, 70]


@pytest.mark.filterwarnings("ignore")
def test_lightnings_steps_with_accumulation_and_several_optimizers(tmp_path):
    with pytest.raises(ConfigError, match="end at step 13 of the trainer's 14"):  # 4 + 4 + 2, and 4
        fit(
            lightning_callback([alone(1)], steps_per_round=13),
            [loader()],
            max_steps=4,
            accumulate_grad_batches=4,
        )
    with pytest.warns(P2PFLWarning, match="max_steps counts the steps of all 2 optimizers"):
        fit(lightning_callback(alone()), [loader()], optimizers=2, max_steps=20)
    values = {"storage__state_dir": str(tmp_path), "federate__on_merge": "reset"}
    for rounds in (1, 3):  # the second start skips the first round
        trainer = fit(lightning_callback(alone(rounds, **values)), [loader()], optimizers=2)
        assert trainer.global_step == rounds * 10 * 2


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("logging_steps", [500, 2])
def test_hugging_face_shares_the_mean_loss_of_the_round(logging_steps, weights, tmp_path):
    hf = pytest.importorskip("transformers")
    from p2pfl_torrent import HuggingFaceCallback

    class Falling(nn.Linear):
        steps = 0

        def forward(self, x):
            self.steps += 1
            return {"loss": 0 * super().forward(x).sum() + 100 - self.steps}

    class Trainer(hf.Trainer):
        def _get_train_sampler(self, *_):
            return data.SubsetRandomSampler(range(16))

    def train(rounds):
        best = {"federate__shared_metrics": ["loss"], "federate__best_metric": "loss"}
        config = alone(rounds, storage__state_dir=str(tmp_path), federate__patience=2, **best)
        callback = HuggingFaceCallback(config, steps_per_round=3)
        arguments = hf.TrainingArguments(
            str(tmp_path), max_steps=15, logging_steps=logging_steps, save_strategy="no",
            use_cpu=True, report_to=[], disable_tqdm=True,
        )  # fmt: skip
        rows = [{"x": torch.ones(1)}] * 40
        Trainer(Falling(1, 1), arguments, train_dataset=rows, callbacks=[callback]).train()
        return [report.metrics["loss"] for report in callback.reports]

    assert train(4) == pytest.approx([98, 95, 92, 89])
    assert train(5) == pytest.approx([98])  # the steps that were skipped do not dilute it
    assert set(weights) == {16}
