"""As Hydra's applications: a main function with its own folder and log."""

import logging
from pathlib import Path

import hydra
import torch
from hydra.core.config_store import ConfigStore

import p2pfl_torrent

SETTINGS = {
    "optimizer": {"_target_": "torch.optim.SGD", "lr": 0.1},
    "hydra": {"run": {"dir": "outputs"}, "job": {"chdir": True}},
}
ConfigStore.instance().store("train", SETTINGS)


@hydra.main(config_name="train", version_base=None)
def main(config):
    model = torch.nn.Linear(4, 1)
    optimizer = hydra.utils.instantiate(config.optimizer, model.parameters())
    results = Path("results.csv").open("w")
    logging.getLogger("p2pfl_torrent").setLevel(logging.WARNING)
    with p2pfl_torrent.join(model) as peer:
        for epoch in peer.rounds():
            optimizer.zero_grad()
            loss = model(torch.randn(8, 4)).square().mean()
            loss.backward()
            optimizer.step()
            logging.getLogger("train").info("epoch %d", epoch)
            print(loss.item(), file=results)
            peer.exchange(num_samples=8)


if __name__ == "__main__":
    main()
