"""A whole study: statistics, training, scores at every site, and a signed record.

Two sites, with scikit-learn's breast cancer data:

    python examples/study.py 1             # prints its ADDRESS
    python examples/study.py 2 ADDRESS     # in another terminal
    p2pfl-torrent export study-1 model.safetensors
    p2pfl-torrent verify model.safetensors

With --heart FOLDER, sites 1 to 4 are the four hospitals of the UCI "Heart Disease" data, and train
as in FLamby's benchmark. examples/README.md says where to get the files, and who collected them.
"""

import argparse
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from sklearn.datasets import load_breast_cancer
from sklearn.model_selection import train_test_split
from torch import nn

import p2pfl_torrent

if TYPE_CHECKING:
    import pandas as pd

Peer = p2pfl_torrent.Peer | p2pfl_torrent.DistributedPeer

BINS = 1000
SEED = 43  # with which FLamby splits the records
HOSPITALS = ["cleveland", "hungarian", "switzerland", "va"]
FEATURES = ["age", "sex", "cp", "trestbps", "chol", "fbs", "restecg", "thalach", "exang", "oldpeak"]
COLUMNS = [*FEATURES, "slope", "ca", "thal", "num"]  # most records lack the first three of these
CODES = {"sex": [0, 1], "cp": [1, 2, 3, 4], "restecg": [0, 1, 2], "num": [0, 1, 2, 3, 4]}


@dataclass
class Records:
    """A site's features and labels, to train and to test with."""

    x: torch.Tensor
    x_test: torch.Tensor
    y: torch.Tensor
    y_test: torch.Tensor

    def normalise(self, mean: torch.Tensor, deviation: torch.Tensor) -> None:
        """Scale the features. A constant feature is only shifted."""
        deviation = deviation.where(deviation > 0, 1)
        self.x, self.x_test = (((x - mean) / deviation).float() for x in (self.x, self.x_test))


def scores(peer: Peer, x: torch.Tensor, y: torch.Tensor) -> str:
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
    each = ", ".join(f"{site[-12:]} {own['accuracy']:.3f}" for site, own in total.by_site.items())
    return f"accuracy {total['correct'] / total['n']:.3f} ({each}), AUROC {auroc:.3f}"


def train(
    peer: Peer,
    own: Records,
    optimizer: torch.optim.Optimizer,
    loss: nn.Module,
    *,
    steps: int,
    size: int,
) -> None:
    """Train for so many steps in each round, and print the scores of each round's model."""
    for round in peer.rounds():
        for batch in torch.randint(len(own.x), (steps, size)):
            optimizer.zero_grad()
            loss(peer.model(own.x[batch])[:, 0], own.y[batch].float()).backward()
            optimizer.step()
        model_hash = peer.exchange(num_samples=len(own.x)).model_hash
        print(f"round {round}: {scores(peer, own.x_test, own.y_test)}, model {model_hash[:16]}")
    print(f"final model: {scores(peer, own.x_test, own.y_test)}")


def cancer_study(site: int, address: list[str], files: list[str]) -> None:
    """One of two sites, which normalise and weigh their classes by the pooled statistics."""
    x, y = (torch.tensor(each[site - 1 :: 2]) for each in load_breast_cancer(return_X_y=True))
    own = Records(x[:200], x[200:], y[:200], y[200:])
    usual = {"federate.total_round_num": 3, "storage.state_dir": f"study-{site}"}
    common = p2pfl_torrent.agree(
        address, config=[usual, *files], table=own.x, sums={"labels": own.y.bincount(minlength=2)}
    )
    own.normalise(torch.tensor(common.mean), torch.tensor(common.deviation))
    loss = nn.BCEWithLogitsLoss(pos_weight=common.sums["labels"][0] / common.sums["labels"][1])
    model = nn.Linear(len(common.columns), 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with p2pfl_torrent.join(model, config=common.config, optimizer=optimizer) as peer:
        train(peer, own, optimizer, loss, steps=10, size=20)


def read_hospital(path: Path) -> pd.DataFrame:
    """Return a hospital's complete records; ValueError if its file has anything unexpected."""
    import pandas as pd  # only the heart study needs it

    data = path.read_bytes()
    text = data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig")
    separator, rows = max("\t;,", key=text.count), {}
    for number, line in enumerate(text.splitlines(), 1):
        cells = [cell.strip().strip('"').lower() for cell in line.split(separator)]
        if not any(cells[len(COLUMNS) :]):  # a spreadsheet may add empty columns
            del cells[len(COLUMNS) :]
        if any(cells) and cells != COLUMNS:
            if len(cells) != len(COLUMNS):
                raise ValueError(f"line {number} has {len(cells)} values, not {len(COLUMNS)}")
            rows[number] = cells
    cells = pd.DataFrame.from_dict(rows, orient="index", columns=COLUMNS)[[*FEATURES, "num"]]
    table = cells.apply(pd.to_numeric, errors="coerce")
    for name, column in table.items():
        is_valid = column.isin(CODES[name]) if name in CODES else column.between(-5, 999)
        for number, cell in cells[name][~is_valid & ~cells[name].isin(["?", ""])].items():
            raise ValueError(f"line {number} has {cell!r} for {name}")
    if len(table := table.dropna()) < 10:
        raise ValueError("it has fewer than 10 complete records")
    return table.astype(float)


def print_statistics(common: p2pfl_torrent.Agreement) -> None:
    """Print the numbers of patients, and each feature's mean and deviation, over all hospitals."""
    n = common.sums["n"]
    print(f"{n} patients at {len(common.members)} hospitals, {common.sums['ill']} of them ill")
    of_sample = common.deviation * (n / (n - 1)) ** 0.5
    for name, mean, deviation in zip(common.columns, common.mean, of_sample, strict=True):
        print(f"{name}: mean {mean:.6f}, deviation {deviation:.6f}")


def heart_study(site: int, address: list[str], files: list[str], folder: Path) -> None:
    """One of four hospitals. It reads only its own file."""
    path = folder / f"processed.{HOSPITALS[site - 1]}.data"
    try:
        table = read_hospital(path)
    except (OSError, ValueError) as error:
        sys.exit(
            f"{path} cannot be read: {error}. Each line needs the numbers {','.join(COLUMNS)}, "
            "with decimal points, and ? for a missing one."
        )
    features = table[FEATURES].drop(columns=["cp", "restecg"])
    for name in ("cp", "restecg"):
        for code in CODES[name][1:]:  # also those that this hospital has never seen
            features[f"{name}={code}"] = table[name] == code
    x, y = features.to_numpy(float), (table["num"] > 0).to_numpy(int)
    strata = y if min(y.sum(), (1 - y).sum()) >= 3 else None
    parts = train_test_split(x, y, train_size=0.66, random_state=SEED, stratify=strata)
    own = Records(*map(torch.tensor, parts))
    own.normalise(own.x.mean(0), own.x.std(0))  # by its own records, as in FLamby

    usual = {"federate.total_round_num": 15, "storage.state_dir": f"heart-{site}"}
    common = p2pfl_torrent.agree(  # warns of another unit, or of reversed labels
        address,
        peers=4,
        config=[usual, *files],
        table=table[FEATURES].assign(ill=y),
        label="ill",
        sums={"n": len(y), "ill": y.sum()},
    )
    print_statistics(common)
    torch.manual_seed(SEED)  # secure sums need the same start weights at every site
    model = nn.Linear(x.shape[1], 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    same = {"columns": features.columns}
    with p2pfl_torrent.join(model, config=common.config, same=same, optimizer=optimizer) as peer:
        train(peer, own, optimizer, nn.BCEWithLogitsLoss(), steps=100, size=4)


def main() -> None:
    """Run one site."""
    parser = argparse.ArgumentParser(description="One site of a study.")
    parser.add_argument("site", type=int, choices=range(1, len(HOSPITALS) + 1))
    parser.add_argument("address", nargs="*", help="what site 1 has printed")
    parser.add_argument("--heart", type=Path, metavar="FOLDER", help="has the hospital's file")
    parser.add_argument("--config", nargs="+", default=[], help="files of `p2pfl-torrent init`")
    arguments = parser.parse_intermixed_args()
    if arguments.heart:
        heart_study(arguments.site, arguments.address, arguments.config, arguments.heart)
    else:
        cancer_study(arguments.site, arguments.address, arguments.config)


if __name__ == "__main__":
    main()
