"""Tasks on MNIST: classification, segmentation and generation."""

from collections.abc import Iterator, Sequence
from functools import cache, partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.learning import resnet
from benchmarks.learning.pooled.task_definition import (
    SiteTask,
    adamw,
    by_label,
    by_site,
    pool,
    predict,
    select,
    share_out,
)
from benchmarks.learning.tasks import Samples
from p2pfl_torrent.learning.demo.datasets import load_dataset

SCANNERS = ((1.0, 0.0, 0.3), (0.4, 0.5, 0.1), (2.0, -0.5, 0.8))  # contrast, brightness and noise
LATENT = 16  # random numbers from which the generator makes a picture


def images(sizes: Sequence[int], data: Path, rng: np.random.Generator) -> SiteTask:
    """Return MNIST at 14 by 14 pixels, for a CNN with BatchNorm."""
    digits = _mnist(data)
    small = Samples(functional.avg_pool2d(digits.x / 255, 2), digits.y)
    model = nn.Sequential(
        *(nn.Conv2d(1, 12, 3, 2, 1), nn.BatchNorm2d(12), nn.ReLU()),
        *(nn.Conv2d(12, 24, 3, 2, 1), nn.BatchNorm2d(24), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(384, 10)),
    )
    optimizer = partial(torch.optim.SGD, lr=0.02, momentum=0.9, fused=True)
    return SiteTask(*by_label(small, share_out(sizes, 6000), 1000, rng), model, optimizer, 6, 32)


def own_classes(data: Path, rng: np.random.Generator) -> SiteTask:
    """Return MNIST at four sites. Only the second has the digits 8 and 9, and tests on these."""
    digits = select(_mnist(data), slice(10_000))
    small = Samples(functional.avg_pool2d(digits.x / 255, 2).flatten(1), digits.y)
    sites = torch.tensor(rng.choice(4, len(small), p=(0.4, 0.1, 0.25, 0.25)))
    sites[small.y >= 8] = 1
    train, test = by_site(small, sites, torch.arange(len(small)) % 4 == 0)
    test[1] = select(test[1], test[1].y >= 8)
    model = nn.Sequential(nn.Linear(196, 64), nn.ReLU(), nn.Linear(64, 10))
    return SiteTask(train, test, model, partial(torch.optim.SGD, lr=0.1, momentum=0.9), 6, 32)


def pretrained(sizes: Sequence[int], data: Path, rng: np.random.Generator) -> SiteTask:
    """Return MNIST for ImageNet's ResNet-18, with LoRA in its last block and a new last layer."""
    features, block = _before_last_block(data)
    train, test = by_label(features, share_out(sizes, 2400), 400, rng)
    optimizer = adamw(3e-3)
    return SiteTask(train, test, AdaptedBlock(block), optimizer, 5, 16)


def unet(data: Path, rng: np.random.Generator) -> SiteTask:
    """Return noisy digits of three scanners, whose pixels are background, or even or odd digits."""

    def scan(part: Samples, contrast: float, brightness: float, noise: float) -> Samples:
        ink = functional.adaptive_avg_pool2d(part.x[:, :, 2:-2, 2:-2] / 255, 12)
        masks = (ink[:, 0] > 0.3) * (1 + part.y % 2).view(-1, 1, 1)
        return Samples(contrast * ink + brightness + noise * torch.randn_like(ink), masks)

    train, test = (
        [scan(part, *scanner) for part, scanner in zip(parts, SCANNERS, strict=True)]
        for parts in by_label(_mnist(data), (1200, 600, 300), 500, rng, concentration=1)
    )
    return SiteTask(train, test, UNet(), adamw(1e-2), 4, 16, metric=dice)


def gan(concentration: float, data: Path, rng: np.random.Generator) -> SiteTask:
    """Return digits of 8 by 8 pixels at three sites. Each tests on the digits of all three."""

    def shrink(part: Samples) -> Samples:
        ink = functional.avg_pool2d(part.x[:, :, 2:-2, 2:-2] / 255, 3)
        return Samples(2 * ink.flatten(1) - 1, part.y)

    train, test = by_label(_mnist(data), [1000] * 3, 1000, rng, concentration)
    generator = nn.Sequential(
        *(nn.Linear(LATENT, 64), nn.BatchNorm1d(64), nn.ReLU()),
        *(nn.Linear(64, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 64), nn.Tanh()),
    )
    critic = nn.Sequential(
        *(nn.Linear(64, 64), nn.LeakyReLU(0.2), nn.Linear(64, 64), nn.LeakyReLU(0.2)),
        nn.Linear(64, 1),
    )
    return SiteTask(
        train=[*map(shrink, train)],
        test=[shrink(pool(test))] * len(train),
        model=nn.ModuleDict({"critic": critic, "generator": generator}),
        optimizer=partial(torch.optim.Adam, lr=1e-3, betas=(0.5, 0.999), fused=True),
        epochs=16,
        batch_size=32,
        metric=frechet_distance,
        networks=("critic", "generator"),
        losses=adversarial_losses,
        has_schedule=False,
    )


def dice(model: nn.Module, data: Samples) -> float:
    """Return the Dice coefficient in percent, over the pixels of all classes but the background."""
    found = predict(model, data.x)
    overlap = ((found == data.y) & (found > 0)).sum()
    return float(200 * overlap / (found.count_nonzero() + data.y.count_nonzero()))


def adversarial_losses(model: nn.Module, batch: Samples) -> Iterator[Tensor]:
    """Yield the critic's loss, and then the generator's non-saturating loss."""
    critic = model.get_submodule("critic")
    fakes = model.get_submodule("generator")(torch.randn(len(batch), LATENT))
    real, fake = critic(torch.cat([batch.x, fakes.detach()])).chunk(2)
    yield -(functional.logsigmoid(real) + functional.logsigmoid(-fake)).mean()
    yield -functional.logsigmoid(critic(fakes)).mean()


def frechet_distance(model: nn.Module, data: Samples) -> float:
    """Return the squared Fréchet distance between Gaussians fitted to real and generated pixels."""
    latents = torch.randn(3000, LATENT, generator=torch.Generator().manual_seed(0))
    fake = model.get_submodule("generator")(latents).double().T
    real = data.x.double().T
    roots = torch.linalg.eigvals(real.cov() @ fake.cov()).sqrt().real
    spread = real.var(1).sum() + fake.var(1).sum() - 2 * roots.sum()
    return float(torch.dist(real.mean(1), fake.mean(1)) ** 2 + spread)


class UNet(nn.Module):
    """A U-Net (Ronneberger et al. 2015) with three levels and BatchNorm."""

    def __init__(self) -> None:
        super().__init__()

        def level(inputs: int, outputs: int) -> nn.Module:
            convolution = nn.Conv2d(inputs, outputs, 3, padding=1, bias=False)
            return nn.Sequential(convolution, nn.BatchNorm2d(outputs), nn.ReLU())

        self.down = nn.ModuleList([level(1, 8), level(8, 16)])
        self.bottom = nn.Sequential(level(16, 32), level(32, 16))
        self.up = nn.ModuleList([level(32, 8), level(16, 8)])
        self.head = nn.Conv2d(8, 3, 1)

    def forward(self, x: Tensor) -> Tensor:
        """float32 [n, 1, h, w] -> logits [n, 3, h, w]."""
        skipped = []
        for level in self.down:
            skipped.append(level(x))
            x = functional.max_pool2d(skipped[-1], 2)
        x = self.bottom(x)
        for level in self.up:
            x = level(torch.cat([functional.interpolate(x, scale_factor=2), skipped.pop()], 1))
        return self.head(x)  # type: ignore[no-any-return]


class AdaptedLayer(nn.Module):
    """A frozen convolution and its BatchNorm, with LoRA, for inputs of one pixel.

    Only the centre of the kernel meets that pixel. The frozen weights are not in the state dict.
    """

    def __init__(self, conv: nn.Conv2d, norm: nn.BatchNorm2d, rank: int = 4) -> None:
        super().__init__()
        fused = nn.utils.fuse_conv_bn_eval(conv, norm).requires_grad_(False)
        weight = fused.weight[:, :, 1, 1].contiguous()
        self.frozen = partial(functional.linear, weight=weight, bias=fused.bias)
        self.down = nn.Parameter(torch.randn(conv.in_channels, rank) / conv.in_channels**0.5)
        self.up = nn.Parameter(torch.zeros(rank, conv.out_channels))

    def forward(self, x: Tensor) -> Tensor:
        """float32 [n, inputs] -> [n, outputs]."""
        return self.frozen(x) + x @ self.down @ self.up


class AdaptedBlock(nn.Module):
    """The last block of ResNet-18 with LoRA, and a new last layer."""

    def __init__(self, block: resnet.ResidualBlock) -> None:
        super().__init__()
        self.first = AdaptedLayer(block.conv1, block.bn1)
        self.second = AdaptedLayer(block.conv2, block.bn2)
        self.head = nn.Linear(block.conv2.out_channels, 10)

    def forward(self, x: Tensor) -> Tensor:
        """float32 [n, 512] -> logits [n, 10]."""
        return self.head((x + self.second(self.first(x).relu())).relu())  # type: ignore[no-any-return]


@cache
def _mnist(data: Path) -> Samples:
    train, _ = load_dataset("mnist", data)
    return Samples(torch.tensor(train.x), torch.tensor(train.y))


@cache
def _before_last_block(data: Path, count: int = 12_000) -> tuple[Samples, resnet.ResidualBlock]:
    """Return the output of the frozen lower layers for some digits, and the block that follows."""
    with torch.random.fork_rng(devices=[]):  # a task must not depend on whether this is cached
        model = resnet.pretrained(10, seed=0).eval()
    block = model.get_submodule("layer4.1")
    assert isinstance(block, resnet.ResidualBlock)
    model.get_submodule("layer4").add_module("1", nn.Identity())
    model.add_module("fc", nn.Identity())
    digits = _mnist(data)
    pictures = ((digits.x[:count] / 255 - 0.45) / 0.225).expand(-1, 3, -1, -1)
    with torch.no_grad():
        features = torch.cat([model(batch) for batch in torch.split(pictures, 250)])
    return Samples(features, digits.y[:count]), block
