"""A whole study at two sites: statistics, training, scores at every site, and a signed record.

python examples/study.py 1             # prints its ADDRESS
python examples/study.py 2 ADDRESS     # in another terminal
p2pfl-torrent export study-1 model.safetensors
p2pfl-torrent verify model.safetensors
"""

import sys

import torch
from sklearn.datasets import load_breast_cancer
from torch import nn

import p2pfl_torrent

BINS = 1000


def records(site: int) -> tuple[torch.Tensor, ...]:
    """This site's features and labels: first those to train with, then those to validate with."""
    x, y = (torch.tensor(each[site - 1 :: 2]) for each in load_breast_cancer(return_X_y=True))
    return x[:200], y[:200], x[200:], y[200:]


def scores(
    peer: p2pfl_torrent.Peer | p2pfl_torrent.DistributedPeer, x: torch.Tensor, y: torch.Tensor
) -> str:
    """The common model's accuracy and AUROC on all sites' records, and each site's accuracy."""
    with torch.no_grad():
        output = peer.model(x)[:, 0].sigmoid()
    bins = (output * BINS).long().clamp(max=BINS - 1)
    counts = torch.stack([bins[y == label].bincount(minlength=BINS) for label in (0, 1)])
    correct = int(((output > 0.5) == y).sum())
    total = peer.sum(
        {"n": len(y), "correct": correct, "counts": counts}, show={"accuracy": correct / len(y)}
    )
    negative, positive = total["counts"].double()
    pairs = (positive * (negative.cumsum(0) - negative / 2)).sum()
    auroc = pairs / (positive.sum() * negative.sum())
    each = " and ".join(f"{shown['accuracy']:.3f}" for shown in total.by_site.values())
    return f"accuracy {total['correct'] / total['n']:.3f} ({each}), AUROC {auroc:.3f}"


def main() -> None:
    """One of the two sites."""
    site, address = int(sys.argv[1]), sys.argv[2:]
    x, y, x_valid, y_valid = records(site)
    model = nn.Linear(30, 1)
    with p2pfl_torrent.join(model, address, rounds=3, storage__state_dir=f"study-{site}") as peer:
        labels = y.bincount(minlength=2)
        total = peer.sum({"n": len(x), "x": x.sum(0), "xx": (x * x).sum(0), "labels": labels})
        mean = total["x"] / total["n"]
        deviation = (total["xx"] / total["n"] - mean**2).sqrt()
        x, x_valid = (((each - mean) / deviation).float() for each in (x, x_valid))
        loss = nn.BCEWithLogitsLoss(pos_weight=total["labels"][0] / total["labels"][1])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

        for round in peer.rounds():
            for batch in torch.randperm(len(x)).split(20):
                optimizer.zero_grad()
                loss(model(x[batch])[:, 0], y[batch].float()).backward()
                optimizer.step()
            model_hash = peer.exchange(num_samples=len(x)).model_hash
            print(f"round {round}: {scores(peer, x_valid, y_valid)}, model {model_hash[:16]}")
        print(f"final model: {scores(peer, x_valid, y_valid)}")


if __name__ == "__main__":
    main()
