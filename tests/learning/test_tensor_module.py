"""Loose tensors, as a Flower app has them."""

import pytest
from torch import nn

from p2pfl_torrent.learning.tensor_module import may_have_unnamed_variances


def numbered(tensors):
    return {str(number): tensor for number, tensor in enumerate(tensors)}


@pytest.mark.parametrize("affine", [True, False])
def test_batch_norm_is_recognised_without_names(affine):
    state = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3, affine=affine)).state_dict()
    assert may_have_unnamed_variances(numbered(state.values()))
    assert may_have_unnamed_variances(numbered(list(state.values())[:-1])) == affine  # as in Keras
    assert not may_have_unnamed_variances(state)


def test_other_layers_are_not():
    model = nn.Sequential(nn.Linear(2, 3), nn.LayerNorm(3), nn.Linear(3, 3))
    assert not may_have_unnamed_variances(numbered(model.state_dict().values()))
