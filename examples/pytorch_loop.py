"""Two peers learn all ten digits in a plain PyTorch loop; one has seen the odd ones, one the even.

python examples/pytorch_loop.py 1             # prints its ADDRESS
python examples/pytorch_loop.py 2 ADDRESS     # in another terminal
"""

import sys
from typing import Any

import torch
from sklearn.datasets import load_digits
from torch import nn

import p2pfl_torrent

EPOCHS = 20
# Drift is corrected because the peers have different classes: see docs/how-to/good-model.md.
CONFIG = {"federate.drift_correction": "auto"}


def digits(place: int) -> tuple[torch.Tensor, ...]:
    """Return this peer's training images and labels, and the test images and labels."""
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    x, y = (images / 16).float(), labels
    mine = y[:1500] % 2 == place % 2
    return x[:1500][mine], y[:1500][mine], x[1500:], y[1500:]


def network() -> nn.Module:
    """Return the model."""
    return nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))


def train(place: int, address: list[str], **options: Any) -> list[p2pfl_torrent.RoundReport]:
    """Train as one of the two peers, and return the rounds' reports."""
    x, y, x_test, y_test = digits(place)
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    site = p2pfl_torrent.attach(
        model,
        address,
        num_samples=len(x),
        total_steps=EPOCHS * len(x.split(32)),
        epochs=EPOCHS,
        sync=True,
        rounds=EPOCHS,  # average only after each epoch
        config=CONFIG,
        optimizer=optimizer,
        **options,
    )
    for _ in range(EPOCHS):
        for batch in torch.randperm(len(x)).split(32):
            loss = nn.functional.cross_entropy(model(x[batch]), y[batch])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            site.step(loss)
        site.sync()  # the model is now the swarm's
    accuracy, last = (model(x_test).argmax(1) == y_test).float().mean(), site.reports[-1]
    print(f"round {last.round}: accuracy {accuracy:.3f}, model {last.model_hash[:16]}")
    return site.reports


if __name__ == "__main__":
    train(int(sys.argv[1]), sys.argv[2:])
