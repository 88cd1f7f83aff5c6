"""All tasks by name, and the task on heart records."""

from __future__ import annotations

import runpy
from collections.abc import Callable
from functools import lru_cache, partial
from pathlib import Path

import numpy as np
import torch
from torch import nn

from benchmarks.learning.pooled.digit_tasks import gan, images, pretrained, unet
from benchmarks.learning.pooled.language_tasks import bank, lora, plays, text, words
from benchmarks.learning.pooled.pacs_tasks import deep, half_resnet, probe, styles, whole_resnet
from benchmarks.learning.pooled.task_definition import (
    SiteTask,
    pool,
)
from benchmarks.learning.tasks import Samples

EQUAL = (1, 1, 1, 1, 1, 1)
UNEQUAL = (9930, 3163, 2691, 1807, 655, 351)  # the sizes of FLamby's six skin centres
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


TASKS: dict[str, Callable[[Path, np.random.Generator], SiteTask]] = {
    "images": partial(images, EQUAL),
    "images-unequal": partial(images, UNEQUAL),
    "text": partial(text, EQUAL),
    "text-unequal": partial(text, UNEQUAL),
    "pretrained": partial(pretrained, EQUAL),
    "pretrained-unequal": partial(pretrained, UNEQUAL),
    "heart": heart,
    "whole-resnet": whole_resnet,
    "resnet": half_resnet,
    "deep": deep,
    "styles": styles,
    "probe": probe,
    "bank": bank,
    "plays": plays,
    "words": words,
    "unet": unet,
    "lora": lora,
    "gan": partial(gan, 1000),
    "gan-unlike": partial(gan, 0.3),
}


@lru_cache(maxsize=1)
def load_task(name: str, data: Path, seed: int) -> SiteTask:
    """Return a task whose samples and start weights are drawn with this seed."""
    torch.manual_seed(seed)
    return TASKS[name](data, np.random.default_rng(seed))
