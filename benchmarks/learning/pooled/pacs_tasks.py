"""Tasks on PACS (Li et al. 2017): pictures of seven classes, with another style at each site."""

from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.learning import resnet
from benchmarks.learning.pooled.task_definition import (
    Parts,
    SiteTask,
    adamw,
    by_site,
    select,
    stored,
)
from benchmarks.learning.tasks import Samples

STYLES = ("art_painting", "cartoon", "photo", "sketch")
CLASSES = ("dog", "elephant", "giraffe", "guitar", "horse", "house", "person")

_sgd = partial(torch.optim.SGD, momentum=0.9, weight_decay=5e-4, fused=True)


def whole_resnet(data: Path, rng: np.random.Generator) -> SiteTask:
    """Return cartoons, photos and sketches at three sites, for all of ImageNet's ResNet-18."""
    model = resnet.pretrained(len(CLASSES), torch.initial_seed())
    model.to(memory_format=torch.channels_last)
    train, test = by_style(like_imagenet(pictures(data, 32)), data, rng)
    return SiteTask(train[1:], test[1:], model, adamw(1e-3), 3, 48)


def half_resnet(data: Path, rng: np.random.Generator) -> SiteTask:
    """Return half of the training pictures, for the first two stages of ImageNet's ResNet-18."""
    whole = resnet.pretrained(len(CLASSES), torch.initial_seed())
    stem = (whole.conv1, whole.bn1, nn.ReLU(), nn.MaxPool2d(3, 2, 1))
    stages = map(whole.get_submodule, ("layer1", "layer2"))
    model = nn.Sequential(*stem, *stages, *_head(128))
    model.to(memory_format=torch.channels_last)
    train, test = by_style(like_imagenet(pictures(data, 32)), data, rng)
    halves = [select(part, slice(None, None, 2)) for part in train]
    return SiteTask(halves, test, model, adamw(2e-3), 4, 32)


def deep(data: Path, rng: np.random.Generator) -> SiteTask:
    """Return the pictures for a small ResNet from random weights, with a high learning rate."""
    model = nn.Sequential(
        *(nn.Conv2d(3, 12, 4, 4), nn.BatchNorm2d(12), nn.ReLU()),
        *(resnet.ResidualBlock(12, 12, 1), resnet.ResidualBlock(12, 24, 2)),
        *(resnet.ResidualBlock(24, 24, 1), resnet.ResidualBlock(24, 32, 2)),
        *_head(32),
    )
    parts = by_style(3 * pictures(data, 32) - 2, data, rng)
    return SiteTask(*parts, model, partial(_sgd, lr=0.1), 8, 64)


def styles(data: Path, rng: np.random.Generator) -> SiteTask:
    """Return the pictures at 16 pixels, for a CNN with BatchNorm."""
    model = nn.Sequential(
        *(nn.Conv2d(3, 16, 3, 2, 1), nn.BatchNorm2d(16), nn.ReLU()),
        *(nn.Conv2d(16, 32, 3, 2, 1), nn.BatchNorm2d(32), nn.ReLU()),
        *(nn.Flatten(), nn.Dropout(0.2), nn.Linear(512, len(CLASSES))),
    )
    parts = by_style(3 * functional.avg_pool2d(pictures(data, 32), 2) - 2, data, rng)
    return SiteTask(*parts, model, partial(_sgd, lr=0.02), 10, 32)


def probe(data: Path, rng: np.random.Generator) -> SiteTask:
    """Return a frozen ResNet-18's features of the pictures at 96 pixels, for a new head."""

    def extract() -> dict[str, Tensor]:
        base = resnet.pretrained(len(CLASSES), seed=0).eval()
        base.add_module("fc", nn.Identity())
        batches = torch.split(pictures(data, 96), 50)
        return {"x": torch.cat([base(like_imagenet(batch)) for batch in batches])}

    parts = by_style(stored(data, "pacs-features", extract)["x"], data, rng)
    head = nn.Sequential(
        nn.Linear(512, 48), nn.ReLU(), nn.Dropout(0.1), nn.Linear(48, len(CLASSES))
    )
    return SiteTask(*parts, head, adamw(2e-3), 10, 32)


def pictures(data: Path, pixels: int) -> Tensor:
    """Return all pictures as float32 [n, 3, pixels, pixels], from 0 to 1. Pixels must divide 96."""
    x = stored(data, f"pacs-{pixels}", partial(_read, data, pixels))["x"]
    return x.permute(0, 3, 1, 2) / 255


def like_imagenet(x: Tensor) -> Tensor:
    """Return pictures normalised as the pretrained ResNet-18 expects them."""
    return (x - 0.45) / 0.225


def by_style(x: Tensor, data: Path, rng: np.random.Generator) -> Parts:
    """Divide the pictures' inputs by style. A quarter of each class in a style is for testing."""
    index = stored(data, "pacs-32", partial(_read, data, 32))
    groups = (index["style"] * len(CLASSES) + index["label"]).numpy()
    is_test = torch.zeros(len(x), dtype=torch.bool)
    for group in np.unique(groups):
        members = np.flatnonzero(groups == group)
        is_test[rng.choice(members, round(len(members) / 4), replace=False)] = True
    return by_site(Samples(x, index["label"]), index["style"], is_test)


def _read(data: Path, pixels: int) -> dict[str, Tensor]:
    from PIL import Image

    folders = [data / "PACS" / style / label for style in STYLES for label in CLASSES]
    files = [f for each in folders for f in sorted(each.iterdir()) if f.suffix in (".jpg", ".png")]
    arrays = []
    for file in files:
        with Image.open(file) as picture:
            large = picture.convert("RGB").resize((96, 96), Image.Resampling.BILINEAR)
        arrays.append(np.asarray(large.reduce(96 // pixels)))
    return {
        "x": torch.from_numpy(np.stack(arrays)),
        "style": torch.tensor([STYLES.index(file.parts[-3]) for file in files]),
        "label": torch.tensor([CLASSES.index(file.parts[-2]) for file in files]),
    }


def _head(channels: int) -> list[nn.Module]:
    return [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, len(CLASSES))]
