"""``split_indices`` gives sites the parts that the built-in recipes would give them."""

import numpy as np
import pandas as pd
import pytest
import torch

from p2pfl_torrent import ConfigError, PeerConfig, split_indices
from p2pfl_torrent.learning.demo.partition import partition

LABELS = np.arange(200) % 5
TAGS = [[0] * count for count in LABELS]


@pytest.mark.parametrize("scheme", ["iid", "dirichlet(0.3)", "label_skew(2)"])
@pytest.mark.parametrize(
    "labels",
    [
        torch.tensor(LABELS),
        LABELS.astype(float),
        ["abcde"[k] for k in LABELS],
        LABELS[:, None],
        pd.DataFrame({"name": LABELS.astype(str)}),
    ],
)
def test_the_parts_are_the_recipes_and_have_each_sample_once(labels, scheme):
    parts = [split_indices(labels, part, 4, scheme, seed=3) for part in (1, 2, 3, 4)]
    assert sorted(index for part in parts for index in part) == list(range(200))
    expected = partition(scheme, LABELS, 4, np.random.default_rng(3))
    assert parts == [part.tolist() for part in expected]
    assert parts[0] != split_indices(labels, 1, 4, scheme, seed=4)


@pytest.mark.parametrize("labels", [np.full((200, 3), 0.5), TAGS, ["a", None] * 100])
def test_iid_takes_any_targets(labels):
    assert split_indices(labels, 1, 4) == split_indices(LABELS, 1, 4)


@pytest.mark.parametrize("container", [list, pd.Series])
@pytest.mark.parametrize("gap", [None, np.nan, pd.NA])
@pytest.mark.parametrize("label", ["a", True, 1])
def test_other_schemes_name_gaps(label, gap, container):
    with pytest.raises(ConfigError, match="no class for 100 of 300 samples, first at index 2"):
        split_indices(container([label, label, gap] * 100), 1, 3, "dirichlet(0.3)")


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        ((LABELS, 0, 4), "part is 0: give a whole number from 1 on"),
        ((LABELS, 5, 4), "count from 1 to 4"),
        ((LABELS, 1, 4, "iid", None), "seed is"),
        ((LABELS, 1, 4, "dirichlet"), "needs one number"),
        ((LABELS, 1, 40, "dirichlet(1)"), "fewer parts"),
        ((np.eye(5)[LABELS], 1, 4, "dirichlet(1)"), "one class for each sample"),
        ((LABELS / 3, 1, 4, "label_skew(2)"), "one class for each sample"),
        ((TAGS, 1, 4, "label_skew(2)"), "one class for each sample"),
        ((pd.Series(TAGS), 1, 4, "label_skew(2)"), "one class for each sample"),
        ((pd.Series([1, "a"] * 99), 1, 4, "label_skew(2)"), "one class for each sample"),
        ((200, 1, 4), "one class for each sample"),
    ],
)
def test_wrong_arguments_are_refused(arguments, sentence):
    with pytest.raises(ConfigError, match=sentence):
        split_indices(*arguments)


def test_the_default_of_the_key_partition_splits_evenly():
    labels = [0, 1] * 50
    default = PeerConfig().task.partition
    assert split_indices(labels, 1, 2, default) == split_indices(labels, 1, 2, "iid")
