"""Records objects that frameworks pickle into users' model files.

python -m scripts.record_pickles FOLDER    # writes pickles.tar.xz

The archive has one file for each object. To record what an earlier version writes, run the script
with that version in ``PYTHONPATH``.
"""

import sys
import tempfile
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import lightning.pytorch as lightning
import torch
import transformers
from torch.utils.data import DataLoader

from p2pfl_torrent import HuggingFaceCallback, LightningCallback, PeerConfig, Site, attach
from scripts.record_swarms import PATIENCE, pack
from scripts.record_trainers import DATA, Model

ROUNDS = 2
SETTINGS = {
    "swarm": {"name": "pickled"},
    "federate": {"total_round_num": ROUNDS},
    "bittorrent": {"enable": False},
}


def train_with(callback: HuggingFaceCallback | LightningCallback, folder: Path) -> Model:
    """Train a model for ``ROUNDS`` epochs with the callback's trainer, and return it."""
    model = Model(1, lambda step: None)
    if isinstance(callback, LightningCallback):
        trainer = lightning.Trainer(
            max_epochs=ROUNDS, callbacks=[callback], accelerator="cpu", barebones=True
        )
        trainer.fit(model, DataLoader(DATA))
        return model
    arguments = transformers.TrainingArguments(
        str(folder), num_train_epochs=ROUNDS, per_device_train_batch_size=1, use_cpu=True,
        save_strategy="no", disable_tqdm=True, report_to=[],
    )  # fmt: skip
    transformers.Trainer(model, arguments, train_dataset=DATA, callbacks=[callback]).train()
    return model


def finished_site() -> Site:
    """Run two sites to their end, and return the first."""
    address: Future[str] = Future()

    def run(**options: Any) -> Site:
        model = torch.nn.Linear(2, 1)
        site = attach(model, num_samples=1, total_steps=ROUNDS, rounds=ROUNDS, **options)
        while not site.is_finished:
            model.bias.data += 1
            site.step()
        return site

    with ThreadPoolExecutor() as pool:
        first = pool.submit(run, on_address=address.set_result)
        run(address=address.result(PATIENCE))
        return first.result()


def record(archive: Path) -> None:
    """Pickle each kind of object as ``torch.save`` does, and pack the files."""
    site = finished_site()
    objects: dict[str, object] = {
        "site": site,
        "report": site.reports[-1],
        "config": PeerConfig.from_mapping(SETTINGS),
    }
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        for kind in (HuggingFaceCallback, LightningCallback):
            objects[f"{kind.__name__}-with-settings"] = kind(SETTINGS, num_samples=1)
            objects[f"{kind.__name__}-with-keys"] = kind(num_samples=1, bittorrent__enable=False)
            used = objects[f"{kind.__name__}-used"] = kind(SETTINGS, num_samples=1)
            train_with(used, folder)
        for name, value in objects.items():
            torch.save(value, folder / f"{name}.pt")
        pack(folder, archive)


if __name__ == "__main__":
    record(Path(sys.argv[1], "pickles.tar.xz"))
