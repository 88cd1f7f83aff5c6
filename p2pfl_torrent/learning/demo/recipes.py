"""Tuned training settings, one recipe per data set."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Literal

OnMerge = Literal["keep", "reset"]
"""What happens to the optimizer's state when an aggregate replaces the weights."""


@dataclass(frozen=True, slots=True)
class Recipe:
    """Settings to train on one data set.

    Attributes:
        dataset: a name for `datasets.load_dataset`.
        model: a name for `models.build_model`.
        partition: a scheme for `partition.partition`.
        rounds: number of rounds after which accuracy hardly improves.
        epochs: local epochs per round.
        batch_size: maximum size of a mini-batch.
        lr: learning rate of SGD.
        momentum: momentum of SGD.
        on_merge: see `OnMerge`.
        epoch_seconds: duration of an epoch over all data on one slow core. The demo derives a
            round's time limit from it.
    """

    dataset: str
    model: str
    partition: str
    rounds: int
    epochs: int
    batch_size: int
    lr: float
    momentum: float
    on_merge: OnMerge
    epoch_seconds: float


# Accuracy of six peers (seeds 0 and 1): 89 and 91% after the first round, 97.3 and 97.8% after the
# second, 98.3 and 98.7% after the fifth. Central training with as many epochs reaches 98.8 and
# 99.1%, and a peer alone 79 to 98% (seed 0). Batches of 64 cost 0.2 points, and a learning rate of
# 0.05 costs 0.5 points in the first three rounds. A momentum of 0.9 and group norm start slowly.
MNIST = Recipe(
    dataset="mnist",
    model="small_cnn",
    partition="dirichlet(0.5)",
    rounds=5,
    epochs=1,
    batch_size=32,
    lr=0.1,
    momentum=0.5,
    on_merge="keep",
    epoch_seconds=30,
)

RECIPES: Mapping[str, Recipe] = {
    # Accuracy of six peers (13 seeds): 97.6% on average, 1.0 points below central training with as
    # many epochs (at most 2.0). Peers alone reach 63 to 91% (5 seeds). With batches of 16, peers
    # with little data take too few steps, and the gap grows to 3.3 points. Batch norm would gain
    # half a point, but then the demo would need a norm policy.
    "digits": Recipe(
        dataset="digits",
        model="small_cnn",
        partition="dirichlet(0.5)",
        rounds=8,
        epochs=3,
        batch_size=8,
        lr=0.05,
        momentum=0.5,
        on_merge="keep",
        epoch_seconds=1,
    ),
    "mnist": MNIST,
    "torchvision-mnist": replace(MNIST, dataset="torchvision:MNIST"),
    # MNIST's settings, not tuned on CIFAR-10 itself. On images in its form, made from digits in
    # random colours, a learning rate of 0.05 learned more slowly (68 instead of 76% after three
    # epochs of 20,000 images), and a model with group norm did not learn.
    "cifar10": replace(MNIST, dataset="torchvision:CIFAR10", rounds=10, epoch_seconds=60),
}
