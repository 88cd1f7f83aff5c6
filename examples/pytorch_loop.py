"""Two peers learn all ten digits in a plain PyTorch loop; one has seen the odd ones, one the even.

python examples/pytorch_loop.py 1             # prints its ADDRESS
python examples/pytorch_loop.py 2 ADDRESS     # in another terminal
"""

import sys

import torch
from sklearn.datasets import load_digits
from torch import nn

from p2pfl_torrent import Peer, PeerConfig, RoundReport

ROUNDS = 4


def digits(place: int) -> tuple[torch.Tensor, ...]:
    """Images and labels of the digits that this peer has, then of all, to test with."""
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    x, y = (images / 16).float(), labels
    mine = y[:1500] % 2 == place % 2
    return x[:1500][mine], y[:1500][mine], x[1500:], y[1500:]


def swarm(bootstrap: list[str]) -> PeerConfig:
    """What both peers agree on, and the address of one that is there already."""
    federate = {"mode": "auto", "client_num": 2, "total_round_num": ROUNDS}
    return PeerConfig.from_mapping({"federate": federate, "network": {"bootstrap": bootstrap}})


def network() -> nn.Module:
    """What they learn with."""
    return nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))


def train(peer: Peer, model: nn.Module, place: int) -> list[RoundReport]:
    """All rounds; the model is the swarm's after each."""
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
    """One of the two peers."""
    place, bootstrap = int(sys.argv[1]), sys.argv[2:]
    model = network()
    with Peer(swarm(bootstrap), model, on_address=print) as peer:
        train(peer, model, place)


if __name__ == "__main__":
    main()
