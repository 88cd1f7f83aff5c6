"""One site of a study as a process: statistics, two rounds, and the final model's scores.

    python -m tests.peer.study_site CONFIG NUMBER

It prints as ``member.py`` does. The last site waits for a line on stdin before each sum.
"""

import sys
from functools import partial

import torch

from p2pfl_torrent import Peer
from tests.peer.member import print_json

SITES, BINS = 5, 100


def records(number):
    """Features of very different scales, and labels that depend on the first."""
    generator = torch.Generator().manual_seed(number)
    x = torch.randn(40 + 30 * number, 3, generator=generator, dtype=torch.float64) + number / 4
    y = x[:, 0] + torch.randn(len(x), generator=generator) > 0.5
    return x * torch.tensor([1e6, 1.0, 1e-6]), y.long()


def bins_of(model, x):
    with torch.no_grad():
        return (model(x)[:, 0].sigmoid() * BINS).long().clamp(max=BINS - 1)


def main(path, number):
    (x, y), model = records(number), torch.nn.Linear(3, 1, dtype=torch.float64)

    def sum_at(place, values):
        print_json("sums", {"place": place})
        if number == SITES - 1:
            sys.stdin.readline()
        return peer.sum(values)

    with Peer(path, model, on_address=partial(print_json, "listening")) as peer:
        labels = y.bincount(minlength=2)
        total = sum_at("before", {"n": len(x), "x": x.sum(0), "xx": (x * x).sum(0), "y": labels})
        mean = total["x"] / total["n"]
        deviation = (total["xx"] / total["n"] - mean**2).sqrt()
        x, optimizer = (x - mean) / deviation, torch.optim.SGD(model.parameters(), lr=1.0)
        for _ in peer.rounds():
            optimizer.zero_grad()
            loss = torch.nn.functional.binary_cross_entropy_with_logits(model(x)[:, 0], y.double())
            loss.backward()
            optimizer.step()
            peer.exchange(len(x))
        bins = bins_of(model, x)
        counts = torch.stack([bins[y == label].bincount(minlength=BINS) for label in (0, 1)])
        negative, positive = sum_at("after", {"counts": counts})["counts"].double()
    pairs = (positive * (negative.cumsum(0) - negative / 2)).sum()
    found = {"mean": mean, "deviation": deviation, "labels": total["y"], **model.state_dict()}
    found["auroc"] = pairs / (positive.sum() * negative.sum())
    print_json("found", {name: value.tolist() for name, value in found.items()})


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
