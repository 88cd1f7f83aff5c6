"""All tasks by name."""

from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path

import numpy as np
import torch

from benchmarks.learning.pooled.digit_tasks import gan, images, own_classes, pretrained, unet
from benchmarks.learning.pooled.language_tasks import bank, lora, plays, text, words
from benchmarks.learning.pooled.pacs_tasks import deep, half_resnet, probe, styles, whole_resnet
from benchmarks.learning.pooled.sensor_task import sensors
from benchmarks.learning.pooled.table_tasks import flights, heart
from benchmarks.learning.pooled.task_definition import SiteTask

EQUAL = (1, 1, 1, 1, 1, 1)
UNEQUAL = (9930, 3163, 2691, 1807, 655, 351)  # the sizes of FLamby's six skin centres

MakeTask = Callable[[Path, np.random.Generator], SiteTask]


def lengthened(make: MakeTask, epochs: int, *, has_schedule: bool = True) -> MakeTask:
    """Return a factory for the same task with other epochs."""
    return lambda data, rng: replace(make(data, rng), epochs=epochs, has_schedule=has_schedule)


TASKS: dict[str, MakeTask] = {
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
    "styles-long": lengthened(styles, 40),
    "unet-long": lengthened(unet, 40),
    "text-long": lengthened(partial(text, UNEQUAL), 9),
    "probe-constant": lengthened(probe, 25, has_schedule=False),
    "flights": flights,
    "own-classes": own_classes,
    "sensors": sensors,
}


@lru_cache(maxsize=1)
def load_task(name: str, data: Path, seed: int) -> SiteTask:
    """Return a task whose samples and start weights are drawn with this seed."""
    torch.manual_seed(seed)
    return TASKS[name](data, np.random.default_rng(seed))
