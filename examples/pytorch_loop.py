"""Two peers learn all ten digits in a plain PyTorch loop; one has seen the odd ones, one the even.

python examples/pytorch_loop.py 1             # prints its ADDRESS
python examples/pytorch_loop.py 2 ADDRESS     # in another terminal
"""

import sys

import torch
from sklearn.datasets import load_digits
from torch import nn

import p2pfl_torrent
from p2pfl_torrent import Peer, RoundReport

ROUNDS = 4


def digits(place: int) -> tuple[torch.Tensor, ...]:
    """Return this peer's training images and labels, and the test images and labels."""
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    x, y = (images / 16).float(), labels
    mine = y[:1500] % 2 == place % 2
    return x[:1500][mine], y[:1500][mine], x[1500:], y[1500:]


def network() -> nn.Module:
    """Return the model."""
    return nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))


def train(peer: Peer, model: nn.Module, place: int) -> list[RoundReport]:
    """Train all rounds, and return their reports."""
    x, y, x_test, y_test = digits(place)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    reports = []
    for round in peer.rounds():
        for batch in torch.randperm(len(x)).split(32):
            loss = nn.functional.cross_entropy(model(x[batch]), y[batch])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        reports.append(peer.exchange(num_samples=len(x), metrics={"loss": loss.item()}))
        accuracy = (model(x_test).argmax(1) == y_test).float().mean()
        print(f"round {round}: accuracy {accuracy:.3f}, model {reports[-1].model_hash[:16]}")
    return reports


def main() -> None:
    """Run one of the two peers."""
    place, address = int(sys.argv[1]), sys.argv[2:]
    model = network()
    with p2pfl_torrent.join(model, address, peers=2, rounds=ROUNDS) as peer:
        train(peer, model, place)


if __name__ == "__main__":
    main()
