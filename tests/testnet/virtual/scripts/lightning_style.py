"""As Lightning's templates: a logger, checkpoints, a profiler, accumulation and a time limit."""

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader

from p2pfl_torrent import LightningCallback


class Autoencoder(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 4)

    def training_step(self, batch):
        loss = (self.net(batch) - batch).square().mean()
        self.log("loss", loss, prog_bar=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


trainer = Trainer(
    accelerator="cpu",
    max_epochs=2,
    max_time={"hours": 1},
    accumulate_grad_batches=2,
    log_every_n_steps=1,
    logger=CSVLogger("logs"),
    profiler="simple",
    callbacks=[LightningCallback()],
)
trainer.fit(Autoencoder(), DataLoader(torch.randn(32, 4), batch_size=8, shuffle=True))
