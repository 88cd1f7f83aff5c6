"""Tasks on tables: heart records, and flights."""

import runpy
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch import nn

from benchmarks.learning.pooled.task_definition import SiteTask, adamw, by_site, pool
from benchmarks.learning.tasks import Samples

STUDY = Path(__file__).parents[3] / "examples" / "study.py"


def heart(data: Path, rng: np.random.Generator) -> SiteTask:
    """Return four hospitals' records for logistic regression, normalised by pooled statistics."""
    study = runpy.run_path(str(STUDY))
    train, test = [], []
    for hospital in study["HOSPITALS"]:
        table = study["read_hospital"](data / f"processed.{hospital}.data")
        rows = torch.tensor(rng.permutation(table.to_numpy()), dtype=torch.float32)
        x, y, count = rows[:, :-1], (rows[:, -1] > 0).long(), round(0.66 * len(rows))
        train.append(Samples(x[:count], y[:count]))
        test.append(Samples(x[count:], y[count:]))
    deviation, mean = torch.std_mean(pool(train).x, dim=0)
    for part in (*train, *test):
        part.x.sub_(mean).div_(deviation)
    return SiteTask(train, test, nn.Linear(len(mean), 2), partial(torch.optim.SGD, lr=0.02), 20, 8)


def flights(data: Path, rng: np.random.Generator) -> SiteTask:
    """Return whether flights from New York's three airports arrive late, for an MLP with BatchNorm.

    Some airlines and destinations occur at only one airport.
    """
    import pandas as pd

    table = pd.read_csv(data / "flights.csv.zip").dropna(subset="arr_delay")
    table["date"] = 100 * table.month + table.day
    columns = pd.get_dummies(table[["date", "hour", "carrier", "dest"]].astype("category"))
    x = torch.tensor(columns.to_numpy(), dtype=torch.float32)
    is_late = torch.tensor(table.arr_delay.to_numpy() > 0)
    airports = torch.tensor(pd.factorize(table.origin, sort=True)[0])
    is_test = torch.tensor(rng.random(len(table)) < 0.25)
    model = nn.Sequential(
        nn.Linear(x.shape[1], 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 2)
    )
    parts = by_site(Samples(x, is_late.long()), airports, is_test)
    return SiteTask(*parts, model, adamw(3e-3), 3, 128)
