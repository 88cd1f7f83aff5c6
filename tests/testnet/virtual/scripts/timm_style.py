"""As timm's train.py: loaders with workers, Lookahead, rates in the log, and a summary."""

import csv
import logging
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl_torrent


class Lookahead(torch.optim.Optimizer):
    def __init__(self, base):
        super().__init__(base.param_groups, base.defaults)
        self.base = base
        self.slow = {each: each.detach().clone() for each in self.param_groups[0]["params"]}

    def step(self):
        self.base.step()
        for fast, slow in self.slow.items():
            fast.data.copy_(slow.lerp_(fast.data, 0.5))


log = logging.getLogger("train")
log.addHandler(logging.FileHandler("train.log"))
log.setLevel(logging.INFO)
data = TensorDataset(torch.randn(32, 1, 4, 4), torch.arange(32) % 2)
loader = DataLoader(
    data, 8, shuffle=True, num_workers=1, persistent_workers=True, multiprocessing_context="fork"
)
model = nn.Sequential(nn.Conv2d(1, 2, 4), nn.Flatten())
summary = csv.writer(open("results.csv", "w"))
with p2pfl_torrent.join(model) as peer:
    for epoch in peer.rounds():
        optimizer = Lookahead(torch.optim.SGD(model.parameters(), lr=0.1))
        for x, y in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
        peer.exchange(num_samples=len(data))
        for x, y in loader:
            began = time.time()
            summary.writerow([epoch, nn.functional.cross_entropy(model(x), y).item()])
            log.info("%.0f samples/s", len(x) / (time.time() - began))
        torch.save(model.state_dict(), f"checkpoint-{epoch}.pth")
