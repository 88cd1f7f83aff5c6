"""Two peers learn handwritten digits in Lightning's Trainer.

pip install -e '.[lightning,demo]'
python examples/lightning_trainer.py 1             # prints its ADDRESS
python examples/lightning_trainer.py 2 ADDRESS     # in another terminal
"""

import sys

import torch
from lightning.pytorch import LightningModule, Trainer
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from p2pfl_torrent import LightningCallback

EPOCHS = 20  # the callback averages five times in each

place, address = int(sys.argv[1]), sys.argv[2:]
images, labels = map(torch.tensor, load_digits(return_X_y=True))
data = TensorDataset((images / 16).float()[place % 2 :: 2], labels[place % 2 :: 2])


class Digits(LightningModule):
    """An ordinary module: nothing in it concerns the swarm."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))

    def training_step(self, batch: list[torch.Tensor], index: int) -> torch.Tensor:
        """The loss of a batch."""
        x, y = batch
        return nn.functional.cross_entropy(self.net(x), y)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Plain SGD."""
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)


module = Digits()
callback = LightningCallback(address=address)
trainer = Trainer(
    max_epochs=EPOCHS,
    callbacks=[callback],
    accelerator="cpu",
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
trainer.fit(module, DataLoader(data, batch_size=32, shuffle=True))
for report in callback.reports:
    print(f"round {report.round}: model {report.model_hash[:16]}")
