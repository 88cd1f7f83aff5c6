"""The built-in training task of ``join`` and ``demo``: a recipe's data, model and settings."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from p2pfl_torrent.config import PeerConfig, TaskSection
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.parsing.user_input import match_word
from p2pfl_torrent.learning.demo.datasets import Dataset, load_dataset, prepare_dataset
from p2pfl_torrent.learning.demo.partition import parse_scheme, partition
from p2pfl_torrent.learning.demo.recipes import RECIPES, OnMerge, Recipe
from p2pfl_torrent.wording import suggest

if TYPE_CHECKING:  # torch takes seconds to import, and not every use of a task needs it
    from p2pfl_torrent.learning.demo.trainer import Trainer
    from p2pfl_torrent.learning.state import Module

THREADS_VARIABLE = "P2PFL_TORRENT_THREADS"
FRACTION_VARIABLE = "P2PFL_TORRENT_GPU_FRACTION"
"""Share of the GPU's memory that this process may use; for several peers on one GPU."""

NO_GPU_FOUND = "This peer has a share of a GPU, but torch finds none."
"""Printed to standard error; the testnet looks for it there."""


@dataclass(frozen=True, slots=True)
class TrainingTask:
    """One peer's part of a training task.

    Attributes:
        train: this part's training data.
        test: test data, the same for all peers.
        seed: seed of the initial weights, the same for all peers.
        part: number of the part, from 1; 0 stands for all data.
    """

    recipe: Recipe
    train: Dataset
    test: Dataset
    seed: int
    part: int

    def create_trainer(
        self,
        on_merge: OnMerge = "keep",
        *,
        has_momentum: bool = True,
        proximal: float = 0.0,
        device: str = "cpu",
    ) -> Trainer:
        """Create a trainer with a new model.

        The initial weights are the same for every part; the order of the batches differs.

        Args:
            has_momentum: whether to use the recipe's momentum.
            proximal: FedProx's mu; 0 for none.
        """
        from p2pfl_torrent.learning.demo.models import build_model
        from p2pfl_torrent.learning.demo.trainer import Trainer

        recipe = self.recipe
        return Trainer(
            build_model(recipe.model, self.train.in_shape, self.train.classes, self.seed),
            self.train,
            batch_size=recipe.batch_size,
            lr=recipe.lr,
            momentum=recipe.momentum if has_momentum else 0.0,
            proximal=proximal,
            seed=self.seed + self.part,
            on_merge=on_merge,
            device=device,
        )

    def evaluate(self, model: Module) -> Mapping[str, float]:
        """Return the loss and accuracy on the test data."""
        from p2pfl_torrent.learning.demo.trainer import evaluate

        result = evaluate(model, self.test)
        return {"loss": result.loss, "accuracy": result.accuracy}


def configured_recipe(section: TaskSection) -> Recipe:
    """Return the configured recipe with the configuration's changes.

    Raises:
        ConfigError: the recipe or its ``task.partition`` is not known.
    """
    recipe = RECIPES.get(match_word(section.recipe, RECIPES))
    if recipe is None:
        hint = suggest(section.recipe, RECIPES)
        raise ConfigError(f"task.recipe {quoted(section.recipe)} is not known: {hint}")
    parse_scheme(section.partition or recipe.partition)
    return replace(
        recipe,
        partition=section.partition or recipe.partition,
        epochs=section.epochs or recipe.epochs,
        batch_size=section.batch_size or recipe.batch_size,
        lr=section.lr or recipe.lr,
    )


def choose_part(option: tuple[int, int] | None, config: PeerConfig) -> tuple[int, int]:
    """Return this peer's part of the data and the number of parts.

    Raises:
        ConfigError: neither the option nor the configuration gives a part, or it does not exist.
    """
    task = config.task
    part, parts = option or (task.part, task.parts or config.federate.client_num)
    if not part:
        raise ConfigError(
            f"Choose the part of the data that this peer trains on: --part K/{parts} with K from 1 "
            f"to {parts}, or task.part in the configuration."
        )
    if not 1 <= part <= parts:
        raise ConfigError(f"task.part is {part}, but the data is split into {parts} parts.")
    return part, parts


def load_tasks(config: PeerConfig, parts: int, chosen: list[int]) -> list[TrainingTask]:
    """Load the chosen parts of the recipe's data, which every peer splits in the same way.

    Args:
        chosen: numbers of parts, from 1; 0 stands for all data.

    Raises:
        ConfigError: the data is missing, or cannot be split into so many parts.
    """
    section, seed = config.task, config.swarm.seed
    recipe = configured_recipe(section)
    train, test = load_dataset(recipe.dataset, section.data_root or None, download=section.download)
    cut = partition(recipe.partition, train.y, parts, np.random.default_rng(seed))
    return [
        TrainingTask(recipe, train.subset(cut[part - 1]) if part else train, test, seed, part)
        for part in chosen
    ]


def prepare_data(section: TaskSection) -> None:
    """Check that the recipe's data is there, or download it if the configuration allows that.

    Raises:
        ConfigError: the data is missing.
    """
    prepare_dataset(
        configured_recipe(section).dataset, section.data_root or None, download=section.download
    )


def choose_device(section: TaskSection) -> str:
    """Return the device to train on, and limit this process's share of a GPU's memory.

    Raises:
        ConfigError: ``task.device`` is cuda and there is no GPU, or the share is not valid.
    """
    if section.device == "cpu":
        return "cpu"
    from p2pfl_torrent.learning.demo.trainer import cuda_device

    written = os.environ.get(FRACTION_VARIABLE, "1")
    try:
        fraction = float(written)
    except ValueError:
        fraction = 0.0
    if not 0 < fraction <= 1:
        raise ConfigError(f"{FRACTION_VARIABLE} is {written!r}: it must be above 0, at most 1.")
    found = cuda_device(fraction)
    if found is None and section.device == "cuda":
        raise ConfigError(
            "task.device is cuda, but torch finds no GPU here: set it to auto or cpu, or install a "
            "CUDA build of torch."
        )
    if found is None and FRACTION_VARIABLE in os.environ:
        print(NO_GPU_FOUND, file=sys.stderr, flush=True)
    return found or "cpu"


def limit_threads() -> None:
    """Set torch's threads: one by default, as small models gain nothing and peers share cores."""
    from p2pfl_torrent.learning.demo.trainer import set_threads

    written = os.environ.get(THREADS_VARIABLE, "1")
    if not written.isdecimal() or not 1 <= int(written) <= 1024:
        raise ConfigError(f"{THREADS_VARIABLE} is {written!r}: it must be a number of threads.")
    set_threads(int(written))
